"""Goodput under overload, and failed calls beside a sick node, on real processes: ``nox -s bench -- overload``.

It takes four minutes, and needs two idle cores. Each measurement has a new server and a new caller on loopback,
and every system has its default settings. Goodput is the answers within 1 s, in % of what the handlers alone allow.
A run without options draws the plot of the manual. Whether a target is met is printed, and never fails the run.

Calls begin at random moments, without waiting for earlier answers. ``--case "new keys"`` opens a key for each call, and
``"callers cancel"`` has callers that state no deadline. ``--system "last release"`` measures that release.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from benchmarks.rpc.installation import ROOT, last_release_in, pip_install, versions

from .sides import CAPACITY, FAULTS, ONLY_SWIMRING

SYSTEMS = ("swimring", "grpc", "uvicorn")
RELEASED = "last release"
LABELS = {"grpc": "grpcio, asyncio server"}
PLOTTED = ("computes", "pool", "hot key")
USUAL = (*PLOTTED, "streams", "searches")
LOADS = (1, 3, 10)
TARGET, MOST_FAILED = 85, 1
PLOT = ROOT / "docs" / "images" / "overload.svg"


@contextmanager
def started(*arguments, source):
    """Run a side during the block, with the swimring in the folder ``source``."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    command = [sys.executable, str(Path(__file__).with_name("sides.py")), *map(str, arguments)]
    environment["PYTHONPATH"] = str(source)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, env=environment, cwd=folder, **pipes) as side,
    ):
        try:
            yield side
        finally:
            side.kill()


def result_of(caller, port):
    printed, _ = caller.communicate(port, timeout=60)
    return json.loads(printed)


def goodput(system, case, load, source):
    start = partial(started, source=source)
    with start("serve", system, case) as server, start("offer", system, case, load) as caller:
        return result_of(caller, server.stdout.readline())


def failed_calls(source):
    start = partial(started, source=source)
    with ExitStack() as stack:
        port = stack.enter_context(start("serve", "ward", "sick", 1)).stdout.readline()
        for name in ("well", "sound"):
            stack.enter_context(start("serve", "ward", name, int(port)))
        return result_of(stack.enter_context(start("offer", "ward")), port)


def draw(found, path):
    import matplotlib as mpl
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 2.7), layout="constrained")
    panels = figure.subplots(1, len(found), sharey=True, squeeze=False)[0]
    styles = dict(zip((*SYSTEMS, RELEASED), ("o-", "^-.", "x:", "s--"), strict=True))
    for panel, (case, systems) in zip(panels, found.items(), strict=True):
        for system, values in systems.items():
            color, places = f"C{list(styles).index(system)}", [f"{load}x" for load in LOADS]
            panel.plot(places, values, styles[system], color=color, label=LABELS.get(system, system), clip_on=False)
        panel.set(title=case, ylim=(0, 100))
        panel.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("answers in time,\n% of capacity")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "overload"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None} if path.suffix == ".svg" else None)
    print(f"\nthe plot is in {path}")


def main(folder):
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overload", description=__doc__)
    parser.add_argument("--case", action="append", choices=[*CAPACITY, "sick node"], help=f"default: {USUAL}")
    parser.add_argument("--system", action="append", choices=[*SYSTEMS, RELEASED], help="only this; may be repeated")
    parser.add_argument("--plot", type=Path, help="where to draw; without other options, into the manual")
    asked = parser.parse_args()
    cases, systems = asked.case or USUAL, asked.system or SYSTEMS
    found = {case: {} for case in cases if case in CAPACITY}
    sources = {"swimring": ROOT} | ({RELEASED: last_release_in(folder)} if RELEASED in systems else {})
    if asked.plot or set(systems) - sources.keys():
        if reason := pip_install(grpc="grpcio", uvicorn="uvicorn", matplotlib="matplotlib"):
            sys.exit(f"the peers cannot be installed: {reason}")
        print(f"{versions('grpcio', 'uvicorn')}\n")
    print(f"| goodput, % | system | {' | '.join(f'{load}x' for load in LOADS)} |\n|---|---|---:|---:|---:|")
    for case, measured in found.items():
        for system in (one for one in systems if case not in ONLY_SWIMRING or one in sources):
            values = measured[system] = [goodput(system, case, load, sources.get(system, ROOT)) for load in LOADS]
            missed = f" below {TARGET} %" if system == "swimring" and min(values) < TARGET else ""
            print(f"| {case} | {system} | {' | '.join(f'{one:.0f}' for one in values)} |{missed}", flush=True)
    if "sick node" in cases:
        print(f"\n| failed calls, %, if one of three nodes | {' | '.join(FAULTS)} |\n|---|---:|---:|---:|")
        for system, source in sources.items():
            values = failed_calls(source)
            missed = f" above {MOST_FAILED} %" if max(values) >= MOST_FAILED else ""
            print(f"| {system} | {' | '.join(f'{one:.1f}' for one in values)} |{missed}", flush=True)
    if found and (asked.plot or not (asked.case or asked.system)):
        draw({case: found[case] for case in found if asked.case or case in PLOTTED}, asked.plot or PLOT)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(temporary)
