"""Spectral features are part of stored models. These tests pin their definition, in numpy and in ONNX."""

import numpy as np
import pytest
from onnx import TensorProto
from scipy import signal, stats

from fog_learning.models.spectral import spectral_features
from fog_learning.models.spectral_layout import spectral_layout, spectral_width
from fog_learning.serving.export.graph import GraphWriter, batched_value_info
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.screening import screen_model
from fog_learning.serving.export.zoo import write_spectral

SOUND_EDGES = [
    *range(0, 48, 2),
    *range(48, 72, 3),
    *range(72, 112, 5),
    *range(112, 176, 8),
    *range(176, 288, 14),
    *range(288, 512, 28),
]


def by_scipy(channel, starts, frame_length, padded_length, edges, floor):
    """Return one channel's features by kind, computed frame by frame."""
    centred = channel - channel.mean()
    deviation = (channel.var() + 1e-6) ** 0.5
    window = signal.windows.hann(2 * frame_length + 1)[1::2]
    power = []
    for start in starts:
        frame = centred[start : start + frame_length]
        _, density = signal.periodogram(frame, 1, window, padded_length, detrend=False, return_onesided=False)
        coefficients = 2 * density[: padded_length // 2 + 1] / padded_length
        power.append([band.sum() + floor for band in np.split(coefficients, edges[1:])])
    kinds = [[channel.mean()], [deviation], [np.log(deviation)], [stats.moment(channel, 3) / deviation**3]]
    kinds.append(np.log(np.mean(power, 0)))
    if len(starts) > 1:
        groups = [group.sum(1) for group in np.split(np.array(power), len(edges) // 8, axis=1)]
        kinds.append([np.log1p(stats.moment(channel, 4) / deviation**4)])
        kinds.append([np.log(group.max() / group.mean()) for group in groups])
        kinds.append([np.log(stats.gmean(group) / group.mean()) for group in groups])
    return kinds


@pytest.mark.parametrize(
    ("shape", "layout"),
    [
        ((2, 17), ([0], 17, 64, [0, 1, 2, 3, 4, 7, 11, 18], 1e-5)),
        ((3, 128), ([0], 128, 128, [0, 2, 4, 6, 9, 14, 22, 36], 1e-5)),
        ((1, 255), ([0], 255, 256, [0, 4, 8, 12, 18, 28, 44, 72], 1e-5)),
        ((2, 337), ([0, 52, 104, 156, 209], 128, 128, [0, 2, 4, 6, 9, 14, 22, 36], 1e-5)),
        ((1, 4096), (range(0, 3073, 512), 1024, 1024, SOUND_EDGES, 1e-5 / 512)),
    ],
)
def test_the_features_are_those_that_scipy_computes(shape, layout):
    x = np.random.default_rng(0).exponential(size=shape).cumsum(1) % 3
    channels = [by_scipy(channel, *layout) for channel in x]
    by_kind = [values for kind in zip(*channels, strict=True) for values in kind]
    deviations = np.sqrt(x.var(1) + 1e-6)
    correlations = np.atleast_2d(np.cov(x, bias=True)) / np.outer(deviations, deviations)
    expected = np.concatenate([*by_kind, correlations[np.triu_indices(len(x), 1)]])
    assert spectral_features(x[None])[0] == pytest.approx(expected, rel=1e-9, abs=1e-9)


def test_a_tone_has_its_variance_in_its_band():
    features = spectral_features(3 + 2 * np.sin(2 * np.pi * 18 * np.arange(128) / 128)[None, None])[0]
    assert features[:4] == pytest.approx([3, 2**0.5, np.log(2) / 2, 0], abs=1e-6)
    assert np.exp(features[4:]) - 1e-5 == pytest.approx([0, 0, 0, 0, 0, 2, 0, 0], abs=1e-9)


def test_a_knock_differs_from_steady_noise_of_the_same_power():
    steady = np.random.default_rng(0).normal(size=16_000)
    knock = steady * np.where(abs(np.arange(16_000) - 9000) < 100, 20, 1)
    features = spectral_features(np.stack([steady, knock / knock.std()])[:, None])
    steady_peaks, knock_peaks = features[:, 69:77]
    assert knock_peaks.min() > steady_peaks.max() + 1


def test_many_channels_get_fewer_bands_and_pairs():
    shapes = [(1, 16), (9, 128), (1, 16_000), (1, 1 << 23), (16, 128), (17, 128), (100, 128), (100, 16_000)]
    assert [spectral_width(*shape) for shape in shapes] == [12, 144, 85, 85, 312, 339, 1397, 1697]
    assert spectral_layout(100, 128).pairs[:4] == ((0, 1), (0, 2), (1, 2), (1, 3))
    assert spectral_layout(40, 4096).band_starts[:12] == (0, 5, 10, 16, 21, 26, 32, 37, 42, 48, 56, 64)


def test_the_features_of_an_example_do_not_depend_on_its_batch():
    x = np.random.default_rng(0).normal(size=(5, 1, 50_001))
    assert spectral_features(x) == pytest.approx(np.vstack([spectral_features(row[None]) for row in x]), rel=1e-12)
    assert spectral_features(x[:0]).shape == (0, 85)


@pytest.mark.parametrize("shape", [(1, 16), (3, 17), (9, 128), (2, 255), (100, 337), (3, 2049), (1, 48_001)])
def test_the_graph_computes_the_same_features(shape):
    writer = GraphWriter()
    output = write_spectral(writer, "input", shape, "features")
    writer.graph.input.append(batched_value_info("input", TensorProto.FLOAT, shape))
    writer.graph.output.append(batched_value_info(output, TensorProto.FLOAT, (spectral_width(*shape),)))
    content = writer.proto.SerializeToString()
    screen_model(content)
    assert len(content) < 30_000
    x = np.random.default_rng(0).normal(size=(5, *shape)).astype(np.float32)
    x[0] = 0
    x[1] = 12_345.678
    x[2] += 1e5
    x[3] = 1000 * np.sin(0.3 * np.arange(shape[1]))
    session = ProbeSession(content)
    for batch in (x, x[4:]):
        assert session.run({"input": batch})[0] == pytest.approx(spectral_features(batch), rel=1e-6, abs=1e-5)
