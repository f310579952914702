"""``swimring calls`` and ``swimring state restart`` against real nodes with an access file."""

import json
import os
import re
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from swimring import DeadlineExceeded
from swimring.builtin import describe
from swimring.client import connect
from tests.support.access.access_teams import SECRET, Teams
from tests.support.state import stuck_shop
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.processes import nodes_of

ODD, ODD_LINE = b"\xff\n", r'"\xff\n"'


async def wait_until_keys_have_moved(address, tls):
    """A node that joins takes its keys in steps, and a move would end a call that hangs."""
    with trio.fail_after(HANGS):
        async with connect(address, tls=tls, secret=SECRET) as mesh:
            while [describe(member)["takes"] for member in mesh.members] != ["all", "all"]:
                await mesh.wait_changed(mesh.members)


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    teams = Teams(folder := tmp_path_factory.mktemp("stuck"))
    (secret := folder / "ring.secret").touch(mode=0o600)
    secret.write_text(SECRET)

    def options(identity):
        tls = teams[identity]
        files = {"tls-cert": tls.cert, "tls-key": tls.key, "tls-ca": tls.ca, "tls-access": tls.access}
        return [f"--{name}={path}" for name, path in {**files, "secret-file": secret}.items() if path]

    each = [*options("inventory"), "--storage", str(folder / "shop.sqlite")]
    with nodes_of(f"{stuck_shop.__name__}:app", {"a": each, "b": each}, cluster=f"stuck-{os.getpid()}") as nodes:
        for node in nodes.values():
            trio.run(wait_until_keys_have_moved, node.address, teams["inventory"])
        yield SimpleNamespace(nodes=nodes, options=options, tls=teams["inventory"], address=nodes["a"].address)


@pytest.fixture
def swimring(shop, run):  # noqa: F811 - the fixture
    return lambda *words, identity="ops": run(*words, "--join", shop.address, *shop.options(identity))


async def test_hung_calls_are_listed_oldest_first_and_end_by_the_key_that_is_printed(shop, swimring):
    command = partial(trio.to_thread.run_sync, swimring)

    async def hang(key):
        with pytest.raises(DeadlineExceeded, match="restarted"):
            await mesh.call(stuck_shop.hang, key)

    with trio.fail_after(HANGS):
        async with connect(shop.address, tls=shop.tls, secret=SECRET) as mesh, trio.open_nursery() as nursery:
            # Both are on one node, since nodes are asked for the ages at different moments.
            plain = next(key for key in "abcdefghijklmnopqrstuvwxyz" if mesh.lookup(key) == mesh.lookup(ODD))
            for key in (ODD, plain):
                nursery.start_soon(hang, key)
                await mesh.call(stuck_shop.wait_hanging, key)
            status, out, err = await command("calls")
            head, first, second = (re.split(r"\s{2,}", line.strip()) for line in out.splitlines())
            assert (status, err, head) == (0, "", ["node", "handler", "key", "age", "line"])
            assert (first[:3], second[2]) == ([mesh.lookup(ODD).name, "inventory:hang", ODD_LINE], plain)
            (one,) = json.loads((await command("calls", "inventory", ODD_LINE, "--json"))[1])
            assert (one["key"], one["line"], first[4].startswith("hang (stuck_shop.py:")) == (ODD_LINE, first[4], True)
            assert await command("state", "restart", "inventory", ODD_LINE) == (0, f"restarted {ODD_LINE}\n", "")
            done = json.loads((await command("state", "restart", "inventory", plain, "--json"))[1])
            assert done == {"key": plain, "revived": 0, "dropped": 0, "parked": 0, "stays_paused": False}
    assert await command("calls", "inventory", plain) == (0, f"no calls of key {plain} in inventory\n", "")


def test_an_operator_sees_the_task_tree_of_each_node(swimring):
    status, out, err = swimring("calls", "--tasks")
    assert (status, err, re.findall(r"(?m)^\w+$", out)) == (0, "", ["a", "b"])
    assert out.count("\n      prober\n") == 2
    trees = json.loads(swimring("calls", "inventory", "--tasks", "--json")[1])
    assert "  rebalancer" in trees["b"]


def test_parked_reminders_are_listed_dropped_and_run_by_the_identity_of_the_service(swimring, tmp_path):
    own = partial(swimring, identity="inventory")
    mails = [{"name": "mail", "id": id_, "data": "/none", "due": 0, "lost": 7, "parked": True} for id_ in ("-a", "7")]
    header = {"format": "swimring states", "version": 1, "service": "inventory"}
    lines = [header, {"key": "ada", "state": 0, "reminders": mails}, {"exported": 1}]
    (file := tmp_path / "export").write_text("\n".join(map(json.dumps, lines)))
    assert own("state", "import", str(file))[::2] == (0, "")
    restart = partial(own, "state", "restart", "inventory", "ada")
    assert restart()[1] == "restarted ada; reminders that stay parked: 2 (--parked runs them)\n"
    own("state", "show", "inventory", "ada")  # it waits until the key is open again
    row = own("calls", "--parked")[1].splitlines()[1].split(maxsplit=5)
    assert row[1:] == ["inventory", "ada", "mail", r'"\x2da"', "after state restart --parked"]
    listed = json.loads(own("calls", "inventory", "ada", "--parked", "--json")[1])
    assert listed[1] == {
        "node": row[0],
        "service": "inventory",
        "key": "ada",
        "name": "mail",
        "id": "7",
        "next_in": None,
    }
    status, _, err = restart("--drop", "mail")
    assert (status, err.count("\n"), "has no reminder 'mail' without an id" in err) == (1, 1, True)
    out = restart("--drop", "mail", "--id", row[4], "--parked")[1]
    assert out == "restarted ada; dropped the reminder mail; parked reminders that run again: 1\n"
    assert own("call", "inventory", "wait_sent", "--key", "ada")[1] == "1\n"


@pytest.mark.parametrize(
    ("words", "identity", "status", "text"),
    [
        ("calls invnetory", "ops", 2, "the cluster has: inventory"),
        ("state restart invnetory k", "ops", 2, "the cluster has: inventory"),
        ("state restart inventory kk", "ops", 1, "kk of inventory was not restarted: the key has no state"),
        ("state restart inventory k --id 7", "ops", 2, "it belongs to --drop NAME"),
        ("state restart inventory k", "orders", 1, "refuses: orders may not call swimring/restart_key"),
        ("state pause inventory mails k", "ops", 1, "inventory has no consumer of records 'mails'; its queues: none"),
        ("state resume inventory mails k", "orders", 1, "refuses: orders may not call swimring/pause_queue"),
        ("state due invnetory", "ops", 2, "the cluster has: inventory"),
        ("state due", "orders", 1, "the list is incomplete. a, b: "),
        ("calls --tasks", "orders", 1, "no list from a, b: the access file shows it only to operators"),
        ("calls --tasks --parked", "ops", 2, "give at most a service"),
        ("calls inventory k --tasks", "ops", 2, "give at most a service"),
        ("calls", "orders", 1, "no list from a, b: the access file shows it only to operators"),
        ("calls inventory --parked --json", "orders", 1, "no list from a, b: the access file"),
    ],
)
def test_a_mistake_or_a_missing_right_gives_one_line(swimring, words, identity, status, text):
    ended, out, err = swimring(*words.split(), identity=identity)
    assert (ended, out, err.count("\n")) == (status, "", 1)
    assert text in err


def test_a_silent_node_is_named_beside_the_calls_of_the_others(shop, swimring):
    with shop.nodes["b"].frozen():
        status, out, err = swimring("calls", "--json", "--within", "2")
    assert (status, out, err.startswith("swimring: no list from b: ")) == (1, "[]\n", True)
