"""WAV files as the samples that a model takes."""

from __future__ import annotations

import io
import random

import numpy as np
import pytest
from scipy.io import wavfile

from fog_common.wire.data.media import SoundInput
from fog_learning.data.sound import BadSound, decode_sound
from support.wav import chunk, compressed, tone, wav

WANTED = SoundInput(16_000, 1600)
TONE = tone(440, 16_000)
INNER = slice(100, -100)
"""Away from the ends, where a tone starts and stops abruptly."""


@pytest.mark.parametrize("extensible", [False, True])
@pytest.mark.parametrize(
    ("bits", "floats"), [(8, False), (16, False), (24, False), (32, False), (32, True), (64, True)]
)
def test_every_sample_format_gives_the_same_tone(bits, floats, extensible):
    samples = decode_sound(wav(TONE, bits=bits, floats=floats, extensible=extensible), WANTED)
    assert samples.dtype == np.float32
    assert np.abs(samples - TONE).max() <= max(2.0**-bits, 1e-7)


@pytest.mark.parametrize(("dtype", "peak"), [("i2", 2**15), ("i4", 2**31), ("f4", 1)])
def test_wav_files_written_by_scipy_are_read(dtype, peak):
    wavfile.write(file := io.BytesIO(), 16_000, (TONE * peak).astype(dtype))
    assert np.abs(decode_sound(file.getvalue(), WANTED) - TONE).max() < 1e-4


def test_channels_are_averaged():
    assert np.abs(decode_sound(wav(np.stack([TONE, np.zeros(1600)], 1)), WANTED) - TONE / 2).max() < 1e-4


@pytest.mark.parametrize("rate", [8000, 11_025, 22_050, 44_100, 44_101, 48_000, 192_000])
def test_resampling_preserves_a_tone(rate):
    assert np.abs(decode_sound(wav(tone(3000, rate), rate), WANTED) - tone(3000, 16_000))[0, INNER].max() < 1e-3


@pytest.mark.parametrize(("rate", "hertz"), [(48_000, 8300), (44_100, 15_000)])
def test_a_tone_that_the_new_rate_cannot_hold_is_removed(rate, hertz):
    assert np.abs(decode_sound(wav(tone(hertz, rate), rate), WANTED))[0, INNER].max() < 1e-4


@pytest.mark.parametrize("rate", [16_000, 44_100])
def test_a_short_file_is_padded_and_a_long_one_is_heard_to_its_end(rate):
    (short,), long = (decode_sound(wav(tone(440, rate, seconds), rate), WANTED) for seconds in (0.05, 0.925))
    assert np.abs(short - TONE)[100:700].max() < 1e-3
    assert not short[800:].any()
    assert len(long) == 10
    assert np.abs(long - TONE)[:-1, 100:-100].max() < 1e-3
    late_click = np.r_[np.zeros(rate // 8 - 50), np.ones(50) / 2]
    assert decode_sound(wav(late_click, rate), WANTED).max(1).round(1).tolist() >= [0, 0.5]


@pytest.mark.parametrize(
    "form",
    [
        {"size": 0},
        {"size": 0xFFFFFFFF},
        {"size": 0x7FFFFFFF},
        {"size": 0x7FFFF000},
        {"before": chunk(b"LIST", b"odd") + chunk(b"fact", bytes(4))},
        {"before": chunk(b"JUNK", b"") * 2000},
        {"after": chunk(b"LIST", b"tags")},
    ],
)
def test_streaming_sizes_and_extra_chunks_do_not_change_the_samples(form):
    wanted = SoundInput(16_000, 2000)
    assert np.array_equal(decode_sound(wav(TONE, **form), wanted), decode_sound(wav(TONE), wanted))


def test_rf64_data_ends_at_the_size_in_the_ds64_chunk():
    sizes = chunk(b"ds64", np.array([0, 3200, 1600], "<u8").tobytes() + bytes(4))
    content = b"RF64" + wav(TONE, size=0xFFFFFFFF, before=sizes, after=chunk(b"LIST", b"tags"))[4:]
    wanted = SoundInput(16_000, 2000)
    assert np.array_equal(decode_sound(content, wanted), decode_sound(wav(TONE), wanted))


def test_24_bits_that_are_stored_in_32_are_read():
    content = wav(TONE, bits=32)
    assert np.array_equal(decode_sound(content[:34] + b"\x18" + content[35:], WANTED), decode_sound(content, WANTED))


@pytest.mark.parametrize(
    ("form", "error"), [(("FLAC", "PCM_16"), 1e-4), (("OGG", "VORBIS"), 0.03), (("OGG", "OPUS"), 0.03)]
)
def test_flac_and_ogg_give_the_clips_of_the_wav_file(form, error):
    stereo = np.stack([tone(437, 48_000, 0.95), tone(1234, 48_000, 0.95)], 1)
    found, expected = (decode_sound(file, WANTED) for file in (compressed(stereo, *form, 48_000), wav(stereo, 48_000)))
    assert found.shape == (10, 1600) and np.sqrt(np.square(found - expected).mean(1)).max() < error


def test_a_small_file_that_unpacks_to_too_many_samples_is_refused(monkeypatch):
    monkeypatch.setattr("fog_learning.data.sound.MAX_DECOMPRESSED_VALUES", 100_000)
    assert len(decode_sound(compressed(np.zeros((16_000, 2))), WANTED)) == 10
    with pytest.raises(BadSound, match="too long for one answer"):
        decode_sound(compressed(np.zeros((16_000, 8))), WANTED)


FLAC = compressed(TONE)
BAD = {
    "is empty": b"",
    "is truncated: it has 3100 of 3200": wav(TONE)[:-100],
    "is truncated or damaged": wav(TONE)[:30],
    "is compressed as ULAW": wav(TONE, bits=8, tag=7),
    "is not a WAV, FLAC or Ogg file": b"RIFF\0\0\0\0WEBP" + bytes(50),
    "convert it": compressed(TONE, "AIFF", "PCM_16"),
    "copy all of it": compressed(np.tile(TONE, 20))[:-500],
    "does not state its length": FLAC[:22] + bytes(4) + FLAC[26:],
    "damaged, or does not": FLAC[:21] + bytes([FLAC[21] | 15]) + FLAC[22:],  # claims to last for weeks
    "has no samples": wav([], after=chunk(b"LIST", b"tags")),
    "damaged": wav(TONE, 0),
    "save it again": wav(TONE, 4_000_000_000),
    "over 768000 samples a second": wav(TONE, 800_000),
    "not finite": wav([0, np.nan], bits=32, floats=True),
    "far outside -1 to 1": wav(TONE * 32768, bits=32, floats=True),
}


@pytest.mark.parametrize("reason", BAD)
def test_a_bad_sound_file_is_refused_with_the_reason(reason):
    with pytest.raises(BadSound, match=reason):
        decode_sound(BAD[reason], WANTED)


def test_a_mutated_header_gives_samples_or_an_error():
    rng, wanted = random.Random(0), SoundInput(16_000, 50)
    for _ in range(300):
        content = bytearray(wav(TONE[:60], extensible=rng.random() < 0.5))
        content[rng.randrange(68)] = rng.choice([0, 1, 3, 255, rng.randrange(256)])
        try:
            samples = decode_sound(bytes(content), wanted)
        except BadSound:
            continue
        assert samples.shape[1:] == (50,) and np.isfinite(samples).all()
