"""Classes whose stored values release 0.6 has changed, beside that release."""

import json
import os
import random
import subprocess
import sys

import pytest

from tests.support.values import changing_classes
from tests.support.values.changing_classes import draw_value, fields_of, has_descriptor, outcome

SEEDS = 200


@pytest.mark.slow
@pytest.mark.parametrize("each_release", ["51d47908"], indirect=True)
def test_rows_load_in_both_releases_and_digests_arguments_and_contracts_are_equal(each_release):
    printed = subprocess.check_output(
        [sys.executable, "-P", changing_classes.__file__],
        input=json.dumps([outcome(seed, None)["row"] for seed in range(SEEDS)]),
        text=True,
        env=os.environ | {"PYTHONPATH": str(each_release)},
    )
    mended = 0
    for seed, old in enumerate(json.loads(printed)):
        value = draw_value(random.Random(seed))
        right = fields_of(value)
        new = outcome(seed, old["row"])
        assert new["fixed"] == old["fixed"], seed
        if old["own"] == right:
            assert new["own"] == new["foreign"] == old["foreign"] == right, seed
        elif new["foreign"] == right:
            mended += 1
        else:
            # Without a note, a conversion such as rounding counts as that of a newer class.
            has_conversion = any(hasattr(value, name) for name in ("convert", "__post_init__", "__attrs_post_init__"))
            assert has_conversion or has_descriptor(value), seed
            assert new["foreign"] is not None, seed
    assert mended > SEEDS / 10
