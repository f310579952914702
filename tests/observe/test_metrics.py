from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import trio
import trio.lowlevel
import trio.testing
from prometheus_client.parser import text_string_to_metric_families

from swimring.admin.http.cluster_report import ReportCollector
from swimring.errors import HandlerFailed, SwimringError
from swimring.instrument import Instruments
from swimring.observe.metrics import MAX_COMMANDS, OTHER, Metrics, StatisticsSource
from swimring.recipes import Run, Schedule
from swimring.service import Request, Service
from swimring.testing import SimulatedNetwork, VirtualClock
from tests.support.monitoring.admin_ports import start_ports
from tests.support.simulation.simulated_nodes import Shop, key_of, nodes_at, simulated

pytestmark = pytest.mark.slow


def samples(metrics: Metrics) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Return the values that Prometheus' parser finds, by name and labels."""
    families = text_string_to_metric_families(metrics.text().decode())
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in families
        for sample in family.samples
    }


def count(metrics: Metrics, name: str, **labels: str) -> float:
    return samples(metrics).get((f"swimring_{name}", tuple(sorted(labels.items()))), 0.0)


@pytest.mark.parametrize(("ns", "cmd"), [("shop", "\ud800"), ("\ud800", "add")], ids=ascii)
async def test_a_call_whose_name_cannot_be_sent_spoils_neither_metrics_nor_reports(cluster, ns, cmd) -> None:
    caller, other = await start_ports(cluster, 2, Shop().service)
    metrics = Metrics()
    with caller.node.observed_by(metrics), pytest.raises(SwimringError):
        await caller.node.request({"ns": ns, "cmd": cmd})
    assert count(metrics, "call_seconds_count", caller="", service=OTHER, method=OTHER, failed="true") == 1
    assert "silent" not in await other.findings()


def test_a_refuted_suspicion_counts_as_a_flap() -> None:
    metrics = Metrics()
    for status in ("alive", "suspect", "alive"):
        metrics.member_changed("b", status)
    assert count(metrics, "gossip_suspicions_total", outcome="refuted") == 1
    assert count(metrics, "gossip_suspicions_total", outcome="confirmed") == 0
    assert count(metrics, "member_flaps_total") == 1


def test_a_confirmed_suspicion_counts_as_a_flap_after_the_return() -> None:
    metrics = Metrics()
    for status in ("suspect", "dead"):
        metrics.member_changed("b", status)
    assert count(metrics, "gossip_suspicions_total", outcome="confirmed") == 1
    assert count(metrics, "member_flaps_total") == 0
    metrics.member_changed("b", "alive")
    assert count(metrics, "member_flaps_total") == 1


def test_a_forgotten_member_that_returns_is_not_a_flap() -> None:
    metrics = Metrics()
    for status in ("dead", "forgotten", "alive"):
        metrics.member_changed("b", status)
    assert count(metrics, "member_flaps_total") == 0


def test_calls_are_labelled_by_service_command_and_outcome() -> None:
    metrics = Metrics()
    metrics.handler_finished("kv", "put", "secret-key", "ok", 0.02)
    metrics.handler_finished("kv", "put", "other-key", "HandlerFailed", 0.02)
    metrics.call_finished("kv", "put", "secret-key", "Unreachable", 0.5)
    metrics.call_retried("kv", "put", "secret-key", "refused")
    metrics.call_orphaned("kv", "put", "secret-key", "b")
    assert count(metrics, "requests_total", service="kv", method="put", code="ok") == 1
    assert count(metrics, "requests_total", service="kv", method="put", code="HandlerFailed") == 1
    assert count(metrics, "requests_failed_total", code="Unreachable") == 1
    assert count(metrics, "request_duration_seconds_count", side="server") == 2
    assert count(metrics, "request_duration_seconds_bucket", side="client", le="0.5") == 1
    assert count(metrics, "request_duration_seconds_bucket", side="client", le="0.25") == 0
    assert count(metrics, "requests_retried_total") == 1
    assert count(metrics, "requests_orphaned_total") == 1
    assert b"secret-key" not in metrics.text()


def test_cancelled_and_expired_calls_have_separate_labels() -> None:
    metrics = Metrics()
    metrics.call_finished("kv", "put", None, "cancelled", 0.1)
    metrics.handler_finished("kv", "put", None, "cancelled", 0.1)
    metrics.handler_finished("kv", "put", None, "DeadlineExceeded", 0.1)
    assert count(metrics, "requests_cancelled_total", by="caller") == 1
    assert count(metrics, "requests_cancelled_total", by="peer") == 1
    assert count(metrics, "requests_deadline_exceeded_total", where="handler") == 1
    assert count(metrics, "requests_deadline_exceeded_total", where="caller") == 0


def test_the_number_of_command_labels_is_bounded() -> None:
    metrics = Metrics()
    for number in range(MAX_COMMANDS + 10):
        metrics.handler_finished("kv", f"matched-{number}", None, "ok", 0.1)
        metrics.handler_finished("kv", "matched-0", None, "ok", 0.1)
    assert count(metrics, "requests_total", service=OTHER, method=OTHER, code="ok") == 10
    assert count(metrics, "requests_total", service="kv", method="matched-0", code="ok") == MAX_COMMANDS + 11


def test_commands_without_a_handler_share_one_row() -> None:
    metrics = Metrics()
    for number in range(MAX_COMMANDS + 10):
        metrics.handler_finished("kv", f"made-up-{number}", None, "NoSuchHandler", 0.1)
    metrics.handler_finished("kv", "put", None, "ok", 0.1)
    assert count(metrics, "requests_total", service=OTHER, method=OTHER, code="NoSuchHandler") == MAX_COMMANDS + 10
    assert count(metrics, "requests_total", service="kv", method="put", code="ok") == 1


def test_calls_of_a_handler_are_counted_by_outcome() -> None:
    metrics = Metrics()
    for outcome in ("ok", "cancelled", "ok", "ValueError", "cancelled"):
        metrics.handler_finished("kv", "put", None, outcome, 0.1)
    told = {
        code: count(metrics, "requests_total", service="kv", method="put", code=code) for code in ("ok", "ValueError")
    }
    assert told == {"ok": 2, "ValueError": 1}
    assert count(metrics, "requests_cancelled_total", by="peer") == 2


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        ("cluster", "cluster"),
        ("key", "key"),
        ("replay", "replay"),
        ("truncated", "malformed"),
        ("the frame of 9 bytes for stream 7 has 'anything' in it", "malformed"),
    ],
)
def test_rejected_bytes_have_a_bounded_number_of_reasons(reason: str, kind: str) -> None:
    metrics = Metrics()
    Instruments([metrics]).refuse_bytes("datagram", reason, source="x", now=0.0)
    assert count(metrics, "gossip_rejected_total", port="datagram", reason=kind) == 1


@simulated
async def test_gauges_show_the_current_state_of_the_node(network: SimulatedNetwork) -> None:
    shop, metrics, other = Shop(), Metrics(), Metrics()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        metrics.watch(a)
        other.watch(b)
        assert count(metrics, "members", state="alive") == 2
        assert count(metrics, "node_owned_ratio", service="shop") == a.ring(shop.service).share()["a"]
        assert count(metrics, "ring_nodes", service="shop") == 2
        assert count(metrics, "ring_version") == count(other, "ring_version") != 0
        await trio.sleep(3)
        assert count(metrics, "gossip_packets_total", dir="out", type="ping") > 0
        assert count(metrics, "gossip_packets_total", dir="in", type="ack") > 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.call, shop.nap, key_of(a, "b"), 1.0)
            nursery.start_soon(a.call, shop.nap, key_of(a, "a"), 1.0)
            await trio.sleep(0.5)
            assert count(metrics, "connections") == 1
            assert count(metrics, "requests_in_flight", side="client") == 2
            assert count(metrics, "requests_in_flight", side="server") == 1
            assert count(other, "requests_in_flight", side="server") == 1
        assert count(metrics, "requests_in_flight", side="client") == 0


@simulated
async def test_metrics_count_the_calls_of_a_node(network: SimulatedNetwork) -> None:
    shop, metrics = Shop(), Metrics()
    async with nodes_at(network, "a", shop.service, instruments=[metrics]) as (a,):
        await a.call(shop.add, "k", 1)
        with pytest.raises(HandlerFailed):
            await a.call(shop.fail, "k", "no")
    assert count(metrics, "requests_total", service="shop", method="add", code="ok") == 1
    assert count(metrics, "requests_total", service="shop", method="fail", code="ZeroDivisionError") == 1
    assert count(metrics, "requests_failed_total", code="HandlerFailed") == 1


@simulated
async def test_keys_with_a_state_are_counted_on_owner_and_replica(network: SimulatedNetwork) -> None:
    shop, at_a, at_b = Shop(), Metrics(), Metrics()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        at_a.watch(a)
        at_b.watch(b)
        async with a.own(key_of(a, "a"), int, replicas=1) as own:
            await own.checkpoint(7)
            assert count(at_a, "node_owned_keys") == count(at_a, "node_copies") == count(at_b, "node_copies") == 1
            assert count(at_b, "node_owned_keys") == 0
            assert count(at_b, "node_copies_bytes") > 0
        assert count(at_a, "node_owned_keys") == 0
        await trio.sleep(10)
        assert count(at_a, "handoff_in_progress") == count(at_a, "handoff_keys_left") == 0
        assert count(at_a, "handoff_keys_total", result="kept") >= 1
        assert count(at_a, "handoff_duration_seconds_count") >= 1
        assert count(at_a, "handoff_duration_seconds_sum") < 1


@simulated
async def test_transferred_copies_are_counted_by_result(network: SimulatedNetwork) -> None:
    shop, at_a = Shop(), Metrics()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        at_a.watch(a)
        async with a.own(key_of(a, "a"), int) as own:
            await own.checkpoint(7)
        async with trio.open_nursery() as nursery:
            with network.isolate("b"):
                nursery.start_soon(a.drain)
                await trio.sleep(15)
                assert count(at_a, "handoff_keys_total", result="failed") >= 1
                assert count(at_a, "handoff_keys_total", result="brought") == 0
        await trio.sleep(30)
        assert count(at_a, "handoff_keys_total", result="brought") == 1
        assert count(at_a, "handoff_in_progress") == 0
        assert count(at_a, "handoff_duration_seconds_sum") > 1
        assert b.owns("k")


@simulated
async def test_seconds_of_blocked_streams_are_counted(network: SimulatedNetwork) -> None:
    service, metrics = Service("slow"), Metrics()

    @service.on("read")
    async def read(request: Request) -> int:
        await trio.sleep(20)
        async with request.streams["text"] as stream:
            return sum([len(chunk) async for chunk in stream])

    async with nodes_at(network, "ab", service, instruments=[metrics]) as (a, _b):
        text = bytes(3_000_000)
        metrics.watch(a)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.call, read.with_streams(text=text), key_of(a, "b"))
            await trio.sleep(10)
            assert (count(metrics, "streams_open"), count(metrics, "streams_blocked")) == (1, 1)
        assert count(metrics, "streams_blocked") == 0
    assert 15 < count(metrics, "stream_blocked_seconds_total") < 25


@pytest.mark.slow
@simulated
async def test_a_tunnel_shows_at_its_dialler_and_at_its_relay(network: SimulatedNetwork) -> None:
    of_dialler, of_relay = Metrics(), Metrics()
    async with nodes_at(network, "abc", Service("idle")) as (a, _b, c):
        of_dialler.watch(a)
        of_relay.watch(c)
        with network.break_link("a", "b"):
            await trio.sleep(20)  # a dials b to watch it
            assert (count(of_dialler, "connections_relayed"), count(of_dialler, "tunnels")) == (1, 0)
            assert (count(of_relay, "connections_relayed"), count(of_relay, "tunnels")) == (0, 1)
            assert (await ReportCollector(c).cluster_report())["nodes"][0]["relays"] == {"b": "c"}


@simulated
async def test_the_lag_gauge_shows_short_blocks_of_the_event_loop(network: SimulatedNetwork) -> None:
    metrics, clock = Metrics(), trio.lowlevel.current_clock()
    assert isinstance(clock, VirtualClock)
    async with nodes_at(network, "ab", Shop().service) as (a, _b):
        metrics.watch(a)
        await trio.sleep(5)
        assert count(metrics, "loop_lag_seconds") == 0
        for _ in range(7):
            await trio.sleep(0.11)
            clock.jump(0.5)  # as a handler that computes delays all timers
            await trio.lowlevel.checkpoint()
        await trio.sleep(0.5)
        assert 0.25 <= count(metrics, "loop_lag_seconds") <= 0.5
        await trio.sleep(20)
        assert count(metrics, "loop_lag_seconds") == 0


def test_refused_held_and_diverted_calls_are_counted_without_keys_and_names() -> None:
    metrics = Metrics()
    metrics.call_refused("kv", "put", "secret-key", "web-1", "key")
    metrics.call_held("kv", "put", "node-7", 0.25)
    metrics.node_avoided("kv", "node-7", "slow")
    assert count(metrics, "requests_refused_total", service="kv", limit="key") == 1
    assert count(metrics, "requests_held_total", service="kv") == 1
    assert count(metrics, "requests_held_seconds_total", service="kv") == 0.25
    assert count(metrics, "requests_diverted_total", service="kv", reason="slow") == 1
    assert not [name for name in (b"secret-key", b"web-1", b"node-7") if name in metrics.text()]


@simulated
async def test_a_program_can_watch_its_own_source_of_statistics(network: SimulatedNetwork) -> None:
    class Wrapper(StatisticsSource):
        def statistics(self):
            return a.statistics()

    async with nodes_at(network, "ab", Shop().service) as (a, _):
        metrics = Metrics()
        metrics.watch(Wrapper())
        assert count(metrics, "members", state="alive") == 2


async def test_the_life_of_a_stream_is_no_latency_but_its_call_counts(cluster) -> None:
    news = Service("news")

    @news.on("read")
    async def read(request: Request) -> None:
        await trio.sleep(0.02)

    @news.on("feed")
    async def feed(request: Request) -> AsyncIterator[int]:
        yield 1
        await trio.sleep(30)

    (server,) = await cluster.start(1, news)
    (caller,) = await cluster.start(1, Service("caller"))
    await cluster.settled()
    metrics = Metrics()
    with server.node.observed_by(metrics), caller.node.observed_by(metrics):
        await caller.node.call(read, "k")
        async with caller.node.open(feed, "k") as items:
            assert [item async for item in items] == [1]
    assert count(metrics, "requests_total", service="news", method="feed", code="ok") == 1
    for side in "client", "server":
        assert 0.02 <= count(metrics, "request_duration_seconds_sum", side=side) < 1


@pytest.mark.crashes_on_purpose
async def test_a_job_that_raises_is_a_fault_and_its_duration_is_no_latency(cluster) -> None:
    jobs = Schedule("jobs", replicas=1)
    runs = []

    @jobs.run("backup", every=60)
    async def backup(run: Run) -> None:
        await trio.sleep(20)
        runs.append(run)
        if len(runs) > 1:
            raise OSError("the disk is full")

    (one,) = await cluster.start(1, jobs)
    metrics = Metrics()
    with one.node.observed_by(metrics):
        await trio.sleep(250)
    failures = len(runs) - 1
    assert failures >= 2
    assert count(metrics, "errors_total", side="server", service="jobs", kind="fault", code="HandlerFailed") == failures
    assert count(metrics, "requests_total", service="jobs", method="reminder run", code="HandlerFailed") == failures
    assert count(metrics, "request_duration_seconds_sum", side="server") < 1


def test_the_text_has_the_version_that_every_scraper_accepts() -> None:
    assert "version=0.0.4" in Metrics.content_type
