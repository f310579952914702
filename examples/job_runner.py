"""Cron for several machines: each job runs on one of them, and goes on elsewhere if that one dies.

Install ``pip install -e ".[cron]"``, write the jobs into a file, and start this on each machine, or several times
on one:

    python examples/job_runner.py jobs.toml

The file is the same everywhere, except for ``[node]``, which has settings as in ``swimring.toml``:

    time_zone = "Europe/Zurich"

    [jobs.backup]
    at = "0 3 * * *"
    steps = ["pg_dump shop > /backup/shop.sql", "restic backup /backup", "restic forget --keep-daily 7"]
    lock = "disk"                       # jobs with the same lock wait for each other

    [jobs.feeds]
    every = "5m"
    steps = ["python -m shop.read_feeds"]

    [node]                              # not needed on one machine
    listen = "10.0.0.1:7979"
    join = ["10.0.0.2:7979", "10.0.0.3:7979"]
    secret_file = "/etc/jobs.secret"
    storage = "postgresql://jobs@db/jobs"    # or the path of an SQLite file on one machine

With ``storage``, jobs go on after all machines were off, and run on one side of a broken network.

The steps of a job are commands for the shell. When a machine dies, another one begins with the step that had not ended,
so a step may run twice. Look at a job, or start it now:

    swimring call jobs status --key backup
    swimring call jobs start --key backup
"""

import logging
import os
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import trio
from trio_util import wait_any

from swimring import ConfigError, open_node
from swimring.admin.config import ConfigFile, Kind, Option, read_file, resolve
from swimring.recipes import LockLost, Locks, Run, Schedule

log = logging.getLogger("jobs")

TOP = dict.fromkeys(["time-zone", "jobs", "node"], Kind.TEXT)
JOB = dict.fromkeys(["at", "lock", "missed"], Kind.TEXT) | {
    "steps": Kind.TEXTS,
    "every": Kind.DURATION,
    "late": Kind.DURATION,
}
NODE = {
    **dict.fromkeys(["cluster", "name", "listen", "advertise", "profile", "zone", "version", "unix-socket"], Kind.TEXT),
    **dict.fromkeys(["secret", "secret-file", "seal", "state", "storage", "storage-file"], Kind.TEXT),
    **dict.fromkeys(["drain-within", "hand-over-within", "restart-hold"], Kind.DURATION),
    **dict.fromkeys(["hand-over-bandwidth", "state-memory"], Kind.SIZE),
    **dict.fromkeys(["expect", "weight", "points"], Kind.INTEGER),
    **dict.fromkeys(["insecure", "gradual"], Kind.BOOLEAN),
    "join": Kind.TEXTS,
}

# A command must not go on when this process is killed and another machine repeats it. So a second shell waits for the
# end of a pipe from this process, and then ends them all.
SHELL = 'exec 3<&0 </dev/null; { read _ <&3; kill -9 0; } & sh -c "$1" 3<&-; status=$?; kill $!; exit $status'


async def run_command(command: str, **environment: str) -> int:
    """Run a command of the shell, which ends with this process; return its exit status."""
    async with trio.open_nursery() as nursery:
        shell = partial(
            trio.run_process,
            ["sh", "-c", SHELL, "sh", command],
            stdin=subprocess.PIPE,
            start_new_session=True,
            check=False,
            env=os.environ | environment,
        )
        process: trio.Process = await nursery.start(shell)
        assert process.stdin is not None
        async with process.stdin:
            return await process.wait()


async def run_steps(locks: Locks, steps: list[str], lock: str, run: Run) -> None:
    async with AsyncExitStack() as stack:
        if lock:
            await stack.enter_async_context(locks.hold(run.node, lock))
        for number in range(run.saved or 0, len(steps)):
            log.info("%s, step %d: %s", run.name, number + 1, steps[number])
            status = await run_command(steps[number], JOB=run.name, JOB_DUE=run.due.isoformat())
            if status:
                raise RuntimeError(f"step {number + 1} ended with status {status}: {steps[number]}")
            await run.save(number + 1)


async def run_job(locks: Locks, steps: list[str], lock: str, run: Run) -> None:
    while True:
        try:
            return await run_steps(locks, steps, lock, run)
        except LockLost:  # the machine has paused or was cut off, and a run that raises would not be repeated
            log.warning("%s has lost the lock %s, and waits for it again", run.name, lock)


def read_table(where: str, table: object, kinds: dict[str, Kind]) -> dict[str, Any]:
    """Return a table of the file as keyword arguments. An unknown name is refused with the nearest known one."""
    if not isinstance(table, dict):
        raise ConfigError(where, table, "a table, which begins with its name in brackets")
    options = [Option(name=name, kind=kind) for name, kind in kinds.items()]
    found = resolve(options, environment={}, file=ConfigFile(where=where, keys=table))
    return {name.replace("-", "_"): setting.value for name, setting in found.items()}


async def main(file: dict[str, Any]) -> None:
    tables, settings = file.pop("jobs", None), read_table("node", file.pop("node", {}), NODE)
    durable = "storage" in settings or "storage_file" in settings
    locks = Locks("locks", lease=15, durable=durable)
    jobs = Schedule("jobs", durable=durable, **read_table("top level", file, TOP))
    if not tables or not isinstance(tables, dict):
        raise ConfigError("jobs", None, "a table for each job, such as [jobs.backup]")
    for name, table in tables.items():
        job = read_table(f"job {name}", table, JOB)
        if "steps" not in job:
            raise ConfigError(f"job {name}: steps", None, 'a list of commands, such as ["make backup"]')
        work = partial(run_job, locks, job.pop("steps"), job.pop("lock", ""))
        jobs.run(name, job.pop("at", ""), **job)(work)  # what is left: every, missed, late

    settings.setdefault("cluster", "jobs")
    async with open_node(jobs, locks, **settings) as node:
        with trio.open_signal_receiver(signal.SIGINT) as signals:
            log.info("%s at %s, jobs: %s", node.name, node.me.address, ", ".join(tables))
            await wait_any(signals.__anext__, node.wait_stop_asked)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(f"usage: python {sys.argv[0]} jobs.toml")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s: %(message)s")
    try:
        trio.run(main, dict(read_file(Path(sys.argv[1])).keys))
    except (ConfigError, OSError) as error:
        sys.exit(f"{sys.argv[1]}: {error}")
