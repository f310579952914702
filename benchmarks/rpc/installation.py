"""The peers, installed from their package indexes into a folder of their own.

The repository gets nothing but swimring's codec in C for that interpreter, which git ignores.
"""

# ruff: noqa: T201 - a program that prints, and runs others
from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).parents[2]
PYTHON = "3.12"
"""casty needs it, and all peers get the same interpreter."""
NEWER = ("3.14", "3.13")
RELEASE = "760f94a"
"""The commit of the oldest release that is supported."""
PACKAGES = {
    "grpc": ("grpcio",),
    "rpyc": ("rpyc",),
    "http": ("uvicorn[standard]", "aiohttp"),
    "casty": ("casty",),
}


@dataclass
class Installed:
    """What there is to measure with, and why something is not."""

    python: Path
    newest: Path
    """The newest interpreter that is supported."""
    node: str | None
    folder: Path
    released: Path
    """The source of the oldest release that is supported."""
    missing: dict[str, str] = field(default_factory=dict)
    """Why a package, or a peer, is not there."""


def default_folder() -> Path:
    """Where caches of this user belong."""
    return Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "swimring-bench"


def find_installed(folder: Path) -> Installed:
    """Return what ``folder`` has, or is about to get."""
    folder.mkdir(parents=True, exist_ok=True)
    newest = next((version for version in NEWER if _interpreter(version) is not None), PYTHON)
    return Installed(
        _python(folder, PYTHON), _python(folder, newest), shutil.which("node"), folder, released=folder / RELEASE
    )


def install(found: Installed, wanted: set[str]) -> None:
    """Make sure that both interpreters have swimring, and of those peers that can be had."""
    for python in {found.python, found.newest}:
        if (reason := _pip(python, "-e", f"{ROOT}[client]")) is not None:
            sys.exit(f"swimring itself cannot be installed: {reason}")
    if (reason := extract_release(found.released)) is not None:
        found.missing["swimring, released"] = reason
    for peer, packages in PACKAGES.items():
        if peer in wanted and (reason := _pip(found.python, *packages)) is not None:
            found.missing[peer] = reason
    if "tentacoli" in wanted and (reason := _npm(found.folder, found.node)) is not None:
        found.missing["tentacoli"] = reason


def extract_release(folder: Path, commit: str = RELEASE) -> str | None:
    """Make sure of the source and the tests of a release, by default the oldest one; why they are not there."""
    if not folder.exists():
        archive = folder.with_suffix(".tar")
        parts = ("swimring", "tests")
        if (reason := _try("git", "-C", str(ROOT), "archive", "-o", str(archive), commit, *parts)) is not None:
            return reason
        shutil.unpack_archive(archive, folder, filter="data")
        archive.unlink()
    return None


def install_one(folder: Path, peer: str) -> tuple[Path, str | None]:
    """Make sure of the interpreter and one peer, without what swimring needs; why there is none."""
    python = folder / f"python-{PYTHON}" / "bin" / "python"
    if not python.exists() and _interpreter(PYTHON) is None:
        return python, f"there is no Python {PYTHON} in PATH or pyenv"
    folder.mkdir(parents=True, exist_ok=True)
    return python, _pip(_python(folder, PYTHON), *PACKAGES[peer])


def versions(found: Installed) -> str:
    """What was measured, for the reader of the table."""
    program = (
        "import importlib.metadata as m, platform\n"
        "print('Python', platform.python_version(), end='')\n"
        "for name in ('trio', 'grpcio', 'rpyc', 'uvicorn', 'aiohttp', 'casty'):\n"
        "    try: print(',', name, m.version(name), end='')\n"
        "    except m.PackageNotFoundError: pass\n"
        "from swimring.mux import FRAME_CODEC; print('; codec in', FRAME_CODEC, end='')"
    )
    said = _output(str(found.python), "-c", program)
    said += f"; the newest is {_output(str(found.newest), '-V')}"
    script = f"console.log(require({str(found.folder / 'node_modules' / 'tentacoli' / 'package.json')!r}).version)"
    if found.node is not None and (tentacoli := _output(found.node, "-e", script)):
        said += f"; Node {_output(found.node, '-v').lstrip('v')}, tentacoli {tentacoli}"
    return said


def _python(folder: Path, version: str) -> Path:
    """An environment of its own, of the wanted version where there is one, else of the one that runs this."""
    place = folder / f"python-{version}"
    python = place / "bin" / "python"
    if not python.exists():
        base = _interpreter(version)
        if base is None:
            print(
                f"no Python {version} in PATH or pyenv: measuring with {sys.version.split()[0]}, casty may be missing"
            )
            base = sys.executable
        subprocess.run([base, "-m", "venv", str(place)], check=True)
    return python


def _interpreter(version: str) -> str | None:
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")) / "versions"
    on_path = shutil.which(f"python{version}")
    for candidate in [*map(str, sorted(pyenv.glob(f"{version}.*/bin/python"))), *([on_path] if on_path else [])]:
        # A pyenv shim is on PATH even when the version behind it is not active: only one that runs counts.
        if subprocess.run([candidate, "-c", ""], capture_output=True, check=False).returncode == 0:
            return candidate
    return None


def _pip(python: Path, *packages: str) -> str | None:
    """Install what is not there yet; why that failed."""
    return _try(str(python), "-m", "pip", "install", "-q", "--disable-pip-version-check", *packages)


def _npm(folder: Path, node: str | None) -> str | None:
    if (folder / "node_modules" / "tentacoli").exists():
        return None
    npm = shutil.which("npm")
    if node is None or npm is None:
        return "there is no Node on this machine"
    return _try(npm, "install", "--no-audit", "--no-fund", "--prefix", str(folder), "tentacoli")


def _try(*command: str) -> str | None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode == 0:
        return None
    said = [line for line in done.stderr.splitlines() if line.strip()]
    return said[-1] if said else f"exit status {done.returncode}"


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
