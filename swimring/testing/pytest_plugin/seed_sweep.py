"""Run one test under many seeds, in a process for each processor, and report the lowest seed that fails.

The result does not depend on the speed of the processes: when one seed has failed, the others continue with the seeds
below it.

The *seed* determines all random choices of a simulation, and the *trace* is its record of events. In the user's pytest
process, `sweep` divides the seeds into a `Share` for each process, and starts pytest again for each. There the plugin
calls `sweep_share`, which writes its results to a JSON file. `sweep` then merges those files.
"""

import hashlib
import json
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import pytest

from swimring.errors import ConfigError
from swimring.testing.world.runtime.sweep_summary import SweepSummary, collected_in
lazy from swimring.testing.world.runtime.gaps import merge_gaps

from .cluster_tests import run_again
from .gap_summary import GAPS
from .pytest_workers import free_processors, read_report, start_worker
from .run_summary import DATA_WARNINGS, HIDDEN_ERRORS


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """The seeds of one process of a sweep.

    Attributes:
        first: its first seed.
        step: the difference between two of its seeds.
        end: the end of the range of seeds, exclusive.
        place: the folder for the results of all processes, which also names the seeds that have failed.
    """

    first: int
    step: int
    end: int
    folder: Path

    @classmethod
    def read(cls, text: str) -> Self:
        """Parse the result of `__str__`."""
        first, step, end, folder = text.split(",", 3)
        return cls(first=int(first), step=int(step), end=int(end), folder=Path(folder))

    def __str__(self) -> str:
        return f"{self.first},{self.step},{self.end},{self.folder}"

    @property
    def result(self) -> Path:
        """The file for the result of this process."""
        return self.folder / f"{self.first}.json"

    @property
    def lowest_failure(self) -> int:
        """The lowest seed that has failed in any process so far, else `end`."""
        return min((int(path.suffix[1:]) for path in self.folder.glob("failed.*")), default=self.end)


# ------------------------------------------------------------------------------------------ the process of the user


@dataclass(frozen=True, slots=True, kw_only=True)
class Swept:
    """The result of a sweep.

    Attributes:
        reports: those of the lowest seed that failed, or of one that passed.
        seeds: how many seeds were run, up to the lowest that failed.
        digest: a hash of the traces in the order of the seeds. Equal digests mean equal simulations.
        findings: the arguments of the plugin's `follow_up`, which examines that run further; empty if it needs none.
        summary: the faults, and the situations marked with `sometimes`, that have occurred under these seeds.
    """

    reports: list[pytest.TestReport]
    seeds: int
    digest: str
    findings: dict[str, Any]
    summary: SweepSummary


def sweep(item: pytest.Item, seeds: range, *, processes: int | None) -> Swept:
    """Run ``item`` under all ``seeds``, or until one fails.

    Args:
        item: the test.
        seeds: the seeds.
        processes: how many processes to use; None for one for each processor, which workers of xdist share.
    """
    count = min(len(seeds), processes or free_processors())
    if count < 1:
        raise ConfigError("--swimring-seeds", len(seeds), "at least one seed, and one process")
    with tempfile.TemporaryDirectory(prefix="swimring-sweep-") as folder:
        shares = [Share(first=seed, step=count, end=seeds.stop, folder=Path(folder)) for seed in seeds[:count]]
        with ThreadPoolExecutor(count) as pool:
            running = [pool.submit(_run_process, item, share) for share in shares]
            outputs = [each.result() for each in as_completed(running)]
        results = [json.loads(share.result.read_text()) for share in shares if share.result.exists()]
    if len(results) < count:
        raise pytest.UsageError("a process of the sweep ended without a result:\n" + "\n".join(outputs))
    failed = [result for result in results if result["failed"] is not None]
    chosen = min(failed, key=lambda result: result["failed"]) if failed else results[0]
    last = chosen["failed"] if failed else seeds.stop  # how far the processes got beyond it depends on their speed
    traces = sorted((seed, digest) for result in results for seed, digest in result["traces"] if seed <= last)
    summary = SweepSummary()
    for seed, counts in (each for result in results for each in result["reached"]):
        if seed <= last:
            summary.add(SweepSummary(**counts))
    reports = [report for result in results for report in result["reports"]]
    for attribute in HIDDEN_ERRORS, DATA_WARNINGS:
        lines = sorted(line for report in reports for line in report.get(attribute, {}).items())
        for report in chosen["reports"]:
            report[attribute] = dict(lines)
    gaps = merge_gaps(report.get(GAPS, {}) for report in reports)
    for report in chosen["reports"]:
        report[GAPS] = gaps
    return Swept(
        reports=[read_report(item.config, report, nodeid=item.nodeid) for report in chosen["reports"]],
        seeds=len(traces),
        digest=hashlib.blake2b(json.dumps(traces).encode(), digest_size=16).hexdigest(),
        findings=chosen["findings"],
        summary=summary,
    )


def _run_process(item: pytest.Item, share: Share) -> str:
    with start_worker(item, ["--swimring-share", str(share)], share.folder / f"of.{share.first}") as worker:
        return worker.communicate()[0]


# -------------------------------------------------------------------------------------------- a process of the sweep


def sweep_share(
    item: pytest.Item,
    share: Share,
    *,
    prepare: Callable[[int], None],
    trace: Callable[[], str],
    findings: Callable[[], dict[str, Any]],
    nextitem: pytest.Item | None,
) -> Sequence[pytest.TestReport]:
    """Run ``item`` under the seeds of ``share`` until one fails; write the result to its file, and return the reports.

    ``prepare`` is called with each seed before its run, and ``trace`` returns the digest of the run after it.
    ``findings`` returns JSON data about the last run.
    """
    reports = list[pytest.TestReport]()
    traces = list[tuple[int, str]]()
    failed = None
    reached = list[tuple[int, dict[str, Any]]]()
    for seed in range(share.first, share.end, share.step):
        if seed > share.lowest_failure:
            break
        prepare(seed)
        with collected_in(summary := SweepSummary()):
            reports = run_again(item, nextitem)
        reached.append((seed, summary.to_json()))
        traces.append((seed, trace()))
        if any(report.failed for report in reports):
            failed = seed
            (share.folder / f"failed.{seed}").touch()
            break
    hook = item.config.hook
    written = [hook.pytest_report_to_serializable(config=item.config, report=report) for report in reports]
    share.result.write_text(
        json.dumps({"failed": failed, "reports": written, "traces": traces, "reached": reached, "findings": findings()})
    )
    return reports
