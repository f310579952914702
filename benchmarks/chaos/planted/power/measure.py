"""Measure the processor time in which an exploration, and a sweep, find each bug."""

# ruff: noqa: T201 - a program that prints
import os
import re
import resource
import signal
import subprocess
from pathlib import Path

from tests.support.suite.pytest_process import ENVIRONMENT, PYTEST, ROOT

LIMIT = 20
"""Seconds of processor time for each search, with the start of Python and pytest."""
MOST_MISSED = 2
SEARCHES = {"exploration": ("test_plain", "--swimring-explore-strict"), "sweep": ("test_chaos", "--swimring-no-shrink")}


def search(name, kind, *, mended):
    """Return the seconds after which the check of a program has failed; None if it has not."""
    test, option = SEARCHES[kind]
    if mended:  # a warning is no false alarm
        option = option.removesuffix("-strict")
    before = os.times()
    done = subprocess.run(
        [*PYTEST, f"{Path(__file__).with_name('test_program.py')}::{test}", option, "-xq", "--tb=short"],
        cwd=ROOT,
        env={**ENVIRONMENT, "BUG": name, "MENDED": "1" if mended else "", "PYTHONHASHSEED": "0"},
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_CPU, (LIMIT, LIMIT)),
        capture_output=True,
        text=True,
        check=False,
    )
    after = os.times()
    if done.returncode in (0, 5, -signal.SIGKILL):  # passed, without a verdict, or at the limit
        return None
    if not re.search(r"in check\n +assert .*\n(?: +\^+\n)?E +AssertionError", done.stdout):
        raise RuntimeError(f"the {kind} of {name} has failed, but not in its check:\n{done.stdout}{done.stderr}")
    return after.children_user + after.children_system - before.children_user - before.children_system


def measure(names, *, with_twins):
    """Print a row for each bug; return what is wrong."""
    print(f"{'bug':26}", *(f"{kind:>12}" for kind in SEARCHES))
    missed = []
    for name in names:
        times = [search(name, kind, mended=False) for kind in SEARCHES]
        print(f"{name:26}", *("missed".rjust(12) if one is None else f"{one:10.1f} s" for one in times), flush=True)
        if not any(times):
            missed.append(name)
    print(f"{len(names) - len(missed)} of {len(names)} bugs were found", flush=True)
    wrong = [f"more than {MOST_MISSED} bugs are missed: {', '.join(missed)}"] if len(missed) > MOST_MISSED else []
    for name in names if with_twins else ():
        alarms = [kind for kind in SEARCHES if search(name, kind, mended=True)]
        print(f"{name:26} mended: {'FAILS' if alarms else 'no false alarm'}", flush=True)
        wrong += [f"{name}: the {kind} fails the mended program" for kind in alarms]
    return wrong
