"""Lets Trio start under Wine 8, and gives Python 3.14 stand-ins for the names of 3.15 that swimring uses.

Trio asks each socket for ``SIO_BSP_HANDLE_SELECT``, to find layered providers. Wine lacks that question and has no
such layers, so the base socket is the right answer. Trio is changed when it is imported, since clients run without it.
"""

import builtins
import sys
import types
from collections.abc import Mapping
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


class FrozenDict(Mapping):
    def __init__(self, items=(), /, **named):
        self._items = dict(items, **named)

    def __getitem__(self, key):
        return self._items[key]

    def __iter__(self):
        return iter(self._items)

    def __len__(self):
        return len(self._items)


sys.meta_path.insert(0, Finder())
builtins.frozendict = FrozenDict
types.LazyImportType = type("LazyImportType", (), {})  # 3.14 has no lazy imports, so nothing has this type
