"""Wheels of swimring, with the codec in C and without it."""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from swimring.mux import NATIVE_VARIABLE

ROOT = Path(__file__).parents[2]
COMPILER = (sysconfig.get_config_var("CC") or "none").split()[0]
NATIVE = {f"swimring/{package}/_native{sysconfig.get_config_var('EXT_SUFFIX')}" for package in ("codec", "mux")}
USE = """
from decimal import Decimal
from swimring import codec, mux
prices = codec.Serializer(list[Decimal])
print(mux.FRAME_CODEC, *prices.load(prices.dump([Decimal("1.50")])))
"""


def built(folder: Path) -> tuple[str, set[str]]:
    """Build a wheel in ``folder``; return its tag and its compiled files."""
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(folder), versions=["standard"])
    with zipfile.ZipFile(wheel) as archive:
        files = set(archive.namelist())
        archive.extractall(folder)
    assert "swimring/mux/fast_path.py" in files
    assert not [name for name in files if name.endswith(("build_hook.py", ".pyx", ".pxd"))]
    return Path(wheel).stem.split("-", 2)[2], {name for name in files if name.endswith(".so")}


@pytest.mark.skipif(shutil.which(COMPILER) is None, reason="there is no compiler")
def test_a_wheel_has_the_codec_in_c_and_the_tag_of_its_platform(tmp_path: Path) -> None:
    tag, compiled = built(tmp_path)
    assert compiled == NATIVE, "`pip install -e .` compiles it"
    python = f"cp{sys.version_info.major}{sys.version_info.minor}"
    assert tag.startswith(f"{python}-{python}-")


@pytest.mark.parametrize(("variable", "value"), [("CC", "no-such-compiler"), (NATIVE_VARIABLE, "0")])
def test_a_wheel_without_the_codec_in_c_fits_every_platform(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], variable: str, value: str
) -> None:
    monkeypatch.delenv(NATIVE_VARIABLE, raising=False)
    monkeypatch.setenv(variable, value)
    assert built(tmp_path) == ("py3-none-any", set())
    assert "the codec in C is left out" in capsys.readouterr().err
    assert subprocess.check_output([sys.executable, "-c", USE], cwd=tmp_path, text=True) == "Python 1.50\n"
