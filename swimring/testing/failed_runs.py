"""What the plugin does after a simulated test has failed: it saves a picture, and lets a process reduce the failure.

The process runs the test again and again with fresh fixtures, as one of a sweep does. It writes each smaller failure to
a folder, so that the best one so far is there when its time is over.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import subprocess
import tempfile
import traceback
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from .fault_plans import Scenario
from .picture import draw
from .reduction import describe, reduce
from .seed_sweep import start_worker
from .sim_cluster import InvariantBroken

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest

    from .sim_cluster import SimCluster

_GRACE: Final = 10.0
"""Seconds that the process gets after its budget, to end its run and its fixtures."""
_LONGEST_ERROR: Final = 2_000
_LIBRARIES: Final = (
    f"{Path(__file__).parents[1]}{os.sep}",
    f"{Path(trio.__file__).parent}{os.sep}",
    contextlib.__file__,
)
"""Code through which one error can travel on several ways."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """A simulation that has ended."""

    cluster: SimCluster
    ended: float
    """The virtual second at which the test ended."""
    error: BaseException | None

    @property
    def scenario(self) -> Scenario:
        """The plans of `random_faults` and the calls of loads that the run has begun."""
        return Scenario(tuple(self.cluster.plans), tuple(tuple(load.numbers) for load in self.cluster.loads))

    @property
    def signature(self) -> str:
        """A text that is equal for the same kinds of errors at the same lines or rules; empty if the run passed."""
        return "\n".join(sorted({_signature(error) for error in _leaves(self.error)}))

    @property
    def message(self) -> str:
        """The errors in words."""
        texts = (traceback.format_exception_only(error)[0] for error in _leaves(self.error))
        return "".join(texts).strip()[:_LONGEST_ERROR]

    def picture(self, title: str) -> str:
        """Return the run as a page of HTML."""
        return draw(self.cluster, title=f"{title}, seed {self.cluster.seed}", error=self.message, ended=self.ended)


def _leaves(error: BaseException | None) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [] if error is None else [error]


def _signature(error: BaseException) -> str:
    if isinstance(error, InvariantBroken):
        return f"rule {error.name}"
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    own = [place for place in places if not place[0].startswith(_LIBRARIES)]
    return f"{type(error).__qualname__} {own} {places[-1:]}"


# ------------------------------------------------------------------------------------------ the process of the user


def follow_up(item: pytest.Item, *, seed: int, picture: str, signature: str) -> str:
    """Save the picture of a run, reduce its failure if there is a ``signature``, and return the report of both."""
    lines = [_save(item, picture, seed=seed, suffix="")]
    budget = item.config.getoption("swimring_shrink_for")
    if not signature or budget <= 0 or item.config.getoption("swimring_no_shrink") or item.get_closest_marker("xfail"):
        return lines[0]
    with tempfile.TemporaryDirectory(prefix="swimring-reduce-") as name:
        place = Path(name)
        (place / "signature").write_text(json.dumps(signature))
        options = [f"--swimring-reduce={place}", f"--swimring-seed={seed}", "--swimring-seeds=1"]
        with start_worker(item, options, place / "worker") as worker:
            output = ""
            try:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    worker.communicate(timeout=budget)
                (place / "stop").touch()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    output = worker.communicate(timeout=_GRACE)[0]
            finally:
                worker.kill()
        if not (place / "result").exists():
            return "\n".join([*lines, f"not reduced: no result within {budget:g} s (--swimring-shrink-for)", output])
        result = _Result(**json.loads((place / "result").read_text()))
    lines += ["", *result.lines]
    if result.picture:
        lines.append(_save(item, result.picture, seed=seed, suffix="-reduced"))
    if not result.is_final:
        lines.append(f"the reduction stopped after {budget:g} s; --swimring-shrink-for gives it more")
    return "\n".join(lines)


def _save(item: pytest.Item, picture: str, *, seed: int, suffix: str) -> str:
    """Write a picture to the file that the user has named, else to pytest's cache; return a line for the report."""
    config = item.config
    digest = hashlib.blake2b(item.nodeid.encode(errors="replace"), digest_size=4).hexdigest()
    name = f"{re.sub(r'[^A-Za-z0-9_]+', '-', item.name)[:80]}-{digest}-seed{seed}"
    try:
        if given := config.getoption("swimring_picture"):
            path = config.invocation_params.dir / Path(given).expanduser()
            path = path.with_stem(path.stem + (f"-{name}" if len(item.session.items) > 1 else "") + suffix)
            path.parent.mkdir(parents=True, exist_ok=True)
        elif hasattr(config, "cache"):
            path = config.cache.mkdir("swimring") / f"{name}{suffix}.html"
        else:
            path = vars(config)["_tmp_path_factory"].getbasetemp() / f"{name}{suffix}.html"
        path.write_text(picture, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        return f"the picture could not be written: {error}"
    return f"picture{' of the reduced run' if suffix else ''}: {path}"


# ------------------------------------------------------------------------------------------- the process that reduces


@dataclass(frozen=True, slots=True, kw_only=True)
class _Result:
    lines: list[str]
    picture: str = ""
    is_final: bool = True


class _OutOfTime(Exception):
    """The budget of the reduction is used up."""


def reduce_here(item: pytest.Item, place: Path, run: Callable[[Scenario | None, bool], Run | None]) -> None:
    """Reduce the failure that `follow_up` has described in ``place``.

    ``run(scenario, watched)`` runs the test once; see `SimCluster.scenario` and `SimCluster.watched`.
    """
    signature = json.loads((place / "signature").read_text())

    def write(result: _Result) -> None:
        (place / "next").write_text(json.dumps(asdict(result)))
        (place / "next").replace(place / "result")

    def failing(scenario: Scenario | None, *, watched: bool = False) -> Run | None:
        done = run(scenario, watched)
        return done if done is not None and done.signature == signature else None

    def attempt(scenario: Scenario) -> Scenario | None:
        if (place / "stop").exists():
            raise _OutOfTime
        done = failing(scenario)
        return None if done is None else done.scenario

    first = failing(None)
    if first is None:
        write(_Result(lines=["not reduced: the test does not fail in the same way when it runs alone in a process"]))
        return
    best = original = first.scenario
    is_final = False
    with contextlib.suppress(_OutOfTime):
        write(_Result(lines=describe(best, original), is_final=False))
        for best in reduce(original, attempt):
            write(_Result(lines=describe(best, original), is_final=False))
        is_final = True
    lines, picture = describe(best, original), ""
    if last := failing(best, watched=True) or failing(best):  # an observer takes calls along other code
        lines += [f"with these lines, --swimring-seed {last.cluster.seed} gives:"]
        lines += [f"    {line}" for line in last.message.splitlines()]
        picture = last.picture(f"{item.nodeid}, reduced")
    write(_Result(lines=lines, picture=picture, is_final=is_final))
