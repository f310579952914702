"""What benchmarks compare with: peers from their package indexes, and the source of an earlier release.

All Python systems run on the interpreter that runs the benchmark. Packages that it lacks are installed into its
environment, which under nox is that of the session. Packages of npm go to a folder of their own.
"""

from __future__ import annotations

import importlib
import importlib.metadata
import importlib.util
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
LAST_RELEASE = "988f89d5c"
"""The commit of release 0.18."""


def default_folder() -> Path:
    """Where caches of this user belong."""
    return Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "swimring-bench"


def pip_install(**requirements: str) -> str | None:
    """Install the requirement of each module that cannot be imported; return why that failed."""
    missing = [wanted for module, wanted in requirements.items() if importlib.util.find_spec(module) is None]
    if not missing:
        return None
    reason = _try(sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", *missing)
    importlib.invalidate_caches()
    return reason


def install_casty() -> str | None:
    """Make sure of casty; return why it is not there."""
    return pip_install(casty="casty")


def npm_install(folder: Path, package: str, version: str) -> str | None:
    """Make sure that ``folder`` has the package; return why it does not."""
    if (folder / "node_modules" / package).exists():
        return None
    if (npm := shutil.which("npm")) is None:
        return "there is no Node on this machine"
    return _try(npm, "install", "--no-audit", "--no-fund", "--prefix", str(folder), f"{package}@{version}")


def extract_release(folder: Path, commit: str) -> str | None:
    """Make sure that ``folder`` has the source, the tests and the examples of a commit; return why it does not."""
    if not folder.exists():
        archive = folder.with_suffix(".zip")
        parts = ("swimring", "tests", "examples")
        if (reason := _try("git", "-C", str(ROOT), "archive", "-o", str(archive), commit, *parts)) is not None:
            return reason
        shutil.unpack_archive(archive, folder)
        archive.unlink()
    return None


def last_release_in(folder: str, commit: str = LAST_RELEASE) -> Path:
    """Return a directory in which today's benchmarks import the last release or ``commit``."""
    release = Path(folder, commit)
    if (reason := extract_release(release, commit)) is not None:
        sys.exit(f"the history of this checkout does not reach {commit}: {reason}")
    (release / "benchmarks").symlink_to(ROOT / "benchmarks")
    return release


def versions(*packages: str) -> str:
    """Describe the interpreter, those of ``packages`` that are installed, and the machine."""
    installed = [
        f"{one.name} {one.version}"
        for name in ("trio", *packages)
        for one in importlib.metadata.distributions(name=name)
    ]
    machine = f"{platform.system()} {platform.release()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}"
    return f"Python {platform.python_version()}, {', '.join(installed)}; {machine}"


def _try(*command: str) -> str | None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode == 0:
        return None
    said = [line for line in done.stderr.splitlines() if line.strip()]
    return said[-1] if said else f"exit status {done.returncode}"
