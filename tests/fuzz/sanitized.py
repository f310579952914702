"""Fuzz the codec in C under AddressSanitizer: `nox -s sanitize`, on Linux with gcc.

It compiles the codec with the sanitizer, and uses these files in place of the installed ones. It runs the tests of the
codec, and then compares C with Python on random values and damaged bytes for `--minutes` of processor time. Other
arguments go to pytest. The first difference, or access outside of an object, ends the run with a report.
"""

from __future__ import annotations

import argparse
import os
import secrets
import subprocess
import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import spec_from_file_location
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

COMPILED = "SANITIZED_CODEC"
MODULES = ("swimring.codec._native", "swimring.mux._native")
PLACES = (
    "tests/codec/test_native.py",
    "tests/mux/test_frame_codec.py",
    "tests/fuzz/test_fuzz_mux.py",
    "tests/mux/test_conversation.py",
)


class SanitizedCodec(MetaPathFinder):
    """Finds the files that were compiled with the sanitizer."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        file = Path(os.environ[COMPILED], name.replace(".", "/") + EXTENSION_SUFFIXES[0])
        return spec_from_file_location(name, file) if name in MODULES else None


def fuzz() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--first-seed", type=int, default=secrets.randbits(32))
    options, for_pytest = parser.parse_known_args()
    sys.meta_path.insert(0, SanitizedCodec())
    # Not captured, or the report of the sanitizer would end with the process.
    if status := pytest.main(["-q", "-s", "-p", "no:faulthandler", *PLACES, *for_pytest]):
        return status
    assert all(sys.modules[name].__file__.startswith(os.environ[COMPILED]) for name in MODULES)
    from tests.support.wire.both_codecs import compare_codecs

    seed = options.first_seed
    print(f"--first-seed {seed}", flush=True)  # noqa: T201
    until = os.times().user + 60 * options.minutes
    while os.times().user < until:
        compare_codecs(seed)
        seed += 1
    print(f"C and Python agree for {seed - options.first_seed:,} seeds")  # noqa: T201
    return 0


def main() -> int:
    if COMPILED in os.environ:
        return fuzz()
    from swimring.codec.native_build_hook import compile_native

    with TemporaryDirectory() as folder:
        compile_native(Path(folder), "-fsanitize=address", "-fno-omit-frame-pointer", "-g", "-O1")
        library = subprocess.run(["gcc", "-print-file-name=libasan.so"], capture_output=True, text=True, check=True)
        environment = {
            **os.environ,
            COMPILED: folder,
            "LD_PRELOAD": library.stdout.strip(),
            "ASAN_OPTIONS": "detect_leaks=0",  # CPython keeps much until its end
            "PYTHONMALLOC": "malloc",  # so that each object has bounds of its own
        }
        command = [sys.executable, "-m", "tests.fuzz.sanitized", *sys.argv[1:]]
        return subprocess.run(command, check=False, env=environment).returncode


if __name__ == "__main__":
    sys.exit(main())
