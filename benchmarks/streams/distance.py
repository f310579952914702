"""Calls and one stream over a distance, in virtual time: `nox -s bench -- streams.distance`.

The simulated link has no limit of its own, so the rates are those that the windows allow.
"""

# ruff: noqa: T201 - a program that prints
import trio

from swimring.mux import Limits
from swimring.testing import Latency, open_sim_cluster, run_simulation

from .with_swimring import echo, pieces, server, upload

MIB = 1 << 20
WIDE = Limits(stream_window=4 * MIB, connection_window=64 * MIB)


async def measure(round_trip, limits):
    """Return the seconds of a first call, a later one and 64 at once, and the MiB/s of an upload."""

    async def seconds_of(count, endpoint, *arguments):
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(caller.node.call, endpoint, "k", *arguments)
        return trio.current_time() - began

    async with open_sim_cluster(latency=Latency(low=round_trip / 2, high=round_trip / 2)) as cluster:
        cluster.network.stream_buffer = 16 * MIB
        await cluster.start(1, server, profile="wan", limits=limits)
        [caller] = await cluster.start(1, profile="wan", limits=limits)
        await cluster.settled()
        calls = [await seconds_of(count, echo, b"small") for count in (1, 1, 64)]
        return calls, 32 / await seconds_of(1, upload.with_streams(file=pieces(MIB, 32)))


def main():
    print("| round trip, ms | first call, ms | later call | 64 at once | one stream, MiB/s | windows of 4 and 64 MiB |")
    print("|---:|---:|---:|---:|---:|---:|")
    for round_trip in (0.002, 0.02, 0.08):
        calls, rate = run_simulation(measure, round_trip, Limits(), seed=1)
        _, wide_rate = run_simulation(measure, round_trip, WIDE, seed=1)
        cells = [seconds * 1000 for seconds in (round_trip, *calls)] + [rate, wide_rate]
        print("|", " | ".join(f"{cell:,.0f}" for cell in cells), "|")


if __name__ == "__main__":
    main()
