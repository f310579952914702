"""Names an object of a test, such as a service, so that another process can import the same one.

A `RealCluster` runs its nodes as child processes, and swimring never pickles. So the test sends each child the module
and the name of the object. A `Service` does not know the variable that holds it, so `ImportPath.of` searches the loaded
modules for it. pytest imports test files in ways that a child cannot repeat by name, so the path has the file as well.
"""

import importlib
import importlib.util
import sys
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any, Self

from swimring.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportPath:
    """The module and the name of one object.

    Attributes:
        module: the name of its module.
        file: the file of that module, for a process that cannot import it by name.
        attribute: its name in the module, with dots.
    """

    module: str
    file: str
    attribute: str

    @classmethod
    def of(cls, thing: object) -> Self:
        """Return the path of ``thing``: functions and classes by their own name, others by the name that a module has.

        Raises:
            ConfigError: no module has a name for it, because a function or the main program created it.
        """
        module = getattr(thing, "__module__", "")
        attribute = getattr(thing, "__qualname__", "")
        if isinstance(attribute, str) and attribute and _has(module, attribute, thing):
            return cls.named(module, attribute)
        for name, found in reversed(sys.modules.copy().items()):  # definitions come after modules that import them
            for key, value in list(getattr(found, "__dict__", {}).items()):
                if value is thing and name != "__main__" and getattr(found, "__file__", None):
                    return cls.named(name, key)
        text = getattr(thing, "name", None) or attribute or repr(thing)
        raise ConfigError("thing", str(text), "another process can import it only if a module has a name for it")

    @classmethod
    def named(cls, module: str, attribute: str) -> Self:
        """Return the path of ``attribute`` in a module that is loaded."""
        return cls(module=module, file=str(getattr(sys.modules[module], "__file__", "") or ""), attribute=attribute)

    def load(self) -> Any:
        """Import the module if necessary, and return the object."""
        return attrgetter(self.attribute)(self._module())

    def _module(self) -> ModuleType:
        if self.module in sys.modules:
            return sys.modules[self.module]
        try:
            spec = importlib.util.find_spec(self.module)
        except ModuleNotFoundError:
            spec = None  # its package cannot be imported
        if spec is not None:
            finds_same_file = not self.file or (spec.origin and Path(spec.origin).samefile(self.file))
            if finds_same_file:
                return importlib.import_module(self.module)
        spec = importlib.util.spec_from_file_location(self.module, self.file)
        assert spec is not None
        assert spec.loader is not None
        module = sys.modules[self.module] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module


def _has(module: str, attribute: str, thing: object) -> bool:
    try:
        return module != "__main__" and attrgetter(attribute)(sys.modules[module]) is thing
    except KeyError, AttributeError:
        return False
