"""Run the program at the top of the pages of docs/recipes, as someone who copies it."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import swimring
from swimring.testing import SimulatedDatabase, open_simulated_network, run_simulation
from tests.support.simulation.simulated_nodes import node_at

pytestmark = pytest.mark.slow

PAGES = Path(__file__).parents[2] / "docs" / "recipes"
PRINTED = {
    "cache": "<h1>/home</h1>",
    "key-value": "Profile(name='Ada', money=0)\nProfile(name='Ada L.', money=0)\nNone\n",
    "locks": "fence ",
    "presence": "{'ada': Person(name='Ada', typing=True)}\n",
    "registry": "10.0.0.5:5432 {'role': 'primary'}",
    "schedule": "JobStatus(next=",
    "sets": "",
    "topics": "sport/tennis game\n",
    "workflows": "paid\ndeclined; ada has 70\n",
}
"""By page, how the output of its program begins."""


def open_simulated_node(network: Any, *services: Any, **settings: Any) -> Any:
    if "storage" in settings:
        settings["storage"] = SimulatedDatabase(0).connect("a")
    return node_at(network, "a", *services, **settings)


def run_program(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with open_simulated_network() as network:
            monkeypatch.setattr(swimring, "open_node", partial(open_simulated_node, network))
            exec(compile(source, "program", "exec", dont_inherit=True), names)
            with trio.move_on_after(200):  # a program with jobs goes on until it is stopped
                await names["main"]()

    assert source.endswith('if __name__ == "__main__":\n    trio.run(main)\n')
    names: dict[str, Any] = {"__name__": "program"}
    run_simulation(main, seed=1)


@pytest.mark.parametrize("page", PRINTED)
def test_the_first_program_on_a_page_runs(
    page: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    program = re.search(r"```python\n(.*?)```", (PAGES / f"{page}.md").read_text(), re.DOTALL)
    assert program
    run_program(program[1], monkeypatch)
    assert capsys.readouterr().out.startswith(PRINTED[page])
