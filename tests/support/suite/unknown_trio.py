"""``pytest -p tests.support.suite.unknown_trio`` runs nodes as with a version of Trio that swimring does not list."""

import importlib

import pytest
import trio

with pytest.MonkeyPatch.context() as patch:
    patch.setattr(trio, "__version__", "99.0.0")
    assert not importlib.import_module("swimring.rpc.event_loop")._KNOWN, "it was imported before this plugin"
