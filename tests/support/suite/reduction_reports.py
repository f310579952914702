"""Read the report of a reduction, and paste its lines into a test as a user does."""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The part of pytest's output that is about a reduced failure."""

    text: str
    left: str
    """Such as "1 of 3 faults and 2 of 3 nodes"."""
    seed: int
    error: str

    @classmethod
    def read(cls, output: str) -> Self:
        seed, error = r"(?s:.*?)swimring_seed\((\d+)\)", r"(?s:.*?)the test gives:\n((?: .*\n)+)"
        found = re.search(rf"it fails in the same way with (.*):\n{seed}{error}", output)
        assert found, output
        return cls(text=found[0], left=found[1], seed=int(found[2]), error=textwrap.dedent(found[3]).strip())

    @property
    def steps(self) -> int:
        return self.text.count("FaultStep(")

    def paste(self, source: str) -> str:
        """Return the source of a test with the lines of this report in their places."""
        if faults := re.search(r"await cluster\.run_faults\((?s:.*?)lasting=.*\)", self.text):
            source = re.sub(r"await cluster\.random_faults.*", lambda _: faults[0], source)
            source = re.sub(r"(?m)^(?=@|async def )", "from swimring.testing import FaultStep\n", source, count=1)
        if nodes := re.search(r"in place of (cluster\.start\(\d+),.*\n +(cluster\.start\(\d+),", self.text):
            source = source.replace(*nodes.groups())
        if only := re.search(r"only=.*", self.text):
            source = source.replace(" rate=", f" {only[0]}, rate=")
        if mark := re.search(r"@pytest\.mark\.swimring_order\((?s:.*?)\n +}\)", self.text):
            source = source.replace("async def test_", f"{mark[0]}\nasync def test_")
        source = re.sub(r"(?m)^(?=@|async def )", "import pytest\n", source, count=1)
        return source.replace("async def test_", f"@pytest.mark.swimring_seed({self.seed})\nasync def test_")

    def is_repeated_by(self, output: str) -> bool:
        """Return whether pytest's ``output`` has the error of this report, with all its values and times."""
        shown = " ".join(word for line in re.findall(r"(?m)^E (.*)", output) for word in line.split())
        return " ".join(self.error.removeprefix("AssertionError: ").split()) in shown
