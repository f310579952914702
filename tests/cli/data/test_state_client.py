"""``swimring state`` leaves out the fields that a node of an earlier release would refuse."""

import pytest

from swimring import InvalidRequest
from swimring.cli.data.state_client import StateClient

BOTH = {"may_lag", "with_starts"}


class Receiver:
    """A node of some release. It, or the member to which it passes a listing on, takes only the ``known`` fields."""

    def __init__(self, version, known):
        self.version = version
        self.known = known
        self.sent = []

    async def request(self, message, *, idempotent):
        if message["cmd"] == "statistics":
            return {"name": "n1", "version": self.version}
        self.sent.append(message.keys() & BOTH)
        if self.sent[-1] - self.known:
            raise InvalidRequest("an unknown field")
        return [[], None]


@pytest.mark.parametrize(
    ("version", "sent", "blamed"),
    [
        ("0.5.0", [BOTH], []),
        ("0.4.0", [{"may_lag"}], ["n1"]),
        ("0.1.0", [set()], ["n1"]),
        ("0.6.0", [BOTH, {"may_lag"}, set()], ["a node"]),
    ],
)
async def test_only_a_member_behind_the_receiver_is_probed_and_a_gap_is_reported_once(capsys, version, sent, blamed):
    receiver = Receiver(version, known=sent[-1])
    ask = StateClient(receiver, within=60)
    for _ in range(2):
        assert await ask({"cmd": "collect_keys", "service": "app", "may_lag": True, "with_starts": True}) == [[], None]
    assert receiver.sent == 2 * sent
    lines = capsys.readouterr().err.splitlines()
    assert [line.removeprefix("swimring: warning: ").partition(" runs an earlier")[0] for line in lines] == blamed
