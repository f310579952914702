"""The wheel of swimring."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

from hatchling.builders.wheel import WheelBuilder

ROOT = Path(__file__).parents[2]
USE = """
from decimal import Decimal
from swimring import codec
prices = codec.Serializer(list[Decimal])
print(codec.__file__, *prices.load(prices.dump([Decimal("1.50")])))
"""


def test_the_wheel_fits_every_platform(tmp_path: Path) -> None:
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(tmp_path), versions=["standard"])
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    assert wheel.endswith("-py3-none-any.whl")
    printed = subprocess.check_output([sys.executable, "-c", USE], cwd=tmp_path, text=True)
    assert printed == f"{tmp_path / 'swimring' / 'codec' / '__init__.py'} 1.50\n"
