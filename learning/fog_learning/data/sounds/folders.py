"""Load a data set from folders of recordings, which are laid out like folders of images.

All nodes must make the same examples without seeing each other's files. The sample rate is therefore fixed, and the
length is that of the model or one second. A job that finds anomalies needs no folders for classes.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fog_common.wire.data.media import MAX_SAMPLE_COUNT, SoundInput
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_in_memory
from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.class_folders import (
    FileKind,
    files_by_class,
    files_of,
    find_part_roots,
    folder_labels,
    no_class_folders_error,
    unused_file_notes,
    usable_files,
    walk_files,
)
from fog_learning.data.ids import try_parse_ids
from fog_learning.data.labels import Labels, labels_as_targets, merged_labels_note
from fog_learning.data.lazy import lazy_rows
from fog_learning.data.recording_holdout import split_by_recording
from fog_learning.data.sound import SOUND_SUFFIXES
from fog_learning.data.sounds.clips import ClipReader
from fog_learning.data.train_test import HOLDOUT_FRACTION, LabelledRows, assemble_dataset, refuse_column_options

RECORDINGS: Final = FileKind("recordings", SOUND_SUFFIXES, "wav, flac or ogg")
SAMPLE_RATE: Final = 16_000
"""The usual rate for speech and for the sounds of machines."""
SEARCH_DEPTH: Final = 4
"""How many levels of folders are searched to tell whether a data set has recordings."""


def holds_recordings(path: Path) -> bool:
    """Whether `path` is a recording, or a folder with one somewhere below it."""
    try:
        return any(map(RECORDINGS.matches, walk_files(path, SEARCH_DEPTH) if path.is_dir() else [path]))
    except OSError:  # whichever loader needs that folder reports it
        return False


def holds_mostly_recordings(path: Path) -> bool:
    """Whether other files at `path` are likely to accompany the recordings, as a list of them or a licence does."""
    is_recording = [*map(RECORDINGS.matches, walk_files(path, SEARCH_DEPTH))] if path.is_dir() else []
    return sum(is_recording) >= max(2, len(is_recording) / 2)


def is_sound_shape(shape: tuple[int, ...]) -> bool:
    return len(shape) == 2 and shape[0] == 1 and shape[1] <= MAX_SAMPLE_COUNT


def load_sound_folders(name: str, path: Path, options: LoadOptions) -> Dataset:
    """Load the recordings at `path`. The data set's notes count the files that are broken, skipped or cut.

    Raises:
        NoClassFolders: The job needs labels, and the recordings have none.
        DataError: No recording can be read, or the job's settings do not suit recordings.
    """
    refuse_column_options(path, options)
    sound = _sound_input(path, options.input_shape)
    roots, unused_folders = [path], list[Path]()
    if path.is_dir():
        roots, unused_folders = find_part_roots(path, RECORDINGS, flat_parts=True)
    classes_by_part = [_recordings_by_class(root, options.labelled) for root in roots]
    classes_by_part, left_out, notes = usable_files(roots, classes_by_part, options)
    roots = roots[: len(classes_by_part)]
    files = files_of(*classes_by_part)
    reader = ClipReader(path if path.is_dir() else path.parent, files, sound, options)
    if not (options.private and options.labelled):
        sound = SoundInput(sound.rate, sound.length, min_length=reader.min_length)
    parts = []
    remaining_rows = lazy_rows(reader, sum(reader.clip_counts.values()))
    for root, classes in zip(roots, classes_by_part, strict=True):
        parts.append(_build_part(root, classes, reader.clip_counts, remaining_rows, options))
        remaining_rows = remaining_rows[len(parts[-1].x) :]
    notes += [*merged_labels_note(path, (name for classes in classes_by_part for name in classes)), *reader.notes]
    if path.is_dir():
        notes += unused_file_notes(path, RECORDINGS, files + left_out, unused_folders)
    train, test = parts[0], parts[1] if len(parts) > 1 else None
    holds_out_clips = test is None and options.hold_out_test and train.groups is not None
    hold_out_files = options.hold_out_test and not holds_out_clips
    dataset = assemble_dataset(name, path, train, test, notes=tuple(notes), hold_out_test=hold_out_files)
    dataset = _note_single_recordings(replace(dataset, sound=sound), has_test_part=test is not None)
    if holds_out_clips:
        dataset = _with_test_part(dataset)
    return _read_into_memory(dataset) if options.read_mode == "whole" else dataset


def _sound_input(path: Path, shape: tuple[int, ...]) -> SoundInput:
    if shape and not is_sound_shape(shape):
        advice = f"set model.input_shape to [1, SAMPLES], such as [1, {SAMPLE_RATE}] for one second"
        raise DataError(f"{path} holds recordings, not examples of shape {list(shape)}; {advice}", advice)
    return SoundInput(SAMPLE_RATE, shape[1] if shape else SAMPLE_RATE)


def _recordings_by_class(root: Path, labelled: bool) -> dict[str, list[Path]]:
    """Map each class to its recordings. Without labels, all belong to one class, in whatever folders they lie."""
    if not labelled:
        return {"": RECORDINGS.files_below(root) if root.is_dir() else [root]}
    classes = files_by_class(root, RECORDINGS) if root.is_dir() else {}
    if not any(classes.values()):
        raise no_class_folders_error(root, RECORDINGS)
    return classes


def _build_part(
    root: Path, classes: dict[str, list[Path]], clip_counts: dict[Path, int], rows: Array, options: LoadOptions
) -> LabelledRows:
    """Return a part, whose clips are the first of `rows`."""
    files = [file for file in files_of(classes) if file in clip_counts]
    recordings = np.repeat(np.arange(len(files)), np.array([clip_counts[file] for file in files], np.int64))
    file_labels = folder_labels(root, classes, clip_counts)
    labels = Labels(file_labels.index[recordings], file_labels.names)
    y = labels_as_targets(root, labels) if options.regression else labels
    part = LabelledRows(root, rows[: len(recordings)], y if options.labelled else None)
    if len(recordings) > len(files):
        return replace(part, groups=recordings)
    ids, reason = try_parse_ids(f"{root}, names of the recordings", [file.stem for file in files], required=False)
    return replace(part, ids=ids, no_ids_reason=reason)


def _note_single_recordings(dataset: Dataset, has_test_part: bool) -> Dataset:
    """Add a note if all clips of a class come from one recording, which must then be both trained and tested on."""
    if dataset.groups is None or has_test_part:
        return dataset
    classes = dataset.train_y if dataset.train_y.dtype.kind == "i" else np.zeros(len(dataset.train_y))
    recordings_by_class = (dataset.groups[classes == label] for label in np.unique(classes))
    if not any(len(recordings) > 1 and recordings[0] == recordings[-1] for recordings in recordings_by_class):
        return dataset
    note = (
        f"{dataset.origin}: where all examples of a class come from one recording, its end is held out, "
        "which makes the model look better than it is; add recordings from other occasions"
    )
    return replace(dataset, notes=(*dataset.notes, note))


def _with_test_part(dataset: Dataset) -> Dataset:
    split = split_by_recording(dataset, np.arange(len(dataset.train_y)), HOLDOUT_FRACTION)
    assert split is not None, "a recording with several clips can always be divided"
    train, test = split
    return replace(dataset.select_training_rows(train), test_x=dataset.train_x[test], test_y=dataset.train_y[test])


def _read_into_memory(dataset: Dataset) -> Dataset:
    count = len(dataset.train_y) + len(dataset.test_y)
    check_fits_in_memory(f"{dataset.origin} with {count} clips", 4 * count * dataset.input_shape[1])
    return replace(dataset, train_x=np.asarray(dataset.train_x), test_x=np.asarray(dataset.test_x))
