"""Remote streams and tasks keep the laws of Trio's own. A seed has 64 programs, and `nox -s twins` draws 2,048."""

import pytest

from swimring.calls.call_stream import CallStream
from swimring.calls.item_stream import ItemStream
from swimring.mux.flow_control import SendWindow
from swimring.rpc.dropped_generators import _belongs_to_swimring
from swimring.rpc.reply_streams import ReplyStreams
from tests.support.suite.planted_source import plant
from tests.support.twin_programs.history import Law
from tests.support.twin_programs.local_twin import run_locally
from tests.support.twin_programs.plans import Fault, seed_with
from tests.support.twin_programs.remote_twin import run_remotely

# Trio warns of the generators that the handler `plain` drops on purpose.
pytestmark = pytest.mark.filterwarnings("ignore:Async generator .*_inside_:ResourceWarning")

BUGS = {
    "a reply has the context of its worker": (
        Law.CONTEXT, ReplyStreams.open, "self._context.run(connection.spawn, ", "connection.spawn("
    ),
    "a small item leaves in parts": (Law.CANCELLED, SendWindow.may_begin, "size <= self.available", "True"),
    "a moved call replays nothing": (Law.DELIVERY, CallStream._move_to, "= len(kept.data)", "= 0; kept.data.clear()"),
    "half an item at the end is an error": (Law.OUTCOME, ItemStream._at_end, "not self._drops_half_item", "True"),
    "Trio finalizes each generator": (Law.ISOLATION, _belongs_to_swimring, "return True", "return False"),
}  # fmt: skip


@pytest.mark.parametrize("fault", Fault)
def test_drawn_programs_keep_the_laws_locally_and_remotely(fault, seed):
    for run in (run_locally, run_remotely):
        breaches = [f"{law.name}: {evidence}" for law, evidence in run(seed_with(fault, seed))]
        assert not breaches, "\n".join([run.__name__, *breaches])


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_breaks_its_law(bug):
    law, *change = BUGS[bug]
    with pytest.MonkeyPatch.context() as monkeypatch:
        plant(monkeypatch, *change)
        seeds = (seed_with(Fault.UNNOTICED_DRAIN, number) for number in range(20))
        assert any(broken is law for seed in seeds for broken, _ in run_remotely(seed))
