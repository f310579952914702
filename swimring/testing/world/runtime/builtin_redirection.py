"""Redirect a function that is written in C to a Python function, for all references to it.

Replacing `time.time` in its module misses the references that were stored earlier, and some of these cannot be reached:
pydantic keeps a ``default_factory`` inside its compiled validator. So the function object itself is changed. CPython
calls a built-in function as ``method(self, args, kwargs)``. With `PyObject_Call` as the method and a Python function as
``self``, this is a plain call of that function, and its exceptions pass as usual.
"""

import contextlib
import ctypes
import types
from collections.abc import Callable, Iterator
from typing import Any, Final

from swimring.errors import ConfigError

_VARARGS_AND_KEYWORDS: Final = 3
"""CPython's ``METH_VARARGS | METH_KEYWORDS``: the method takes a tuple and a dictionary of arguments."""
_Fields: Final = ctypes.c_size_t * 5
"""The fields of `PyCFunctionObject` after its header: definition, self, module, weak references, vectorcall."""


class _Definition(ctypes.Structure):
    """CPython's `PyMethodDef`."""

    _fields_ = (
        ("name", ctypes.c_char_p),
        ("method", ctypes.c_void_p),
        ("flags", ctypes.c_int),
        ("doc", ctypes.c_char_p),
    )


_definitions: Final[dict[str, _Definition]] = {}


def _fields_of(function: Any) -> Any:
    """Return a writable view of the `_Fields` of ``function``, after checking that its memory has that layout."""
    if type(function).__basicsize__ == object.__basicsize__ + ctypes.sizeof(_Fields):
        fields = _Fields.from_address(id(function) + object.__basicsize__)
        if fields[1] == id(function.__self__):
            return fields
    raise ConfigError("python", function, "simulations need built-in functions as CPython lays them out")


def is_builtin(function: object) -> bool:
    """Return whether ``function`` can be redirected; a library such as freezegun may have replaced it."""
    return type(function) is types.BuiltinFunctionType


def copy_of(function: Any) -> Callable[..., Any]:
    """Return a function that does what the built-in ``function`` does, also while that is redirected."""
    create = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_size_t, ctypes.py_object, ctypes.c_void_p)
    copy: Callable[..., Any] = create(("PyCFunction_NewEx", ctypes.pythonapi))(
        _fields_of(function)[0], function.__self__, None
    )
    return copy


@contextlib.contextmanager
def redirected(function: Any, target: Callable[..., Any]) -> Iterator[None]:
    """Let calls of the built-in ``function`` call ``target`` within the block."""
    fields = _fields_of(function)
    name = function.__name__
    if name not in _definitions:
        call = ctypes.cast(ctypes.pythonapi.PyObject_Call, ctypes.c_void_p)
        _definitions[name] = _Definition(name.encode(), call, _VARARGS_AND_KEYWORDS, None)
    definition = fields[0]
    owner = fields[1]
    vectorcall = fields[4]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(target))  # the garbage collector counts `self` as a reference
    # One assignment, so that no other thread sees a part of the change. The final 0 clears the vectorcall pointer,
    # through which CPython would otherwise go on calling the function in its old way.
    fields[:] = ctypes.addressof(_definitions[name]), id(target), fields[2], fields[3], 0
    try:
        yield
    finally:
        fields[:] = definition, owner, fields[2], fields[3], vectorcall
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(target))
