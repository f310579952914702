"""Three teams, three packages: start a node of each, and make an order. Run it as ``python examples/mesh``.

Each folder is the package of one team, and its folder ``api`` is the package with its contract. A node can import its
own package and the contracts, and no other team's code. This program, a client, imports only the contracts.
Each process has a certificate of its own, and ``access.toml`` says what its identity may call.
"""

import argparse
import os
import secrets
import signal
import sys
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from swimring import Caller, NotJoined, TlsSettings, issue_certificate
from swimring.client import connect

HERE = Path(__file__).resolve().parent
TEAMS = ("inventory", "orders", "search")
CONTRACTS = [str(HERE / team / "api") for team in TEAMS]
sys.path[:0] = CONTRACTS  # in place of `pip install inventory/api orders/api search/api`

import inventory_api  # noqa: E402
import orders_api  # noqa: E402
import search_api  # noqa: E402


async def make_an_order(mesh: Caller) -> None:
    print("inventory:", await mesh.call(inventory_api.add, "green tea", 5))
    print("search:", hits := await mesh.call(search_api.find, None, "tea"))
    print("orders:", await mesh.call(orders_api.place, "customer-1", hits[0].product, 2))
    try:
        await mesh.call(orders_api.place, "customer-1", hits[0].product, 4)
    except orders_api.Refused as error:
        print("orders: refused,", error, flush=True)


async def go_around_orders(mesh: Caller) -> None:
    try:
        await mesh.call(inventory_api.reserve, "green tea", 1)
    except PermissionError as error:
        print("access:", error, flush=True)


def options_for(tls: TlsSettings) -> list[str]:
    return [f"--tls-cert={tls.cert}", f"--tls-key={tls.key}", f"--tls-ca={tls.ca}", f"--tls-access={tls.access}"]


async def stop(node: trio.Process) -> None:
    node.send_signal(signal.SIGTERM)


async def run_node(team: str, *options: str) -> None:
    command = [sys.executable, "-m", "swimring", "run", f"{team}:app", "--cluster", "mesh", "--name", team]
    path = os.pathsep.join([*CONTRACTS, *filter(None, [os.environ.get("PYTHONPATH")])])
    await trio.run_process(
        [*command, "--log-level", "error", *options],
        cwd=HERE / team,
        env={**os.environ, "PYTHONPATH": path},
        start_new_session=True,
        deliver_cancel=stop,
    )


async def use_nodes(address: str, tls: TlsSettings, *, stay: bool) -> None:
    while True:
        with suppress(NotJoined):  # the first node is still starting
            async with connect(address, cluster="mesh", tls=tls) as mesh:  # a client needs no secret
                for team in TEAMS:
                    await mesh.wait_ring(team, nodes=1)
                with mesh.trace():  # with --tracing, the nodes export their parts of this one trace
                    await make_an_order(mesh.within(10))
                await go_around_orders(mesh.within(10))
                break
        await trio.sleep(0.1)
    if stay:
        print(f"The nodes run until Ctrl-C. Try: swimring members --join {address}", *options_for(tls), flush=True)
        await trio.sleep_forever()


async def main(address: str, folder: Path, options: list[str], *, stay: bool) -> None:
    certify = partial(issue_certificate, access=HERE / "access.toml", folder=folder)  # as `swimring certificate` does
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:

            async def stop_at_signal() -> None:
                await anext(signals)
                nursery.cancel_scope.cancel()

            nursery.start_soon(stop_at_signal)
            for team in TEAMS:
                listen = address if team == TEAMS[0] else "127.0.0.1:0"
                given = [f"--secret-file={folder / 'ring.secret'}", *options_for(certify(team)), *options]
                nursery.start_soon(run_node, team, "--listen", listen, "--join", address, *given)
            await use_nodes(address, certify("storefront"), stay=stay)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, epilog="Further options go to `swimring run`.")
    parser.add_argument("--port", type=int, default=7990, help="the port of the first node")
    parser.add_argument("--stay", action="store_true", help="keep the nodes running after the order")
    known, further = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as temporary:
        secret = Path(temporary, "ring.secret")
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32))
        trio.run(partial(main, f"127.0.0.1:{known.port}", Path(temporary), further, stay=known.stay))
