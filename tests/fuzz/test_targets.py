"""Each target under Hypothesis: bytes of no meaning, and frames that look right."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.suite.hypothesis_profiles import examples
from tests.support.wire.frame_strategies import frames
from tests.support.wire.fuzz_targets import GREETING, TARGETS

pytestmark = pytest.mark.slow

first = st.sampled_from([b"", GREETING])
conversations = st.tuples(st.binary(min_size=1, max_size=1), first, st.lists(frames, max_size=12).map(b"".join)).map(
    b"".join
)


@examples(80)
@given(st.binary(max_size=300) | conversations)
def test_decoders_raise_only_protocol_errors_and_keep_little_memory(data: bytes) -> None:
    for target in TARGETS.values():
        target(data)
