"""A recording is never filled up with silence unnoticed, unless the model has learned that silence."""

import wave

import pytest
from msgspec import UNSET

from fog_common.wire.data.media import SoundInput
from foglearn.answers.media_rows import load_sound_samples


@pytest.mark.parametrize(("samples", "min_length", "notes"), [(4000, UNSET, 1), (8000, UNSET, 0), (4000, 3000, 0)])
def test_a_model_without_a_least_length_says_that_silence_was_added(tmp_path, samples, min_length, notes):
    with wave.open(str(tmp_path / "hum.wav"), "wb") as recording:
        recording.setparams((1, 2, 8000, 0, "NONE", ""))
        recording.writeframes(bytes(2 * samples))
    inputs = load_sound_samples(tmp_path, SoundInput(8000, 8000, min_length=min_length))
    assert ["silence was added to hum.wav" in note for note in inputs.notes] == [True] * notes
