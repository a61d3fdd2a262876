"""Finds and checks the recordings that `fogctl predict` and `fogctl infer` pass to a model that takes WAV files.

The model takes a fixed number of audio samples (`SoundInput.length`), so the user gets a note about shorter recordings.
"""

from __future__ import annotations

from io import BytesIO
from pathlib import Path

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.media import SoundInput
from fog_learning.data.labels import normalise_label
from fog_learning.data.requests.prediction_inputs import PredictionInputs
from fog_learning.data.sound import SOUND_SUFFIXES as SOUND_SUFFIXES  # noqa: PLC0414
from fog_learning.data.sound import BadSound, read_wav
from fog_learning.data.train_test import list_visible
from fog_learning.serving.inference.media import read_sound_file


def load_sound_samples(path: Path, sound: SoundInput) -> PredictionInputs | None:
    """Return inputs whose `x` holds the path of each recording, or None if `path` is some other kind of file.

    `path` is one recording, a folder of recordings, or a folder with a subfolder for each label.
    """
    if not path.is_dir():
        return _sound_samples({path.name: path}, (), sound) if path.suffix.lower() in SOUND_SUFFIXES else None
    try:
        top_level_files = _sounds_in(path)
        files = top_level_files or [
            file for folder in list_visible(path) if folder.is_dir() for file in _sounds_in(folder)
        ]
    except OSError as error:
        raise ConfigError(f"{error.filename} cannot be read: {error.strerror}") from None
    if not files:
        raise ConfigError(f"{path} holds no WAV file, neither itself nor in a subfolder for each class")
    labels = () if top_level_files else tuple(normalise_label(file.parent.name) for file in files)
    return _sound_samples({str(file.relative_to(path)): file for file in files}, labels, sound)


def _sounds_in(folder: Path) -> list[Path]:
    return [file for file in list_visible(folder) if file.suffix.lower() in SOUND_SUFFIXES and file.is_file()]


def _sound_samples(files: dict[str, Path], labels: tuple[str, ...], sound: SoundInput) -> PredictionInputs:
    seconds = sound.length / sound.rate
    durations_s = {name: _wav_duration_s(file) for name, file in files.items()}
    # A recording may be off by one audio sample, which lasts 1 / rate seconds.
    shorter = [name for name, duration_s in durations_s.items() if duration_s < (sound.length - 1) / sound.rate]
    notes = []
    if shorter:
        notes.append(
            f"the model takes {seconds:.3g} s, so silence was added at the end of {_first_and_others(shorter)}, "
            "which can change the answer or look like an anomaly"
        )
    return PredictionInputs(np.array([*files.values()], object), tuple(files), labels, notes=tuple(notes))


def _first_and_others(names: list[str]) -> str:
    return f"{names[0]} and of {len(names) - 1} more" if len(names) > 1 else names[0]


def _wav_duration_s(file: Path) -> float:
    try:
        return read_wav(BytesIO(read_sound_file(file))).seconds
    except BadSound as error:
        raise ConfigError(f"{file} {error}") from None
