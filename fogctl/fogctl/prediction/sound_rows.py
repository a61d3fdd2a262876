"""Finds and checks the recordings that `fogctl predict` and `fogctl infer` pass to a model that takes WAV files."""

from __future__ import annotations

from io import BytesIO
from pathlib import Path

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.media import SoundInput
from fog_common.wire.text import format_list
from fog_learning.data.labels import normalise_label
from fog_learning.data.requests.prediction_inputs import PredictionInputs
from fog_learning.data.sound import SOUND_SUFFIXES as SOUND_SUFFIXES  # noqa: PLC0414
from fog_learning.data.sound import BadSound, read_recording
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
    padded = []
    for name, file in files.items():
        try:
            recording = read_recording(BytesIO(read_sound_file(file)), sound)
        except BadSound as error:
            raise ConfigError(f"{file} {error}") from None
        if not sound.min_length and recording.seconds < (sound.length - 1) / sound.rate:
            padded.append(name)
    note = (
        f"the model takes {sound.length / sound.rate:.3g} s, so silence was added to {format_list(padded, 3)}, "
        "which can change the answer or look like an anomaly"
    )
    return PredictionInputs(np.array([*files.values()], object), tuple(files), labels, notes=(note,) if padded else ())
