"""``swimring sim``: runs a project's simulated tests under many seeds, each of which gives other faults and timings.

It only starts pytest with the options of swimring's plugin, which does the work.
"""

import importlib.util
import subprocess
import sys
from typing import Annotated

from cyclopts import Parameter

from swimring.admin.options.client_options import AsJson
from swimring.cli.common.output import print_json
from swimring.errors import ConfigError, MissingExtra


def sim(
    *tests: Annotated[str, Parameter(help="Files, folders, or options of pytest after --. Default: this folder.")],
    seeds: Annotated[int, Parameter(help="Number of seeds.")] = 100,
    first: Annotated[int, Parameter(help="The first seed.")] = 0,
    processes: Annotated[int | None, Parameter(help="Number of processes. Default: one for each processor.")] = None,
    as_json: AsJson = False,
) -> int:
    """Run `tests` under many seeds; return 0, 1 if a test failed, or 2 if no test could run.

    Raises:
        ConfigError: `seeds` is out of range, or pytest is not installed.
    """
    if seeds < 1:
        raise ConfigError("seeds", seeds, "at least 1")
    if importlib.util.find_spec("pytest") is None:
        raise MissingExtra("test", "pytest")
    command = [sys.executable, "-m", "pytest", f"--swimring-seeds={seeds}", f"--swimring-seed={first}", *tests]
    if processes is not None:
        command.append(f"--swimring-processes={processes}")
    stdout = sys.stderr if as_json else None
    ended = subprocess.run(command, check=False, stdout=stdout).returncode  # noqa: S603 - typed by the user, without a shell
    status = ended if ended in {0, 1} else 2  # pytest's 2 also stands for a file that cannot be imported
    if as_json:
        print_json({"passed": status == 0, "seeds": seeds, "first": first, "status": status})
    return status
