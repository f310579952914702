"""Lets Trio start under Wine 8.

Trio asks each socket for ``SIO_BSP_HANDLE_SELECT``, to find layered providers. Wine lacks that question and has no
such layers, so the base socket is the right answer. Trio is changed when it is imported, since clients run without it.
"""

import sys
from importlib.machinery import PathFinder, SourceFileLoader


class Loader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        base_socket = module._get_underlying_socket
        module._get_underlying_socket = lambda socket, **_question: base_socket(socket)


class Finder:
    def find_spec(self, name, path=None, target=None):
        if name != "trio._core._io_windows":
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder())
