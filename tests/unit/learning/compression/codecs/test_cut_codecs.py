"""Tests of the codecs for activations at a cut point: values, lengths, malformed bytes and job keys."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from fog_common.errors import ConfigError, OpError
from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.compression.codecs.activations import decode_rows, encode_rows
from fog_learning.core.costs.cut_codecs import coded_row_bytes
from fog_learning.job.compression import CodecChoice
from fog_learning.job.compression_scheme import Scheme
from fog_learning.serving.inference import packing
from fog_learning.training.segments import pack_activations, unpack_activations
from fog_learning.validation.job_reader import job_from, resolve_method
from support.few import example_count
from support.serving import serving_job

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

NAMES = [
    *(f"quantize {bits}" for bits in (8, 4, 2, 1)),
    "topk 0.02",
    "topk 0.2",
    "topk 1",
    "ternary 0.1",
    "ternary 0.5",
]
BACKEND: Any = SimpleNamespace(device="cpu", dtype=torch.float32)
SIGNED = np.random.default_rng(0).normal(size=(6, 301)).astype(np.float32)
MIXED = (
    np.where(np.arange(6)[:, None] % 2, SIGNED, np.maximum(SIGNED, 0))
    * np.logspace(-9, 6, 6, dtype=np.float32)[:, None]
)


def round_trip(rows: Any, name: str) -> Any:
    scheme = Scheme.parse(name)
    content = encode_rows(rows, scheme)
    assert content is not None and content.shape == (len(rows), coded_row_bytes(scheme, rows.shape[1]))
    return decode_rows(content, rows.shape[1], scheme)


def errors(rows: Any, name: str) -> Any:
    return np.linalg.norm(round_trip(rows, name) - rows, axis=1) / np.linalg.norm(rows, axis=1)


@pytest.mark.parametrize("name", NAMES)
def test_no_row_depends_on_the_others(name: str) -> None:
    assert np.array_equal(round_trip(MIXED, name), np.concatenate([round_trip(row[None], name) for row in MIXED]))


@pytest.mark.parametrize(
    ("bits", "signed", "rectified"), [(8, 0.01, 0.004), (4, 0.2, 0.08), (2, 0.38, 0.25), (1, 0.64, 0.43)]
)
def test_rows_without_a_negative_value_spend_no_bit_on_signs(bits: int, signed: float, rectified: float) -> None:
    error = errors(MIXED, f"quantize {bits}")
    assert error[::2].max() < rectified < error[1::2].min() and error.max() < signed


TABLES = arrays(
    np.float32,
    st.tuples(st.integers(1, 3), st.integers(1, 40)),
    elements=st.just(0.0) | st.integers(-999, 999).map(float),
)


@settings(max_examples=example_count(60))
@given(TABLES, st.floats(0.01, 1))
def test_topk_and_ternary_keep_the_largest_of_each_row(rows: Any, fraction: float) -> None:
    count = max(1, round(float(f"{fraction:.3f}") * rows.shape[1]))
    for row, top, signs in zip(
        rows, round_trip(rows, f"topk {fraction:.3f}"), round_trip(rows, f"ternary {fraction:.3f}"), strict=True
    ):
        sent = top != 0
        assert sorted(np.abs(row[sent])) == [value for value in sorted(np.abs(row))[-count:] if value]
        assert np.allclose(top, row * sent, rtol=1e-3)
        assert np.allclose(signs, np.sign(row) * sent * np.abs(row[sent]).sum() / max(1, sent.sum()))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("size", [1, 7, 100])
def test_any_bytes_of_a_row_decode_and_leave_the_other_rows_alone(name: str, size: int) -> None:
    scheme, random = Scheme.parse(name), np.random.default_rng(size)
    good = encode_rows(SIGNED[:1, :size], scheme)
    assert good is not None
    noise = random.integers(256, size=(300, good.shape[1]), dtype=np.uint8)
    content = np.concatenate(
        [noise, good ^ noise * (random.random(noise.shape) < 2 / good.size), good | 255, good & 0, good]
    )
    content.flags.writeable = False
    rows = decode_rows(content, size, scheme)
    assert np.array_equal(rows[-1], decode_rows(good, size, scheme)[0])
    if not scheme.is_dense:
        assert ((np.nan_to_num(rows) != 0).sum(1) <= max(1, round(scheme.amount * size))).all()


@pytest.mark.parametrize(
    "positions", ["000f", "f00c", "3303", "1303"], ids=["too many", "beyond", "twice", "descending"]
)
def test_a_row_with_impossible_positions_is_not_a_number(positions: str) -> None:
    """Two of 40 positions: four low bits each, then four bits for the high parts."""
    good, bad = (np.frombuffer(bytes.fromhex(f"0000803f {each} 00"), np.uint8) for each in ("3103", positions))
    rows = decode_rows(np.stack([good, bad]), 40, Scheme("ternary", 0.05))
    assert np.flatnonzero(rows[0]).tolist() == [1, 3] and np.isnan(rows[1]).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("wire", "steps"), [("float16", 1), ("int8", 127)])
def test_float16_and_int8_activations_keep_the_format_of_release_0_1_0(
    wire: Any, steps: int, dtype: torch.dtype
) -> None:
    values = torch.from_numpy(np.concatenate([MIXED, 0 * MIXED[:1]])).to(dtype).reshape(7, 7, 43)
    scale = values.flatten(1).abs().amax(1).div(steps).clamp_min(torch.finfo(torch.float32).tiny)
    scaled, sent = values / scale[:, None, None], pack_activations("z", values, wire)
    expected = {"z": scaled.half() if wire == "float16" else scaled.round().to(torch.int8), "z.scale": scale.float()}
    torch.testing.assert_close(sent, expected, rtol=0, atol=0)


def test_training_and_serving_encode_alike_and_send_non_finite_rows_uncompressed() -> None:
    codec, tensor = CodecChoice(quantize=2), TensorSpec("z", "FP32", (-1, 7, 43))
    for flat, expected in ((MIXED, round_trip(MIXED, "quantize 2")), (MIXED + np.inf, MIXED + np.inf)):
        rows = flat.reshape(6, 7, 43)
        sent = packing.pack_tensor(rows, "quantize 2")
        assert sent.fits(tensor, codec) and np.array_equal(
            packing.unpack_tensor(sent, tensor, "quantize 2"), expected.reshape(rows.shape)
        )
        assert np.array_equal(
            unpack_activations("z", pack_activations("z", torch.from_numpy(rows), codec), BACKEND, codec),
            expected.reshape(rows.shape),
        )


@pytest.mark.parametrize("other", ["float32", "int8", CodecChoice(quantize=4)])
def test_rows_of_another_codec_than_the_jobs_are_refused(other: Any) -> None:
    assert not packing.pack_tensor(MIXED, "quantize 2").fits(TensorSpec("z", "FP32", (-1, 301)), other)
    with pytest.raises(OpError, match=r"do not fit method\.wire"):
        unpack_activations("z", pack_activations("z", torch.from_numpy(MIXED), CodecChoice(quantize=2)), BACKEND, other)


def test_few_bytes_cannot_announce_a_huge_tensor() -> None:
    codec, size = CodecChoice(ternary=1e-12), 1 << 40
    sent = {
        "z": torch.empty(0, size),
        "z.coded": torch.zeros(1, coded_row_bytes(codec.scheme, size), dtype=torch.uint8),
    }
    with pytest.raises(OpError, match="do not fit"):
        unpack_activations("z", sent, BACKEND, codec)


@pytest.mark.parametrize("method", ["fcddt", "fpl", "serve"])
@pytest.mark.parametrize(
    ("codec", "reason"),
    [
        ({"lowrank": 4}, ": lowrank compresses model updates"),
        ({"tcs": 0.1}, ": tcs compresses model updates"),
        ({"quantize": 4, "rounding": "stochastic"}, ".rounding: "),
        ("sign", ".*'sign'"),
    ],
)
def test_a_codec_that_cannot_code_a_row_is_refused_by_name(method: str, codec: Any, reason: str) -> None:
    key = "activations" if method == "serve" else "wire"
    spec = serving_job() if method == "serve" else {"name": "cut", "model": {"name": "cnn"}, "data": {"name": "digits"}}
    with pytest.raises(ConfigError, match=f"method.{key}{reason}"):
        resolve_method(job_from({**spec, "method": {"name": method, key: codec}}))
