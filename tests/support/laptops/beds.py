"""The test beds: a copy of this repository on Windows under Wine, and one on an imitation of macOS.

`Bed.download` is the only step that needs a network. It fetches wheels, so that README's commands can run unchanged in
a network namespace.
"""

import json
import os
import shutil
import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
MACOS = HERE / "macos"
WINDOWS = HERE / "windows"
"""With `MACOS`, the folders of the imitations that need only ``PYTHONPATH``."""
_EXTRAS = ("--extra=cli", "--extra=client", "--extra=examples", "--extra=test")
_TOOLS = ("nox", "hatchling", "editables")
"""README's commands install these beside the dependencies."""
_NOT_COPIED = shutil.ignore_patterns(".git", ".nox", ".venv", ".*_cache", ".hypothesis", "__pycache__", "_build")


def _run(*command, **options):
    subprocess.run(command, check=True, **options)


class Unavailable(Exception):
    """A system cannot be had, so its bed is skipped."""


class Bed(ABC):
    """A system in ``folder``, with a copy of the repository in `clone`."""

    platform: str
    """Its `sys.platform`."""
    python: str
    """The interpreter that README's second command has installed, relative to `clone`."""
    clone: Path

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @abstractmethod
    def download(self) -> None:
        """Fetch all that the system and README's commands need, or raise `Unavailable`."""

    @abstractmethod
    def spell(self, line: str) -> str:
        """Return a command of README as README says to type it on this system."""

    @abstractmethod
    def shell(self, line: str) -> list[str]:
        """Return the command that runs ``line`` in the shell of this system."""

    def start(self) -> None:
        """Make the system ready for commands. Call it in the network namespace in which they will run."""
        shutil.copytree(ROOT, self.clone, ignore=_NOT_COPIED, dirs_exist_ok=True)

    def environment(self) -> dict[str, str]:
        """Return the variables for `shell`."""
        of_linux = ("PIP_", "PYTHON", "VIRTUAL_ENV", "NOX", "TMPDIR")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(of_linux)}
        return {**inherited, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(self.folder / "wheels")}

    def _download_wheels(self, *, for_uv=(), for_pip=()) -> None:
        listed = self.folder / "requirements.txt"
        # pip would evaluate the markers of the dependencies for the system on which it runs.
        resolve = "uv", "pip", "compile", "--quiet", "pyproject.toml", "-", "--constraint", "tests/constraints.txt"
        _run(*resolve, *_EXTRAS, *for_uv, "--output-file", listed, input="\n".join(_TOOLS), text=True, cwd=ROOT)
        pip = "uv", "tool", "run", "--quiet", "--python", sys.executable, "pip"  # an environment of uv has no pip
        download = *pip, "download", "--quiet", "--no-deps", "--only-binary=:all:"
        _run(*download, *for_pip, "--requirement", listed, "--dest", self.folder / "wheels")


class MacBed(Bed):
    platform = "darwin"
    python = ".nox/tests/bin/python"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.clone = folder / "clone"

    def download(self) -> None:
        self._download_wheels()

    def spell(self, line: str) -> str:
        return line

    def shell(self, line: str) -> list[str]:
        return ["sh", str(MACOS / "kernel.sh"), "sh", "-c", line]

    def environment(self) -> dict[str, str]:
        return {**super().environment(), "PYTHONPATH": str(MACOS)}


class WindowsBed(Bed):
    platform = "win32"
    python = r".nox\tests\Scripts\python"
    _VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.clone = folder / "wine" / "drive_c" / "clone"  # on drive Z, programs would find /proc and /dev
        self._home = folder / "python"

    def download(self) -> None:
        python = "--platform=win-64", "--override-channels", "--channel=conda-forge", f"python={self._VERSION}"
        found = json.loads(subprocess.check_output(["micromamba", "search", "--json", *python]))
        if not found["result"]["pkgs"]:
            raise Unavailable(f"conda-forge has no Python {self._VERSION} for Windows")
        if not shutil.which("wine"):
            _run("apt-get", "update", "--quiet=2")
            _run("apt-get", "install", "--quiet=2", "--yes", "--no-install-recommends", "wine", "wine64")
        _run("micromamba", "create", "--quiet", "--yes", "--prefix", self._home, *python)
        for laid_out_for_linux in ("lib", "bin"):  # Wine would take lib for Lib
            shutil.rmtree(self._home / laid_out_for_linux, ignore_errors=True)
        self._complete_wine()
        version = f"--python-version={self._VERSION}"
        self._download_wheels(for_uv=[version, "--python-platform=windows"], for_pip=[version, "--platform=win_amd64"])

    def _complete_wine(self) -> None:
        shutil.copy(HERE / "wine" / "sitecustomize.py", self._home / "Lib")
        # Python can do without VariantToString and CopyFile2. Its files change, since pip builds without sitecustomize.
        (self._home / "DLLs" / "_wmi.pyd").unlink()
        copying = self._home / "Lib" / "shutil.py"
        copying.write_bytes(copying.read_bytes().replace(b'hasattr(_winapi, "CopyFile2")', b"False"))
        # Wheels in Rust call ProcessPrng. This library forwards it to an older function.
        exports = self.folder / "random.def"
        exports.write_text("LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        _run("ld", "-m", "i386pep", "--shared", "--entry=0", "-o", self._home / "bcryptprimitives.dll", exports)
        # Wine yields the processor after each empty poll, so a simulation on a busy machine would take many minutes.
        no_yield = b"int sched_yield(void) { return 0; }"
        _run("cc", "-shared", "-x", "c", "-o", self.folder / "no_yield.so", "-", input=no_yield)

    def start(self) -> None:
        # Wine's services would inherit the pipe of the first command, and keep it open.
        silent = {"env": self.environment(), "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        if not self.clone.parent.exists():
            _run("wine", "winecfg", "-v", "win10", **silent)
            _run("wineserver", "--wait", **silent)
        _run("wineserver", "--persistent", **silent)  # it makes all sockets
        _run(*self.shell("exit"), **silent)
        super().start()

    def spell(self, line: str) -> str:
        return line.replace("python3", "python").replace(".venv/bin/", ".venv\\Scripts\\")

    def shell(self, line: str) -> list[str]:
        return ["wine", "cmd", "/c", line]

    def environment(self) -> dict[str, str]:
        return {
            **super().environment(),
            "LANG": "C.UTF-8",
            "LD_PRELOAD": str(self.folder / "no_yield.so"),
            "PIP_FIND_LINKS": f"Z:{self.folder / 'wheels'}",
            "PYTHONTZPATH": "",  # conda's Python has time zones, and that of python.org has none
            "WINEDEBUG": "-all",
            # No dialogues, and the C runtime of Microsoft that comes with Python: that of Wine is too small for numpy.
            "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=;ucrtbase=n,b",
            "WINEPATH": f"Z:{self._home};Z:{self._home}/Library/bin".replace("/", "\\"),
            "WINEPREFIX": str(self.folder / "wine"),
        }
