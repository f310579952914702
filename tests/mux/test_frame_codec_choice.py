"""Which codec a process uses."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

CHOICE = "from swimring.mux import FRAME_CODEC, WHY_PYTHON; print(FRAME_CODEC, WHY_PYTHON)"
OTHER_VERSION = "import sys, types; sys.modules['swimring.mux._native'] = types.SimpleNamespace(VERSION=0);"
MISSING = "import sys; sys.modules['swimring.mux._native'] = None;"


@pytest.mark.parametrize(
    ("before", "native", "found"),
    [
        ("", "0", "Python SWIMRING_NATIVE turns the one in C off"),
        ("", "Off", "Python SWIMRING_NATIVE turns the one in C off"),
        ("", '"0"\n', "Python SWIMRING_NATIVE turns the one in C off"),
        (MISSING, "1", "Python this installation has none in C"),
        (OTHER_VERSION, "", "Python the one in C is of another version: install swimring again"),
    ],
)
def test_the_codec_in_python_is_used_for_a_reason(before: str, native: str, found: str) -> None:
    environment = {**os.environ, "SWIMRING_NATIVE": native}
    done = subprocess.run(
        [sys.executable, "-c", before + CHOICE], capture_output=True, text=True, check=True, env=environment
    )
    assert done.stdout.strip() == found
