"""``swimring bench``: put load on a cluster and print rate, latencies and errors.

It calls one handler again and again: in a running cluster, or with ``--spawn N`` in one that it starts itself. A `Plan`
describes the calls, and `Load` makes them.

With ``--observe`` it measures what *observers* cost, such as metrics or tracing. It then starts one cluster for each
set of observers, and measures them one after the other, several times. Each such measurement is a *lap*.
"""

import math
import random
import signal
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final

import anyio
from cyclopts import Parameter
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

from swimring._internal.signals import SignalEchoes
from swimring.admin.bench import echo
from swimring.admin.config import Kind, parse_value
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.admin.options.quantities import Duration, check_above_zero
from swimring.cli.cluster.call import fetch_schema, parse_arguments
from swimring.cli.common.client import open_client
from swimring.cli.common.output import format_duration, print_json, print_table, print_text
from swimring.client import Mesh
from swimring.errors import ConfigError, NotJoined
from swimring.node import unwrap_single_error

from .cluster import OBSERVERS, BenchCluster, start_cluster
from .plan import DISTRIBUTIONS, Plan
from .results import CallStats
from .runner import Load, LoadResult

_INTERRUPTED: Final = 130
"""The exit status that shells use for Ctrl-C."""
_MOST_NODES: Final = 20
_RING_WITHIN: Final = 30.0
_ROUNDS: Final = 3
"""Measurements of each set of observers. They alternate, so that other load on the machine affects all alike."""
_REFRESH_EVERY: Final = 0.25
_ECHO: Final = "swimring.admin.bench:echo"
_PAYLOAD: Final = "data"
_BUSY: Final = 0.95
"""The share of a processor above which this process, and not the cluster, limits the rate."""


@Parameter(name="*")
@dataclass(frozen=True, slots=True, kw_only=True)
class LoadOptions:
    """Options of the load."""

    concurrency: Annotated[
        int, Parameter(name=("--concurrency", "-c"), help="Maximum number of simultaneous calls.")
    ] = 16
    rate: Annotated[
        float | None,
        Parameter(
            help="Calls per second. Latency counts from the time a call is due. Default: as many as are answered."
        ),
    ] = None
    duration: Annotated[Duration[float], Parameter(name=("--duration", "-d"), help="Duration, such as 30s or 2m.")] = (
        10.0
    )
    calls: Annotated[int | None, Parameter(name=("--calls",), help="Number of calls after which to stop early.")] = None
    warm_up: Annotated[Duration[float], Parameter(help="Time before the measurement, not counted; 0 for none.")] = 1.0
    size: Annotated[
        str | None,
        Parameter(help="[NAME=]BYTES: add an argument of that length. The default name is data, as in the echo."),
    ] = None
    keys: Annotated[int, Parameter(help="Number of different keys; 0 for calls without a key.")] = 1_000
    distribution: Annotated[
        str, Parameter(help=f"Frequency of the keys: {', '.join(DISTRIBUTIONS)} (one after the other).")
    ] = "uniform"
    idempotent: Annotated[
        bool, Parameter(negative="", help="Repeat a call if its answer is lost, although it may have run.")
    ] = False

    def plan(self, service: str, cmd: str, fields: Sequence[str], *, within: float) -> Plan:
        """Return the plan of the load.

        Raises:
            ConfigError: an option is invalid.
        """
        return Plan(
            service=service,
            cmd=cmd,
            fields={**parse_arguments(fields), **_payload(self.size)},
            keys=self.keys,
            distribution=self.distribution.lower(),
            concurrency=self.concurrency,
            rate=self.rate,
            seconds=check_above_zero(self.duration, setting="duration"),
            calls=self.calls,
            warm_up=check_above_zero(self.warm_up, setting="warm-up") if self.warm_up else 0.0,
            within=within,
            idempotent=self.idempotent,
        ).check()


DEFAULT_LOAD = LoadOptions()


def bench(
    service: Annotated[str | None, Parameter(help="The service. Default: the echo of --spawn.")] = None,
    cmd: Annotated[str | None, Parameter(help="The handler, such as greet.")] = None,
    /,
    *fields: Annotated[str, Parameter(help="Arguments as NAME=VALUE, as of `swimring call`.")],
    load: LoadOptions = DEFAULT_LOAD,
    spawn: Annotated[int, Parameter(help="Start this many nodes on this machine, and stop them at the end.")] = 0,
    app: Annotated[
        str | None, Parameter(help="Service of these nodes, MODULE:NAME or FILE.py:NAME. Default: the echo.")
    ] = None,
    observe: Annotated[
        str | None,
        Parameter(help=f"With --spawn: compare these observers of the nodes: {','.join(OBSERVERS)}, or all."),
    ] = None,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Make the calls and print the measurements; return 1 if a call failed.

    Raises:
        ConfigError: the options do not fit together, or the cluster does not offer the service.
        NotJoined: no node could be reached, or a node did not start.
    """
    client.check()
    if (service is None) != (cmd is None):
        raise ConfigError("cmd", None, f"say which handler of {service}, such as: swimring bench {service} greet")
    if not 0 <= spawn <= _MOST_NODES:
        raise ConfigError("spawn", spawn, f"from 0 to {_MOST_NODES}")
    if app is not None and (not spawn or service is None):
        raise ConfigError("app", app, "goes with --spawn N, and with the service and handler to call")
    observers = _parse_observers(observe, spawn=spawn)
    plan = load.plan(service or echo.name, cmd or "echo", fields, within=client.within)
    benchmark = _Benchmark(plan, fields, client, spawn=spawn, app=app or _ECHO)
    results = anyio.run(benchmark.run, observers, backend="trio")
    _print_results(benchmark, results, as_json=as_json)
    if benchmark.interrupted:
        return _INTERRUPTED
    return 1 if any(result.stats.failed for result in results.values()) else 0


def _payload(size: str | None) -> dict[str, str]:
    if size is None:
        return {}
    name, equals, count = size.rpartition("=")
    with suppress(ConfigError):
        length = parse_value(Kind.SIZE, count, setting="size")
        if 0 <= length < math.inf and (name or not equals):
            return {name or _PAYLOAD: "x" * int(length)}
    raise ConfigError("size", size, "write BYTES or NAME=BYTES, such as 1024 or text=64KiB")


def _parse_observers(observe: str | None, *, spawn: int) -> list[str]:
    if observe is None:
        # The observers that `swimring run` has by default.
        return [OBSERVERS[0]]
    if not spawn:
        raise ConfigError("observe", observe, "goes with --spawn N: running nodes keep their observers")
    names = list(OBSERVERS) if observe.lower() == "all" else observe.lower().split(",")
    for name in names:
        if name not in OBSERVERS:
            raise ConfigError("observe", name, f"use some of: {', '.join(OBSERVERS)}, with commas, or all")
    return list(dict.fromkeys(names))


class _Benchmark:
    """Connects to the cluster, or starts one for each set of observers, and measures them alternately."""

    def __init__(self, plan: Plan, arguments: Sequence[str], client: ClientOptions, *, spawn: int, app: str) -> None:
        self.plan = plan
        self._arguments = arguments
        self.interrupted = False
        self.nodes: list[str] = []
        """Names of the nodes on the ring of the service."""
        self.cluster = ""
        self._client = client
        self._spawn = spawn
        self._app = app
        self._load: Load | None = None

    async def run(self, observers: Sequence[str]) -> dict[str, LoadResult]:
        """Return the result for each set of observers."""
        rounds = _ROUNDS if len(observers) > 1 else 1
        laps = rounds * len(observers)
        results: dict[str, list[LoadResult]] = {name: [] for name in observers}
        async with AsyncExitStack() as stack:
            stack.enter_context(unwrap_single_error())
            tasks = await stack.enter_async_context(anyio.create_task_group())
            tasks.start_soon(self._handle_signals)
            clusters = {name: await stack.enter_async_context(self._open(name)) for name in observers}
            mesh, _ = clusters[observers[0]]
            plan = replace(self.plan, fields=await self._read_fields(mesh), seconds=self.plan.seconds / rounds)
            with _ProgressBar(laps) as bar:
                for lap in range(laps):
                    if self.interrupted:
                        break
                    name = observers[lap % len(observers)]
                    results[name].append(await self._measure(plan, *clusters[name], bar, lap))
            tasks.cancel_scope.cancel()
        return {name: _merge(parts) for name, parts in results.items() if parts}

    async def _read_fields(self, mesh: Mesh) -> dict[str, Any]:
        """Read the arguments again, by the schema of the handler, as ``swimring call`` does."""
        plan = self.plan
        message = {**parse_arguments(self._arguments), "ns": plan.service, "cmd": plan.cmd}
        if plan.keys:
            message["key"] = "key-0"
        schema = None
        if self._arguments:
            with anyio.move_on_after(plan.within):  # without an answer, the calls show what is wrong
                schema = await fetch_schema(mesh, message)
        return {**plan.fields, **parse_arguments(self._arguments, schema)}

    async def _handle_signals(self) -> None:
        """Stop the load at the first signal, and the command at the second."""
        echoes = SignalEchoes()
        with anyio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async for number in signals:
                # One Ctrl-C can arrive twice: from the terminal, and passed on by a parent such as `uv run`.
                if echoes.is_echo(number, now=anyio.current_time()):
                    continue
                # Before the first load has begun, there is no result to wait for.
                if self.interrupted or self._load is None:
                    raise KeyboardInterrupt
                self.interrupted = True
                self._load.stop()

    async def _measure(
        self, plan: Plan, mesh: Mesh, spawned: BenchCluster | None, bar: _ProgressBar, lap: int
    ) -> LoadResult:
        self._load = load = Load(
            plan,
            mesh,
            rng=random.Random(lap),  # noqa: S311 - chooses the keys, the same in each run
            nodes_cpu=spawned.cpu if spawned is not None else lambda: None,
        )
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(bar.follow, load, lap)
            result = await load.run()
            tasks.cancel_scope.cancel()
        return result

    @asynccontextmanager
    async def _open(self, observers: str) -> AsyncIterator[tuple[Mesh, BenchCluster | None]]:
        async with AsyncExitStack() as stack:
            spawned = None
            client = self._client
            if self._spawn:
                starting = start_cluster(self._app, nodes=self._spawn, observers=observers)
                spawned = await stack.enter_async_context(starting)
                client = ClientOptions(cluster=spawned.cluster, join=spawned.addresses)
            mesh = await stack.enter_async_context(open_client(client))
            await self._wait_ready(mesh)
            yield mesh, spawned

    async def _wait_ready(self, mesh: Mesh) -> None:
        service = self.plan.service
        if self._spawn:
            with anyio.move_on_after(_RING_WITHIN) as scope:
                await mesh.wait_ring(service, nodes=self._spawn)
            if scope.cancelled_caught:
                raise NotJoined(f"the {self._spawn} nodes do not offer {service} within {_RING_WITHIN:g} s")
        elif service not in mesh.services:
            offered = ", ".join(mesh.services) or "nothing"
            raise ConfigError("service", service, f"the cluster offers {offered}: name a service and a handler of it")
        self.nodes = sorted(mesh.ring(service).nodes)
        self.cluster = mesh.cluster


def _merge(parts: Sequence[LoadResult]) -> LoadResult:
    """Combine several measurements of one set of observers."""
    stats = CallStats()
    seconds = sum(part.seconds for part in parts)
    for part in parts:
        stats.add(part.stats)
    # `nodes_cpu` is the time for one call, so each part is weighted by its calls.
    spent = [part.nodes_cpu * part.stats.calls for part in parts if part.nodes_cpu is not None]
    return LoadResult(
        stats=stats,
        seconds=seconds,
        retries=sum(part.retries for part in parts),
        cpu_share=sum(part.cpu_share * part.seconds for part in parts) / seconds if seconds else 0.0,
        nodes_cpu=sum(spent) / stats.calls if len(spent) == len(parts) and stats.calls else None,
    )


class _ProgressBar:
    """Progress of all measurements, on stderr if that is a terminal."""

    def __init__(self, laps: int) -> None:
        console = Console(stderr=True)
        columns = (BarColumn(), TextColumn("{task.percentage:3.0f} %"), TextColumn("{task.description}"))
        self._progress = Progress(*columns, console=console, disable=not console.is_terminal, transient=True)
        self._task = self._progress.add_task("starting", total=1.0)
        self._laps = laps

    def __enter__(self) -> _ProgressBar:
        self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    async def follow(self, load: Load, lap: int) -> None:
        """Update the bar while `load` runs."""
        before = 0
        while True:
            stats = load.stats
            p99 = load.stats.latency(0.99)
            made = stats.calls - before
            before = stats.calls
            latency = "" if p99 is None else f", p99 {format_duration(p99)}"
            # `made` is negative once, when the counts begin anew after the warm-up.
            text = f"{max(made, 0) / _REFRESH_EVERY:,.0f} calls/s{latency}, {stats.failed} failed"
            self._progress.update(self._task, completed=(lap + load.progress) / self._laps, description=text)
            await anyio.sleep(_REFRESH_EVERY)


# --------------------------------------------------------------------------------------------------------- results


def _print_results(benchmark: _Benchmark, results: dict[str, LoadResult], *, as_json: bool) -> None:
    plan = benchmark.plan
    if as_json:
        about: dict[str, Any] = {
            "cluster": benchmark.cluster, "service": plan.service, "cmd": plan.cmd, "nodes": benchmark.nodes,
            "concurrency": plan.concurrency, "rate_asked": plan.rate, "keys": plan.keys,
            "distribution": plan.distribution, "interrupted": benchmark.interrupted,
        }  # fmt: skip
        documents = {name: _document(result) for name, result in results.items()}
        (first, *_) = documents.values()
        several = len(documents) > 1
        print_json({**about, **({"watched": documents} if several else first)})
        return
    pace = f"{plan.concurrency} at once" if plan.rate is None else f"{plan.rate:g} calls/s due"
    title = f"{plan.service} {plan.cmd} on {len(benchmark.nodes)} nodes of {benchmark.cluster}, {pace}"
    if len(results) > 1:
        columns = ("watched by", "calls", "calls/s", "p50", "p99", "failed", "CPU")
        print_table(columns, list(_comparison_rows(results)), title=title)
        return
    for result in results.values():
        print_table(("", "measured"), list(_rows(result)), title=title)
        if result.cpu_share > _BUSY:
            print_text("This process was busy all the time: it limits the rate. Run several, on other machines.")


def _document(result: LoadResult) -> dict[str, Any]:
    return {
        "seconds": result.seconds,
        "calls": result.stats.calls,
        "rate": result.rate,
        "failed": result.stats.failed,
        "errors": dict(result.stats.errors),
        "retries": result.retries,
        "latency": result.stats.latencies(),
        "load_cpu": result.cpu_share,
        "nodes_cpu": result.nodes_cpu,
    }


def _rows(result: LoadResult) -> Iterator[tuple[str, str]]:
    yield "rate", f"{result.rate:,.0f} calls/s"
    yield "calls", f"{result.stats.calls:,} in {result.seconds:.1f} s"
    for name, seconds in result.stats.latencies().items():
        yield name, format_duration(seconds)
    yield "failed", f"{result.stats.failed:,}"
    for kind, count in result.stats.errors.most_common():
        yield f"  {kind}", f"{count:,}"
    yield "retries", f"{result.retries:,}"
    yield "CPU here", f"{result.cpu_share:.0%} of a processor"
    if result.nodes_cpu is not None:
        yield "CPU of the nodes", f"{result.nodes_cpu * 1e6:,.0f} us a call"


def _comparison_rows(results: dict[str, LoadResult]) -> Iterator[tuple[str, ...]]:
    baseline = results.get("nobody") or next(iter(results.values()))
    for name, result in results.items():
        cpu = "-"
        if result.nodes_cpu is not None:
            ratio = f", {result.nodes_cpu / baseline.nodes_cpu:.2f} x" if baseline.nodes_cpu else ""
            cpu = f"{result.nodes_cpu * 1e6:,.0f} us a call{ratio}"
        p50, p99 = (format_duration(result.stats.latency(share)) for share in (0.5, 0.99))
        yield name, f"{result.stats.calls:,}", f"{result.rate:,.0f}", p50, p99, f"{result.stats.failed:,}", cpu
