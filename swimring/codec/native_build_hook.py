"""Compiles the codec in C when a wheel is built, or for an editable install. Each file stays beside its source.

Without a compiler the wheel is built without it, and runs on Python alone. ``SWIMRING_NATIVE=0`` leaves it out, and
``SWIMRING_NATIVE=1`` makes it an error if it cannot be compiled.

hatchling loads this file by its path: see pyproject.toml. It is not part of the wheel.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_ROOT: Final = Path(__file__).parents[2]
_MODULES: Final = ("swimring/codec/_native", "swimring/mux/_native")
_SUFFIX: Final[str] = sysconfig.get_config_var("EXT_SUFFIX")
_TOOLS: Final = ["Cython>=3.1", "setuptools>=77"]
_CHOICE: Final = os.environ.get("SWIMRING_NATIVE", "").strip(" \t\r\n\"'").lower()
_OFF: Final = _CHOICE in {"0", "false", "no", "off"}
_REQUIRED: Final = bool(_CHOICE) and not _OFF


class NativeBuildHook(BuildHookInterface[Any]):
    """Adds the compiled modules to a wheel."""

    def dependencies(self) -> list[str]:
        """Return the packages that compiling needs; none if nothing is to be compiled."""
        return [] if _obstacle() or _is_current() else _TOOLS

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # noqa: ARG002
        """Compile, and give the wheel the tag of this platform if that succeeds."""
        obstacle = _obstacle()
        if not obstacle and not _is_current():
            try:
                compile_native(_ROOT, "-g0")
            except Exception as error:
                if _REQUIRED:
                    raise
                obstacle = f"{type(error).__name__}: {error}"
        if obstacle:
            self.app.display_warning(f"swimring: the codec in C is left out, Python does its work: {obstacle}")
            return
        build_data["artifacts"] += [f"/{module}{_SUFFIX}" for module in _MODULES]
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        self.app.display_info(f"swimring: the codec in C is _native{_SUFFIX}")


def compile_native(target: Path, *flags: str) -> None:
    """Compile the modules to their paths below the folder ``target``, with ``flags`` for compiler and linker."""
    from Cython.Build import cythonize  # noqa: PLC0415 - absent where nothing is compiled
    from setuptools import Distribution, Extension  # noqa: PLC0415 - the same

    options = list(flags)
    extensions = [
        Extension(name.replace("/", "."), [f"{_ROOT / name}.pyx"], extra_compile_args=options, extra_link_args=options)
        for name in _MODULES
    ]
    with TemporaryDirectory(dir=target, prefix=".native-") as folder:
        modules = cythonize(extensions, build_dir=f"{folder}/c", include_path=[str(_ROOT)], quiet=True)
        command = Distribution({"ext_modules": modules}).get_command_obj("build_ext")
        command.build_lib = f"{folder}/lib"
        command.build_temp = f"{folder}/o"
        command.ensure_finalized()
        command.run()
        for name in _MODULES:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            # In one step, because processes may run with the old file.
            Path(command.build_lib, name + _SUFFIX).replace(target / (name + _SUFFIX))


def _obstacle() -> str:
    """Return why nothing is compiled; an empty text if it can be tried."""
    if _OFF:
        return "SWIMRING_NATIVE turns it off"
    if _REQUIRED:
        return ""
    if sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return "it is for CPython with its global lock"
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "").split()
    if compiler and shutil.which(compiler[0]) is None:
        return f"there is no compiler ({compiler[0]})"
    return ""


def _is_current() -> bool:
    """Return whether the compiled files can be used, because they are newer than all sources."""
    compiled = [_ROOT / (name + _SUFFIX) for name in _MODULES]
    if _REQUIRED or not all(file.exists() for file in compiled):
        return False
    sources = [Path(__file__), *_ROOT.glob("swimring/*/*.pyx"), *_ROOT.glob("swimring/*/*.pxd")]
    return min(file.stat().st_mtime for file in compiled) > max(file.stat().st_mtime for file in sources)
