"""The WAV files about which `predict` and `infer` ask a model that takes sound."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.media import SoundInput
from fog_learning.data.labels import word
from fog_learning.data.requests.prediction_inputs import Asked
from fog_learning.data.sound import BadSound, read_wav
from fog_learning.data.train_test import visible
from fog_learning.serving.inference.media import sound_bytes

SOUND_SUFFIXES: Final = (".wav", ".wave", ".flac", ".mp3", ".ogg", ".oga", ".opus", ".m4a", ".aac", ".webm", ".aif", ".aiff")
"""Only WAV is read, but the others get an error that says so."""


def asked_sounds(place: Path, sound: SoundInput) -> Asked | None:
    """Rows whose x holds each path: of one file, of those in a folder, or in its subfolders, whose names are labels. None for other files."""
    if not place.is_dir():
        return _asked({place.name: place}, (), sound) if place.suffix.lower() in SOUND_SUFFIXES else None
    try:
        direct = _sounds_in(place)
        files = direct or [file for folder in visible(place) if folder.is_dir() for file in _sounds_in(folder)]
    except OSError as error:
        raise ConfigError(f"{error.filename} cannot be read: {error.strerror}") from None
    if not files:
        raise ConfigError(f"{place} holds no WAV file, neither itself nor in a subfolder for each class")
    labels = () if direct else tuple(word(file.parent.name) for file in files)
    return _asked({str(file.relative_to(place)): file for file in files}, labels, sound)


def _sounds_in(folder: Path) -> list[Path]:
    return [file for file in visible(folder) if file.suffix.lower() in SOUND_SUFFIXES and file.is_file()]


def _asked(files: dict[str, Path], labels: tuple[str, ...], sound: SoundInput) -> Asked:
    seconds = sound.length / sound.rate
    longer = [name for name, file in files.items() if _seconds(file) > seconds + 1 / sound.rate]
    others = f" and of {len(longer) - 1} more" if len(longer) > 1 else ""
    notes = (f"the model takes {seconds:.3g} s, so it got only the start of {longer[0]}{others}",) if longer else ()
    return Asked(np.array([*files.values()], object), tuple(files), labels, notes=notes)


def _seconds(file: Path) -> float:
    try:
        return read_wav(sound_bytes(file)).seconds
    except BadSound as error:
        raise ConfigError(f"{file} {error}") from None
