"""Tools that read annotations, such as injectors and checkers at run time, can read those of the public names."""

import importlib
import inspect
import runpy
from pathlib import Path
from typing import get_type_hints

PUBLIC = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "public_names.py"))["names_by_module"]()


def functions_of(value):
    """Yield a function itself, or the constructor and the public methods and properties of a class."""
    if inspect.isfunction(value):
        yield value
    elif inspect.isclass(value):
        for name, member in inspect.getmembers_static(value):
            if name.endswith("__") or not name.startswith("_"):
                function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
                if inspect.isfunction(function) and function.__module__.startswith("swimring."):
                    yield function


def test_get_type_hints_works_on_each_public_function():
    values = [getattr(importlib.import_module(module), name) for module, names in PUBLIC.items() for name in names]
    functions = {function for value in values for function in functions_of(value)}
    failures = {}
    for function in functions:
        try:
            get_type_hints(function)
        except (NameError, TypeError, AttributeError, ImportError) as error:
            failures[f"{function.__module__}.{function.__qualname__}"] = error
    assert failures == {}
    assert len(functions) > 700
