"""Hypothesis strategies for frames that look right."""

from __future__ import annotations

from hypothesis import strategies as st

from swimring.codec import encode
from swimring.mux import CallHeader

KINDS = [*range(8), *range(0x10, 0x1C), 0x77]

values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**70), 2**70) | st.text(max_size=8) | st.binary(max_size=8),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=12,
)
batches = st.lists(st.tuples(st.just("k") | values, st.just(b"\xa0") | values, values).map(list), max_size=4).map(
    lambda entries: CallHeader(cmd="c").to_bytes() + encode(entries)
)
bodies = (
    st.binary(max_size=40)
    | values.map(encode)
    | batches
    | st.sampled_from([CallHeader(cmd="c").to_bytes() + b"\xa0", encode([2, ["x"]]), encode([4, ["x", "y"]])])
)
frames = st.tuples(
    st.sampled_from(KINDS), st.sampled_from([0, 1, 2, 3, 0x80]), st.integers(0, 9) | st.integers(0, 2**56 - 1), bodies
).map(lambda f: len(f[3]).to_bytes(3, "big") + bytes([f[0], f[1]]) + f[2].to_bytes(7, "big") + f[3])
