"""Each codec against its formula, and what error feedback and the comparison of digests need of it."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from fog_common.errors import OpError, WireError
from fog_learning.compression.codecs.coding import decode, encode, scheme_of
from fog_learning.compression.codecs.sparse import SAMPLE_STRIDE, largest_positions
from fog_learning.core.costs.codec_sizes import payload_bytes, total_values
from fog_learning.job.compression_scheme import Scheme
from support.few import example_count

SHAPES = [(40, 3, 5, 5), (40,), (), (0, 3), (10, 130), (10,)]
SIZE = total_values(SHAPES)
NEAREST = [
    "float16",
    "quantize 8",
    "quantize 4",
    "quantize 2",
    "quantize 1",
    "topk 0.05",
    "ternary 0.05",
    "sign",
    "lowrank 2",
    "tcs 0.055",
]
ALL = ["none", "union", *NEAREST, "quantize 4 stochastic"]


def random_values(seed: int = 0, size: int = SIZE) -> Any:
    return (1e-3 * np.random.default_rng(seed).standard_t(4, size)).astype(np.float32)


def round_trip(values: Any, name: str, shapes: Any = None, seed: int = 0, known: Any = None) -> Any:
    scheme, shapes = Scheme.parse(name), shapes or [values.shape]
    return decode(encode(values, shapes, scheme, seed, known), shapes, values.dtype, [scheme], known)


def norm(values: Any) -> float:
    return float(np.linalg.norm(values.astype(np.float64)))


@pytest.mark.parametrize("name", ["none", "union"])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_none_and_union_lose_nothing(name: str, dtype: Any) -> None:
    values = random_values().astype(dtype) / 3 * (random_values(1) > 0)
    decoded = round_trip(values, name, SHAPES)
    assert np.array_equal(decoded, values) and decoded.dtype == dtype and decoded.flags.writeable


@pytest.mark.parametrize("scale", [1e-20, 1.0, 1e12])
def test_float16_keeps_11_bits_at_any_scale(scale: float) -> None:
    values = random_values() * np.float32(scale)
    assert np.allclose(round_trip(values, "float16"), values, rtol=2**-11, atol=1e-11 * scale)


@pytest.mark.parametrize("bits", [8, 4])
def test_a_value_is_within_half_a_step_of_its_bucket_and_zero_stays_zero(bits: int) -> None:
    buckets = [
        random_values(seed, size) * 100.0**seed * (random_values(9, size) > 0) for seed, size in enumerate((512, 88, 7))
    ]
    decoded = np.split(round_trip(np.concatenate(buckets), f"quantize {bits}", [(600,), (7,)]), [512, 600])
    for values, back in zip(buckets, decoded, strict=True):
        assert np.abs(back - values).max() <= 0.505 * np.abs(values).max() / (2 ** (bits - 1) - 1)
        assert not back[values == 0].any()


def test_one_and_two_bits_and_sign_send_the_mean_magnitudes() -> None:
    values = np.array([1, -3, 2, 10, -14], np.float32)
    assert round_trip(values, "quantize 1").tolist() == round_trip(values, "sign").tolist() == [6, -6, 6, 6, -6]
    assert round_trip(values, "quantize 2").tolist() == [2, -2, 2, 12, -12]


def test_sign_coding_of_zeros_is_unbiased() -> None:
    values = np.eye(1, 4000, dtype=np.float32)[0]
    one, other = (np.sign(round_trip(values, "sign", seed=seed)) for seed in (1, 2))
    assert abs(one.mean()) < 0.05 and abs((one * other).mean()) < 0.05


def test_topk_and_ternary_send_the_largest_and_no_zero() -> None:
    values = np.array([1, -3, 0, 10, -14, 2, 0, 0], np.float32)
    assert round_trip(values, "topk 0.375").tolist() == [0, -3, 0, 10, -14, 0, 0, 0]
    assert round_trip(values, "ternary 0.375").tolist() == [0, -9, 0, 9, -9, 0, 0, 0]
    assert round_trip(values, "ternary 1").tolist() == [6, -6, 0, 6, -6, 6, 0, 0]


@pytest.mark.parametrize("count", [1, 40, 900, 19_000, 20_000])
@pytest.mark.parametrize("kind", ["distinct", "ties", "sparse", "misleading sample"])
def test_largest_positions_match_a_stable_sort(count: int, kind: str) -> None:
    values = random_values(size=20_000)
    values = {"ties": np.rint(1e3 * values), "sparse": values * (values > 4e-3)}.get(kind, values)
    values[::SAMPLE_STRIDE] += kind == "misleading sample"
    order = np.argsort(-np.abs(values), kind="stable")[:count]
    assert np.array_equal(largest_positions(values, count), np.sort(order[values[order] != 0]))


TAILS = arrays(
    np.float32,
    36,
    elements=st.just(0.0) | st.floats(-(2.0**20), 2.0**20, width=32).filter(lambda value: abs(value) > 1e-12),
)


@settings(max_examples=example_count(40))
@given(TAILS, st.integers(1, 20))
def test_nearest_rounding_is_a_contraction_for_any_values(values: Any, repeats: int) -> None:
    values = np.concatenate([values, np.tile(values[-1:], 36 * (repeats - 1))])
    for name in NEAREST:
        error = values - round_trip(values, name, [(6, 6 * repeats)])
        assert norm(error) ** 2 <= (1 - 0.9 / len(values)) * norm(values) ** 2, name


@pytest.mark.parametrize("name", NEAREST)
def test_with_error_feedback_a_reference_nears_its_target(name: str) -> None:
    """One bit moves an outlier only by the mean magnitude, and tcs finds few new positions a round."""
    target, reference, change = random_values(), np.zeros(SIZE, np.float32), None
    for number in range(120):
        change = round_trip(target - reference, name, SHAPES, number, change)
        reference += change
    assert norm(target - reference) < {"quantize 1": 0.15, "sign": 0.4, "tcs 0.055": 0.3}.get(name, 0.05) * norm(target)


@pytest.mark.parametrize("bits", [8, 4, 2, 1])
def test_stochastic_rounding_is_unbiased_and_nearest_rounding_is_not(bits: int) -> None:
    values, draws = random_values(size=64), 2048
    step = np.abs(values).max() * (2 if bits == 1 else 1 / (2 ** (bits - 1) - 1))
    tiled, bound = np.tile(values, draws), 4.5 * step / 2 / draws**0.5
    stochastic, nearest = (
        round_trip(tiled, f"quantize {bits}{how}").reshape(draws, -1).mean(0, np.float64) for how in (" stochastic", "")
    )
    assert np.abs(stochastic - values).max() < bound < np.abs(nearest - values).max()


def test_the_seed_decides_stochastic_rounding() -> None:
    first, again, other = (encode(random_values(), SHAPES, Scheme("quantize", 4, True), seed) for seed in (1, 1, 2))
    assert first == again != other


def test_lowrank_is_near_the_best_of_its_rank_and_keeps_vectors() -> None:
    matrix = (
        random_values(1, 300).reshape(30, 10) * 0.6 ** np.arange(10) @ random_values(2, 500).reshape(10, 50)
    ).astype(np.float32)
    decoded = round_trip(np.concatenate([matrix.ravel(), random_values(3, 30)]), "lowrank 3", [(30, 50), (30,)])
    assert norm(decoded[:1500] - matrix.ravel()) < 1.03 * norm(np.linalg.svd(matrix, compute_uv=False)[3:])
    assert np.allclose(decoded[1500:], random_values(3, 30), rtol=2**-11)


def test_lowrank_decodes_to_the_rounded_exact_product() -> None:
    """Rational numbers know no order of summation and no machine."""
    content = encode(random_values(size=16 * 20), [(16, 20)], Scheme("lowrank", 4))
    factors = [
        [
            [Fraction(float(value)) * Fraction(2) ** int(np.int8(np.uint8(field[0]))) for value in row]
            for row in np.frombuffer(field[1:], "<f2").reshape(4, -1).T
        ]
        for field in (content[2:131], content[131:])
    ]
    exact = [float(sum(a * b for a, b in zip(left, right, strict=True))) for left in factors[0] for right in factors[1]]
    assert decode(content, [(16, 20)]).tobytes() == np.array(exact, np.float32).tobytes()


def test_tcs_sends_the_global_mask_and_the_largest_outside_it() -> None:
    values, known, scheme = random_values(), random_values(1), Scheme("tcs", 220 / SIZE)
    mask = np.argsort(-np.abs(known))[:200]
    local = [position for position in np.argsort(-np.abs(values)) if position not in set(mask)][:20]
    content = encode(values, SHAPES, scheme, last_change=known)
    decoded = decode(content, SHAPES, last_change=known)
    assert set(np.flatnonzero(decoded)) == {*mask, *local}
    assert norm((decoded - values)[decoded != 0]) < 0.15 * norm(decoded)
    assert len(content) < len(encode(values, SHAPES, scheme)) - 100, "the mask's positions cost nothing"
    for other in (None, random_values(2)):
        with pytest.raises(WireError, match="a different global mask"):
            decode(content, SHAPES, last_change=other)


@pytest.mark.parametrize("name", ALL)
def test_the_size_estimate_is_within_2_percent_of_the_encoded_size(name: str) -> None:
    scheme = Scheme.parse(name)
    assert len(encode(random_values(), SHAPES, scheme, last_change=random_values(1))) == pytest.approx(
        payload_bytes(scheme, SHAPES), rel=0.02
    )


@pytest.mark.parametrize("name", ALL)
def test_empty_zero_and_subnormal_inputs_can_be_encoded(name: str) -> None:
    for values in (np.zeros(0), np.zeros(49), np.full(49, 1e-42, np.float32)):
        decoded = np.abs(round_trip(values, name, [(len(values) // 7, 7)]))
        assert (decoded <= values).all() if name in ("none", "union") else not decoded.any()


@pytest.mark.parametrize("bad", [np.nan, np.inf, -1e30])
def test_values_of_a_diverged_training_are_not_coded(bad: float) -> None:
    with pytest.raises(OpError, match="training diverged"):
        encode(np.array([0.0, bad]), [(2,)], Scheme("topk", 0.5))


def test_only_an_allowed_codec_with_its_parameter_is_decoded() -> None:
    schemes = [
        Scheme.parse(name) for name in ("none", "quantize 4", "quantize 8", "topk 0.01", "topk 0.02", "ternary 0.01")
    ]
    for scheme in schemes:
        content = encode(random_values(), SHAPES, scheme)
        assert scheme_of(content, SHAPES, schemes) == scheme
        with pytest.raises(WireError, match="the job allows"):
            decode(content, SHAPES, allowed=set(schemes) - {scheme})


@pytest.mark.parametrize(
    ("name", "content", "values"),
    [
        ("float16", "01 00 f3 0070 00f6", [1, -3]),
        ("quantize 4", "02 04 803f 0e08", [7, -7, 1]),
        ("quantize 2", "02 02 803f 8040 2d", [-1, -4, 4]),
        ("ternary 0.25", "04 02 02 00 42 00000040 02", [0, 2, 0, 0, 0, 0, -2, 0]),
    ],
)
def test_the_encoded_formats_are_stable_across_versions(name: str, content: str, values: list[float]) -> None:
    assert encode(np.array(values, np.float32), [(len(values),)], Scheme.parse(name)) == bytes.fromhex(content)
    assert decode(bytes.fromhex(content), [(len(values),)]).tolist() == values
