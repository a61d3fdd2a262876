"""Whatever bytes come, decoding ends in finite values of the model's size or in a WireError, with bounded memory."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.errors import WireError
from fog_learning.compression.codecs.coding import CODECS_BY_NUMBER, decode, encode
from fog_learning.compression.codecs.fields import write_varint
from fog_learning.job.compression_scheme import Scheme
from support.few import example_count

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

SHAPES = [(6, 7), (5,)]
VALUES, KNOWN = np.random.default_rng(0).normal(size=(2, 47)).astype(np.float32)
NAMES = [
    "none",
    "float16",
    *(f"quantize {bits}" for bits in (8, 4, 2, 1)),
    "topk 0.05",
    "topk 0.5",
    "ternary 0.1",
    "sign",
    "lowrank 2",
    "tcs 0.5",
    "union",
]
CONTENTS = {
    name: encode(VALUES * (name != "union" or VALUES > 1), SHAPES, Scheme.parse(name), last_change=KNOWN)
    for name in NAMES
}


def assert_decodes_safely(content: bytes) -> None:
    with suppress(WireError):
        values = decode(content, SHAPES, last_change=KNOWN)
        assert values.shape == (47,) and values.dtype == np.float32 and np.isfinite(values).all()
        codec = CODECS_BY_NUMBER[content[0] & 127]
        assert codec not in ("topk", "ternary", "tcs") or np.count_nonzero(values) <= content[1]
        assert codec in ("none", "union") or (np.abs(values[values != 0]) >= np.finfo(np.float32).tiny).all()


@pytest.mark.parametrize("name", NAMES)
def test_every_shorter_and_longer_content_is_refused(name: str) -> None:
    content = CONTENTS[name]
    for wrong in (*(content[:length] for length in range(len(content))), content + b"\0"):
        with pytest.raises(WireError):
            decode(wrong, SHAPES, last_change=KNOWN)


@pytest.mark.parametrize("name", NAMES)
def test_decoding_is_safe_after_a_change_to_any_byte(name: str) -> None:
    content = CONTENTS[name]
    for place, byte in enumerate(content):
        for other in (0, 0x7F, 0xFF, byte ^ 1, byte ^ 0x80):
            assert_decodes_safely(content[:place] + bytes([other]) + content[place + 1 :])


EDITS = st.lists(
    st.tuples(st.integers(0, 12) | st.integers(0, 200), st.integers(0, 3), st.binary(max_size=4)),
    min_size=1,
    max_size=4,
)


def edited(name: str, edits: list[tuple[int, int, bytes]]) -> bytes:
    content = bytearray(CONTENTS[name])
    for place, length, other in edits:
        content[place : place + length] = other
    return bytes(content)


HEADED = st.builds(lambda name, rest: CONTENTS[name][:2] + rest, st.sampled_from(NAMES), st.binary(max_size=60))
HOSTILE = st.builds(edited, st.sampled_from(NAMES), EDITS) | HEADED | st.binary(max_size=20)


@settings(max_examples=example_count(200))
@given(HOSTILE)
def test_decoding_edited_or_random_bytes_is_safe(content: bytes) -> None:
    assert_decodes_safely(content)


@pytest.mark.slow
@settings(max_examples=50_000)
@given(HOSTILE)
def test_decoding_is_safe_for_many_edited_or_random_inputs(content: bytes) -> None:
    assert_decodes_safely(content)


@pytest.mark.parametrize("number", range(len(CODECS_BY_NUMBER)))
def test_a_short_input_that_announces_a_large_size_allocates_little(number: int) -> None:
    shapes, size = [(4096, 4096)], 1 << 24
    announced = [
        write_varint(number)
        + write_varint(parameter)
        + write_varint(size - 1)
        + bytes([form])
        + write_varint(size >> 3)
        for parameter in (0, 4, size)
        for form in range(4)
    ]
    tracemalloc.start()
    try:
        for content in announced:
            with pytest.raises(WireError):
                decode(content, shapes)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_count_of_all_positions_allocates_nothing_without_their_values() -> None:
    tracemalloc.start()
    try:
        for codec in ("topk", "ternary", "union"):
            with pytest.raises(WireError, match="count of positions"):
                decode(
                    write_varint(CODECS_BY_NUMBER.index(codec))
                    + write_varint(4 if codec == "union" else 1 << 24)
                    + write_varint(1 << 24),
                    [(1 << 24,)],
                )
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("09 00", "codec's number"),
        ("02 03 803f 00", "does not take the parameter 3"),
        ("06 00", "does not take the parameter 0"),
        ("00 04 0000c07f", "not finite"),
        ("00 08 000000000000f07e", "too large for float32"),
        ("01 00 7f 003c", "exponent 127"),
        ("02 08 80bf 00", "a scale is negative"),
        ("02 08 007f ff", "a scale is negative"),
        ("05 00 01000000 00", "a scale is negative"),
    ],
)
def test_a_refusal_names_the_field(content: str, reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        decode(bytes.fromhex(content), [(1,)])


def test_a_local_position_of_tcs_may_not_repeat_one_of_the_mask() -> None:
    known, scheme = np.array([1, 0, 0, 0], np.float32), Scheme("tcs", 0.5)
    content = bytearray(encode(np.array([1, 2, 0, 0], np.float32), [(4,)], scheme, last_change=known))
    assert content[6:9] == b"\1\0\2", "one position, in a bitmap"
    content[8] = 1
    with pytest.raises(WireError, match="lies in the global mask"):
        decode(content, [(4,)], last_change=known)
