"""The model of the random programs refuses wrong histories, and makes only exceptions that the manual allows."""

from pathlib import Path

import pytest

from tests.support.random_programs.allowances import ALL, Allowance
from tests.support.random_programs.model import Model, Part

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[3]
ADD = "add", "a"
FULL = "sees", ("a",)
EMPTY = "sees", ()
REMINDER = "slot", "data"


@pytest.mark.parametrize("allowance", Allowance)
def test_an_exception_is_used_and_names_a_page_of_the_manual(allowance):
    assert (ROOT / "docs/reference" / allowance.page).exists()
    sources = (ROOT / "tests/support/random_programs").glob("*.py")
    assert any(f"Allowance.{allowance.name}" in one.read_text() for one in sources)


def at(time, *steps, attempt=None, **fields):
    """Return a part that ran and was acknowledged at one moment."""
    usual = {"begin": time, "time": time, "end": time, "tick": time, "attempt_tick": time}
    return Part(attempt or f"t{time}", list(steps), **(usual | fields))


WRONG = {
    "a lost write": [at(1, ADD), at(2, EMPTY)],
    "a write that counts twice": [at(1, ADD, call="c"), at(2, ADD, call="c")],
    "an undone write that stays": [at(1, ADD, is_forbidden=True, excuse=Allowance.UNANSWERED), at(2, FULL)],
    "a call that begins on a deleted state": [at(1, ADD, ("delete",)), at(2, FULL)],
    "an older call that sees a deleted state": [at(2, ADD, ("delete",)), at(3, FULL, attempt_tick=1)],
    "a state without its record": [
        at(1, ADD, ("put", 1, "a"), excuse=Allowance.UNANSWERED),
        at(2, FULL, ("page", [], ())),
    ],
    "a number that is given twice": [at(1, ("append", 1, "a"), ("erase", 1)), at(2, ("append", 1, "b"))],
    "a reminder that never runs": [at(1, ("remind", *REMINDER)), at(2, ("no reminders",))],
    "a requested run that never begins": [at(1, ("start", "a", set()))],
    "a key that expires with a reminder": [at(1, ADD, ("remind", *REMINDER)), at(20, EMPTY)],
}
EXCUSED = {
    Allowance.UNANSWERED: [at(1, ADD, excuse=Allowance.UNANSWERED), at(2, EMPTY)],
    Allowance.EXPIRY: [at(1, ADD), at(9, EMPTY)],
    Allowance.USES_OWN_DELETED_STATE: [at(1, ADD, ("delete",)), at(2, FULL, attempt="t1", attempt_tick=1)],
}


@pytest.mark.parametrize("name", WRONG)
def test_a_wrong_history_is_refused(name):
    assert Model(forget_after=8).judge(WRONG[name])


@pytest.mark.parametrize("allowance", EXCUSED)
def test_a_history_is_accepted_only_with_its_exception(allowance):
    assert Model(forget_after=8, allowed={allowance}).judge(EXCUSED[allowance]) is None
    assert Model(forget_after=8, allowed=ALL - {allowance}).judge(EXCUSED[allowance])
