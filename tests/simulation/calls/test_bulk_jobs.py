"""The law of bulk jobs: work that waits never holds all that running work needs.

A job that starts far more operations than the limits hold finishes, or fails soon with the name of the limit. Three
kinds of job, which the reference and the specification of calls list, may stall instead. They have to log their limit.
"""

import logging

import pytest

from swimring.testing import run_simulation
from tests.support.calls.bulk_jobs import LIMIT_NAMES, Job, JobRun
from tests.support.suite.tiers import marked

KINDS = "call", "cast", "upload", "items", "reply", "channel"
STREAMS = KINDS[2:]
WAITS = "at_once", "one key", "nowhere"
SLOW_LINK = {"waits": "nowhere", "size": 60_000, "has_slow_link": True}


def cases(chosen, crossed):
    """Return the jobs that CI runs, and all others for the release check."""
    return [*chosen, *marked(pytest.mark.release, [job for job in crossed if job not in chosen])]


FINISHING = cases(
    [
        Job("places", "call@a call@a"),
        Job("places", "cast@a call@a call@a", start="in a handler"),
        Job("places", "cast@a upload@a"),
        Job("places", "items@b", **SLOW_LINK, leaves_early=True),
        Job("credit", "upload@b"),
        Job("credit", "items@b", waits="nowhere", start="in turn", size=8_000),
        Job("credit", "upload@b", start="in order", size=6_000, count=200),
        Job("messages", "call@a call@a"),
    ],
    [
        *(Job("places", f"{kind}@b", waits) for kind in KINDS for waits in WAITS),
        *(Job("places", f"{kind}@a call@a", waits) for kind in KINDS for waits in WAITS),
        *(Job("places", f"cast@a {kind}@a") for kind in KINDS),
        *(Job("places", chain, "nowhere") for chain in ("cast@a call@b", "call@b call@a", "call@b call@b call@b")),
        *(Job("places", f"{kind}@b", **SLOW_LINK) for kind in STREAMS),
        *(Job("places", f"{kind}@b", **SLOW_LINK, leaves_early=True) for kind in ("items", "reply", "channel")),
        *(Job("credit", f"{kind}@b", waits) for kind in STREAMS for waits in WAITS),
        *(Job("credit", f"{kind}@b", has_slow_link=True) for kind in STREAMS),
        *(Job("credit", f"{kind}@b", "nowhere", "in turn") for kind in ("items", "reply")),
        *(Job("credit", chain) for chain in ("upload@a upload@a", "upload@b items@a")),
        Job("messages", "cast@b call@a", "one key", "on both nodes"),
    ],
)
STALLING = cases(
    [
        Job("places", "call@a call@a", "nowhere", is_recursive=True),
        Job("places", "call@b call@a call@b", "nowhere"),
        Job("credit", "upload@b", count=240),
    ],
    [
        Job("places", "cast@a cast@a", "nowhere", is_recursive=True),
        *(Job("places", chain, start="on both nodes") for chain in ("cast@b call@a", "cast@b reply@a")),
        Job("credit", "items@b", "nowhere", "in turn", count=240),
    ],
)


def run(job, seed):
    """Return the run of ``job``, and whether all its operations have ended."""
    job_run = JobRun(job)
    logging.getLogger("swimring").addHandler(job_run)
    try:
        return job_run, run_simulation(job_run.run, seed=seed)
    finally:
        logging.getLogger("swimring").removeHandler(job_run)


def names_limit(job, text):
    return any(name in text for name in LIMIT_NAMES[job.scarce])


@pytest.mark.parametrize("job", FINISHING, ids=str)
def test_a_job_beyond_the_limits_finishes(job, seed):
    job_run, has_ended = run(job, seed)
    assert has_ended
    assert job_run.errors == []


def test_uploads_that_need_the_places_of_waiting_uploads_fail_with_the_name_of_the_limit(seed):
    job = Job("places", "upload@a upload@a", count=60)
    job_run, has_ended = run(job, seed)
    assert has_ended
    assert job_run.errors
    assert all(names_limit(job, str(error)) for error in job_run.errors)


@pytest.mark.parametrize("job", STALLING, ids=str)
def test_a_job_that_stalls_logs_its_limit(job, seed):
    job_run, has_ended = run(job, seed)
    assert not has_ended
    assert job_run.warnings
    assert all(names_limit(job, text) for text in job_run.warnings)
