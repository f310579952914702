"""Every error can cross the border of a process pool."""

import copy
import importlib
import inspect
import pickle  # noqa: TID251 - as a process pool does
from dataclasses import dataclass

import pytest

from swimring import HandlerFailed, SwimringError

MODULES = ("errors", "access", "client", "codec", "recipes", "storage", "testing")
COPIERS = [copy.copy, copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))]


def public_errors():
    for name in MODULES:
        module = importlib.import_module(f"swimring.{name}")
        for exported in getattr(module, "__all__", dir(module)):
            value = getattr(module, exported)
            if isinstance(value, type) and issubclass(value, BaseException):
                yield value


def example_of(kind):
    if not inspect.isfunction(kind.__init__):
        return kind("a text")
    required = [one.name for one in inspect.signature(kind).parameters.values() if one.default is one.empty]
    return kind(**{name: 1.5 if name == "at" else f"the {name}" for name in required})


@pytest.mark.parametrize("copier", COPIERS)
def test_a_copy_of_each_public_error_has_its_type_text_and_attributes(copier):
    kinds = list(public_errors())
    assert len(kinds) > 40
    for kind in kinds:
        error = example_of(kind)
        error.add_note("a note")
        copied = copier(error)
        assert (type(copied), str(copied), copied.args, vars(copied)) == (kind, str(error), error.args, vars(error))


@pytest.mark.parametrize("copier", COPIERS)
def test_a_copy_of_a_remote_failure_keeps_its_cause(copier):
    cause = HandlerFailed(type_name="OSError", message="no disk")
    copied = copier(HandlerFailed(type_name="KeyError", message="k", remote_cause=cause))
    assert copied.__cause__.message == "no disk"


class NoLedger(SwimringError, OSError):
    pass


@pytest.mark.parametrize("copier", COPIERS)
def test_a_subclass_keeps_the_fields_of_its_built_in_base(copier):
    copied = copier(NoLedger(2, "missing", "ledger.csv"))
    assert (copied.errno, copied.filename) == (2, "ledger.csv")


@dataclass(slots=True)
class TooDear(SwimringError):
    cents: int


@pytest.mark.parametrize("copier", COPIERS)
def test_a_subclass_keeps_its_slots(copier):
    assert copier(TooDear(30)).cents == 30
