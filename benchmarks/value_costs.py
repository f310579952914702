"""Count the codec's bytecodes beside release 0.11, and time large sets: ``python -m benchmarks.value_costs``.

A call converts its value four times, as an argument and as a result. A write checks and encodes a changed state. The
counts leave out the rest of a call, and are means, so that they include the sample that looks at inner objects.
"""

# ruff: noqa: T201 - a program that prints
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from uuid import UUID

from pydantic import BaseModel, model_validator

from swimring.codec import RESULT, STORED, Form, ShapeError, compile_validator
from swimring.service.keys.state_form import StateForm

RELEASE = "8c9b03a0"
ROUNDS = 127


@dataclass
class Line:
    sku: str
    cents: int


@dataclass
class Order:
    lines: list[Line]


class CheckedOrder(Order):
    def __post_init__(self):
        assert self.lines


class LineModel(BaseModel):
    sku: str
    cents: int


class OrderModel(BaseModel):
    lines: list[LineModel]


class Checked(BaseModel):
    @model_validator(mode="after")
    def check(self):
        return self


class CheckedModel(Checked):
    lines: list[LineModel]


class CheckedParcel(Checked):
    line: LineModel


def values() -> dict[str, object]:
    lines = [Line("a", 1)] * 3
    models = [LineModel(sku="a", cents=1)] * 3
    return {
        "dataclass": Order(lines),
        "model": OrderModel(lines=models),
        "dataclass with __post_init__": dataclass(CheckedOrder)(lines),
        "model with a validator": CheckedModel(lines=models),
        "the same with 60 lines": CheckedModel(lines=models * 20),
        "the same with one inner model and no list": CheckedParcel(line=models[0]),
    }


def mean_bytecodes(work) -> float:
    total = 0

    def trace(frame, event, _argument):
        nonlocal total
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        total += event == "opcode"
        return trace

    for _ in range(10):
        work()
    sys.settrace(trace)
    try:
        for _ in range(ROUNDS):
            work()
    finally:
        sys.settrace(None)
    return total / ROUNDS


def call(validators, value) -> None:
    for validator in validators:
        validator.load(validator.dump(value))


def count_all() -> dict[str, float]:
    counts = {}
    for name, value in values().items():
        validators = [compile_validator(type(value), form=form) for form in (Form(), RESULT)]
        counts[f"call, {name}"] = mean_bytecodes(partial(call, validators, value))
        counts[f"write, {name}"] = mean_bytecodes(partial(StateForm(type(value), setting=name).check, value, ()))
    return counts


def counts_of(source: Path) -> dict[str, float]:
    environment = {**os.environ, "PYTHONPATH": str(source)}
    return json.loads(subprocess.check_output([sys.executable, "-P", __file__, "--count"], env=environment))


def time_load(ids: list, *, as_set: bool) -> str:
    kind = type(ids[0])
    load = compile_validator(set[kind] if as_set else dict[kind, int], form=STORED).load
    wire = ids if as_set else dict.fromkeys(map(str, ids), 0)
    outcome = "read"
    began = time.process_time()
    try:
        load(wire)
    except ShapeError:
        outcome = "refused"
    return f"{len(ids):,} {outcome} in {(time.process_time() - began) * 1000:.0f} ms"


def time_large_sets() -> None:
    from tests.support.values.colliding_ids import crowded, with_equal_hashes

    rng = random.Random(1)
    families = {
        "counted ids": [*range(100_000)],
        "random UUIDs": [UUID(int=rng.getrandbits(128)) for _ in range(100_000)],
        "ids with 22 low bits of 0": [number << 22 for number in range(100_000)],
        "equal hashes": with_equal_hashes(100_000),
    }
    for table, adjacent in ("set", 10), ("dict", 1):
        measure = partial(time_load, as_set=table == "set")
        for name, ids in families.items():
            print(f"{table} of {name}:", "; ".join(measure(ids[:size]) for size in (25_000, 50_000, 100_000)))
        print(f"{table} with crowded slots:", measure(crowded(2**17, adjacent=adjacent)))


def main() -> None:
    from benchmarks.rpc.installation import ROOT, extract_release

    with tempfile.TemporaryDirectory() as folder:
        if problem := extract_release(release := Path(folder, "release"), RELEASE):
            sys.exit(problem)
        before, today = counts_of(release), counts_of(ROOT)
    for name, found in today.items():
        print(f"{name}: {before[name]:.0f} with 0.11, {found:.0f} today, {found / before[name] - 1:+.1%}")
    time_large_sets()


if __name__ == "__main__":
    print(json.dumps(count_all())) if "--count" in sys.argv else main()
