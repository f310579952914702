"""A node of release 0.4 serves counts during a roll, and the keys that it has left out of their indexes come back."""

import signal
from runpy import run_path

import pytest
import trio

from swimring import Service, open_node
from swimring.client import connect
from tests.compatibility.conftest import extract
from tests.support.databases.fail_over import open_nodes
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.release

PROGRAM = """
from dataclasses import dataclass
from swimring import Request, Service

@dataclass
class Offer:
    city: str = ""
    price: float = 0.0

app = Service("offers")
offers = app.own_keys(Offer, durable=True, find_by=["city", "price"])

@app.on("put", once=True)
async def put(request: Request, price: float) -> None:
    offers.of(request).state = Offer("Oslo", price)
"""


async def test_a_roll_from_0_4_counts_all_the_time_and_mends_the_indexes(tmp_path):
    release, where = extract("90218719", tmp_path / "release", "swimring"), str(tmp_path / "offers.sqlite")
    (release / "offers.py").write_text(PROGRAM)
    program, oslo = run_path(str(release / "offers.py")), {"city": "Oslo"}
    offers = program["offers"]
    run = "run", "offers:app", "--name", "a", "--listen", "127.0.0.1:0", "--admin", "off", "--storage", where
    async with started(*run, cwd=release, environ={**environment(), "PYTHONPATH": str(release)}) as old:
        address = await old.wait_address()
        async with connect(address) as mesh:
            for key, price in ("cheap", 1.0), ("priceless", float("inf")):
                await mesh.call(program["put"], key, price)
            assert await mesh.count(offers, oslo) == 1
        async with open_nodes(1, Service("gateway"), join=[address], cluster="offers", name="gateway") as (gateway,):
            await gateway.wait_ring("offers", nodes=1)
            assert await gateway.count(offers, oslo) == 1
        async with open_node(program["app"], storage=where, join=[address], listen="127.0.0.1:0") as node:
            await node.wait_ring("offers", nodes=2)
            assert await node.count(offers, oslo) == 1
            old.signal(signal.SIGTERM)
            assert await old.wait_ended() == 0, old.said
            with trio.fail_after(HANGS):
                while await node.count(offers, oslo) == 1:  # noqa: ASYNC110 - no search waits for this pass
                    await trio.sleep(0.1)
            assert [*(await node.find(offers, order="price")).states] == ["cheap"]
