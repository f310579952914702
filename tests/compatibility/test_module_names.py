"""A module can move, because no contract and no failure record depends on its place."""

import subprocess
import sys

import pytest

from swimring.codec import ShapeError
from swimring.mux import decode_failure, encode_failure
from swimring.storage.postgres.primary import LockTimeout
from tests.compatibility.conftest import ROOT
from tests.support.system.processes import environment

PROGRAM = """
from dataclasses import dataclass
from typing import Annotated
from swimring import KeepUnknown, Reply, Request, Service
from swimring.codec import ShapeError

app = Service("shop", errors=[ShapeError])

@dataclass
class Order:
    item: str

@app.on("order")
async def order(request: Request, order: Annotated[Order, KeepUnknown]) -> Reply[int]: ...
"""


@pytest.mark.slow
def test_a_contract_of_the_previous_release_that_names_classes_of_swimring_imports(previous, tmp_path_factory):
    folder = tmp_path_factory.mktemp("program")
    (folder / "shop.py").write_text(PROGRAM)

    def python(version, *arguments):
        environ = {**environment(), "PYTHONPATH": str(version)}
        return subprocess.check_output([sys.executable, *arguments], cwd=folder, env=environ, text=True)

    contract = python(previous, "-m", "swimring", "contract", "write", "shop:app")
    (folder / "shop_api.py").write_text(contract)

    assert "ShapeError" in contract
    assert python(ROOT, "-c", "import shop_api; print(shop_api.api.name)") == "shop\n"


@pytest.mark.quick
@pytest.mark.parametrize(
    ("error", "name"),
    [
        (ShapeError("a text", "a number"), "swimring.codec.validator.ShapeError"),
        (LockTimeout("shop", "a row is locked"), "swimring.storage.postgres_primary.LockTimeout"),
    ],
)
def test_a_failure_record_names_an_error_as_the_releases_do(error, name):
    group = ExceptionGroup("in a nursery", [error])

    (failed,) = decode_failure(encode_failure(group, executed=True)).members

    assert failed.type_name == name
