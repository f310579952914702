"""What a start costs, as a multiple of ``import trio``, today and in the last release: ``nox -s bench -- start_costs``.

A cost is the processor time of a whole process; a node is stopped as soon as it serves. Each round measures all
programs with both versions, so a busy machine changes the ratios little. The first round only writes the bytecode, and
the figure is the median of the others. A ratio that has grown by a fifth is reported.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.compatibility.conftest import PREVIOUS, ROOT, extract

GROWTH = 1.2
SERVICE = """
from swimring import Request, Service

app = Service("starts")

@app.on("greet")
async def greet(request: Request) -> str:
    return "hello"

async def test_greet(cluster):
    nodes = await cluster.start(3, app)
    assert await nodes[0].node.call(greet, "ada") == "hello"

def test_without_a_cluster():
    assert app.name == "starts"
"""
NODE = "-m", "swimring", "run", "starts:app", "--json"
PYTEST = "-m", "pytest", "-q", "-p", "swimring.testing.plugin"
PROGRAMS = {
    "import swimring": ("-c", "import swimring"),
    "import a service": ("-c", "import starts"),
    "import the client": ("-c", "import swimring.client"),
    "swimring --help": ("-m", "swimring", "--help"),
    "a node": NODE,
    "a node with --http": (*NODE, "--http", "8400"),
    "a plain test": (*PYTEST, "starts.py::test_without_a_cluster"),
    "a simulated test": (*PYTEST, "starts.py::test_greet"),
}


def seconds_of_children() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def measure(arguments: tuple[str, ...], source: Path, folder: Path) -> float:
    environment = os.environ | {"PYTHONPATH": str(source), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    before = seconds_of_children()
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environment, **output) as process:
        if "--json" in arguments and any(json.loads(line)["event"] == "serves" for line in process.stdout):
            process.terminate()
        printed = process.communicate()
    if process.returncode:
        sys.exit(f"{' '.join(arguments)} has failed:\n{''.join(printed)}")
    return seconds_of_children() - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = parser.parse_args().rounds
    seconds = defaultdict(list)
    with tempfile.TemporaryDirectory() as place:
        folder = Path(place)
        (folder / "starts.py").write_text(SERVICE)
        release = extract(PREVIOUS, folder / "release", "swimring")
        for _ in range(1 + rounds):
            for name, arguments in PROGRAMS.items():
                seconds["trio"].append(measure(("-c", "import trio"), ROOT, folder))
                for source in (release, ROOT):
                    seconds[name, source].append(measure(arguments, source, folder))
    unit = statistics.median(seconds["trio"])
    print(f"{'times `import trio`':24}{'release':>8}{'today':>8}")
    for name in PROGRAMS:
        before, today = (statistics.median(seconds[name, source][1:]) / unit for source in (release, ROOT))
        remark = "  has grown by a fifth or more" if today >= GROWTH * before else ""
        print(f"{name:24}{before:8.2f}{today:8.2f}{remark}")


if __name__ == "__main__":
    main()
