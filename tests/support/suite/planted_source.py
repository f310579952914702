"""Put a bug into the source of one function, so that a test can show that it would catch it."""

import inspect
import sys
import textwrap


def plant(monkeypatch, function, right, wrong):
    """Replace ``right`` by ``wrong`` in a function or method. Modules that have imported it get the bug as well."""
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(right) == 1, f"{function.__qualname__} has changed: plant the bug anew"
    names = dict(vars(sys.modules[function.__module__]))
    exec(f"from __future__ import annotations\n{source.replace(right, wrong)}", names)
    monkeypatch.setattr(function, "__code__", names[function.__name__].__code__)
