"""Skipping without a library. A test imports one only when it runs, because that takes seconds."""

from importlib.util import find_spec

import pytest


def needs(*packages):
    missing = ", ".join(name for name in packages if find_spec(name) is None)
    return pytest.mark.skipif(bool(missing), reason=f"needs {missing}: pip install -r tests/libraries/requirements.txt")
