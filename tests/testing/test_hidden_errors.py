"""A green test has run to its end, and pytest's summary says what went wrong inside."""

import inspect
import re
import shutil
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from swimring import Channel, Service
from swimring.testing import open_real_cluster, open_sim_cluster, open_simulated_network, run_simulation
from swimring.testing.world.runtime.stray_cancellations import StrayCancellation
from tests.support.suite import failing_assertions
from tests.support.suite.pytest_process import run_pytest

app = Service("echo")


@app.on("echo")
async def echo(channel: Channel[int, int]) -> None:
    async for item in channel:
        await channel.send(item)


def raises(kind, match=None):
    return pytest.RaisesGroup(pytest.RaisesExc(kind, match=match), flatten_subgroups=True, allow_unwrapped=True)


def results_in(folder):
    """Run the tests there. Return the tracebacks and the lines of the summary, by test, and the whole output."""
    _, output = run_pytest(folder, "-q", "--tb=native", "--show-capture=no", "-rN")
    tracebacks = dict(re.findall(r"(?ms)^_+ (\S+) _+$(.*?)(?=^_+ test|^test_it.py::|\Z)", output))
    lines = {}
    for test, line in re.findall(r"(?m)^test_it.py::(.+?): (.*)", output):
        lines.setdefault(test, []).append(line)
    return tracebacks, lines, output


@pytest.mark.slow
def test_a_failed_assertion_fails_its_test_or_is_listed_once(tmp_path):
    shutil.copy(failing_assertions.__file__, tmp_path / "test_it.py")
    tracebacks, lines, _ = results_in(tmp_path)
    wrong = []
    for place, end, how in failing_assertions.CASES:
        test = f"test_it[{place}-{end}-{how}]"
        has_failed = ": planted" in tracebacks.get(test, "")
        is_listed = sum(line.endswith(": planted") for line in lines.get(test, [])) == 1
        must_fail = place in ("test", "fixture", "fixture-task", "process", "beside") and how != "slow-clean-up"
        if not has_failed and (must_fail or not is_listed):
            wrong.append((test, lines.get(test)))
    assert not wrong


leaver = Service("leaver")


@leaver.resource
@asynccontextmanager
async def farewell(node):
    try:
        yield
    finally:
        print("has taken the time to leave", flush=True)  # noqa: T201 - for the test


async def fail_beside(node):
    raise AssertionError("planted")


@pytest.mark.slow
async def test_a_failed_assertion_beside_a_real_node_ends_it_before_the_test_can_pass():
    async def main():
        async with open_real_cluster() as cluster:
            await cluster.start(1, leaver, beside=fail_beside)
            await trio.sleep_forever()

    with raises(AssertionError, "planted") as raised:
        await main()
    assert "has taken the time" not in repr(raised.value)


# -------------------------------------------------------------------------------------------------- stray cancellations


async def stray(*_arguments):
    with trio.move_on_after(0.1):
        try:
            await trio.sleep_forever()
        except trio.Cancelled as error:
            cancelled = error
    raise cancelled


async def hang(*_arguments):
    await trio.sleep_forever()


BLOCKS = {
    "cluster": lambda cluster: nullcontext(),
    "load": lambda cluster: cluster.load(hang, rate=1),
    "flapping": lambda cluster: cluster.flapping(*cluster.nodes, interval=1),
    "call": lambda cluster: cluster.nodes[0].node.open(echo, "a"),
    "nursery": lambda cluster: trio.open_nursery(),
}


@pytest.mark.swimring_allow_gaps
@pytest.mark.parametrize("block", BLOCKS)
def test_a_stray_cancellation_in_a_block_fails_the_test(block):
    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(2, app)
            async with BLOCKS[block](cluster):
                await stray()

    with raises(StrayCancellation):
        run_simulation(main, seed=0)


@pytest.mark.swimring_allow_gaps
@pytest.mark.crashes_on_purpose
@pytest.mark.parametrize("place", ["beside", "process", "action"])
def test_a_stray_cancellation_in_another_task_fails_the_test(place):
    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(2, app)
            if place == "beside":
                await cluster.start(1, app, beside=stray)
            if place == "process":
                await cluster.run("browser", stray)
            async with cluster.load(stray, rate=100, only=[0] if place == "action" else []):
                await trio.sleep(0.2)

    with raises(StrayCancellation):
        run_simulation(main, seed=0)


@pytest.mark.parametrize("open_block", [open_real_cluster, open_simulated_network])
async def test_a_stray_cancellation_also_fails_outside_of_a_simulation(open_block, autojump_clock):
    with raises(StrayCancellation):
        async with open_block(seed=0):
            await stray()
    async with trio.open_nursery() as nursery:
        await stray()
    assert nursery.cancel_scope.cancelled_caught


async def test_a_nursery_of_a_process_catches_a_stray_cancellation_as_in_production(cluster):
    async def program():
        async with trio.open_nursery():
            await stray()
        return "goes on"

    process = await cluster.run("shop", program)
    assert await process.wait() == "goes on"


def test_a_scope_around_the_cluster_may_cancel_the_test():
    async def main():
        with trio.move_on_after(2) as limit:
            async with open_sim_cluster() as cluster:
                await cluster.start(1, app, beside=hang)
                await cluster.run("browser", trio.sleep_forever)
                async with cluster.load(hang, rate=5, patience=1, give_up=0.5):
                    await trio.sleep_forever()
        return limit.cancelled_caught

    assert run_simulation(main, seed=0)


async def test_a_cancellation_is_not_stray_because_its_clean_up_sets_a_shield(cluster):
    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            try:
                await trio.sleep_forever()
            finally:
                nursery.cancel_scope.shield = True
    assert trio.current_time() == 1


# ---------------------------------------------------------------------------------------------------------- the summary

PROJECT = """
from contextlib import asynccontextmanager
import hypercorn.trio, logging, pytest, trio
from swimring import Request, Service

app = Service("shop")
carts = app.own_keys(list[int], durable=True)

@carts.resource
@asynccontextmanager
async def room(request: Request):
    yield
    await trio.sleep(60)

@app.on("peek", shared=True)
async def peek(request: Request) -> int:
    carts.of(request).state.append(1)
    return 1

@app.on("check")
async def check(request: Request, number: int) -> None:
    assert number != 1
    assert number != 2
    assert number != 3
    assert number != 4

@pytest.fixture
async def limit():
    with trio.move_on_after(1):
        yield

@pytest.fixture
async def hard_limit():
    with trio.fail_after(1):
        yield

@pytest.fixture
async def slow_teardown():
    yield
    await trio.sleep(2)

@pytest.fixture
async def stray_teardown(nursery):
    yield
    await stray()

@pytest.fixture
async def tolerant_limit():
    try:
        with trio.move_on_after(1):
            yield
    except* OSError:
        pass

@pytest.fixture
def fake_logger(monkeypatch):
    logger = logging.Logger("fake")
    logger.debug = print
    monkeypatch.setattr(logging, "getLogger", lambda name=None: logger)
    return logger

def test_fake_logger(fake_logger):
    assert (fake_logger.debug, fake_logger.filters) == (print, [])

async def test_tolerated(cluster, tolerant_limit):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        try:
            await trio.sleep(2)
        finally:
            raise OSError

async def test_skipped_after_beside(cluster):
    async def check(node):
        await trio.sleep_until(3)
        assert False, "planted"

    await cluster.start(2, app, beside=check)
    await trio.sleep_until(3.001)
    pytest.skip()

async def test_other_server(cluster):
    async def web(scope, receive, send):
        assert scope["type"] != "http", "planted"
        await receive()
        await send({"type": "lifespan.startup.complete"})

    config = hypercorn.Config.from_mapping(bind="0.0.0.0:8000")
    await cluster.start(1, app, beside=lambda node: hypercorn.trio.serve(web, config))
    await trio.sleep(1)
    async with await trio.open_tcp_stream("n1", 8000) as stream:
        await stream.send_all(b"GET / HTTP/1.0\\r\\n\\r\\n")
        await stream.receive_some()

async def test_sound(cluster, limit, slow_teardown):
    pass

async def test_wrong(cluster, limit, slow_teardown):
    raise KeyError

async def test_skipped(cluster, limit, slow_teardown):
    pytest.skip()

async def test_cut(cluster, limit):
    await trio.sleep(2)

async def test_too_slow(cluster, hard_limit):
    await trio.sleep(2)

async def test_stray(cluster, nursery):
    await stray()

async def test_stray_task(cluster, nursery):
    nursery.start_soon(stray)
    await trio.sleep(2)

async def test_stray_teardown(cluster, stray_teardown):
    pass

async def test_four_assertions(cluster):
    [only] = await cluster.start(1, app)
    for number in [1, 2, 3, 4] * 2:
        await only.node.cast({"ns": "shop", "cmd": "check", "key": "a", "number": number})
    await trio.sleep(1)

@pytest.mark.parametrize("fault", ["recent", "over"])
@pytest.mark.swimring_allow_gaps
async def test_loss(cluster, fault):
    [only] = await cluster.start(1, app)
    with cluster.storage_away():
        pass
    await trio.sleep(1 if fault == "recent" else 61)
    await only.node.call(peek, "a")
    await only.drain()
"""


@pytest.mark.slow
def test_a_run_fails_only_the_tests_with_an_error_and_lists_the_rest_once(tmp_path):
    (tmp_path / "test_it.py").write_text(PROJECT + inspect.getsource(stray))
    tracebacks, lines, output = results_in(tmp_path)
    assert "5 failed, 8 passed, 2 skipped" in output, output
    assert "KeyError" in tracebacks.pop("test_wrong")
    assert "TooSlowError" in tracebacks.pop("test_too_slow")
    assert ["StrayCancellation" in traceback for traceback in tracebacks.values()] == [True] * 3
    assert len(lines.pop("test_four_assertions")) == 4
    assert len(lines.pop("test_cut")) == 1
    assert lines.pop("test_other_server")[0].endswith("planted")
    assert lines.pop("test_tolerated")[0].endswith("OSError")
    assert lines.pop("test_skipped_after_beside")[0].endswith("planted")
    events = {test: line.partition(":")[0] for test, [line] in lines.items()}
    assert events == {"test_loss[recent] and 1 more": "shared.changed", "test_loss[over]": "key.resource_overdue"}
