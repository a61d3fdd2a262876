"""Reads the input rows of `fogctl predict` and `fogctl infer`, and turns a model's outputs into an answer for each row.

A row is one sample, and its answer is the predicted class or value. The rows come from files or from standard input. A
model may have several sources, which are named inputs that can each come from a separate file. This module does not
need torch.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import msgspec
import numpy as np

from fog_agent.worker.http.request import ParsedRequest, parse_request
from fog_agent.worker.request_errors import HttpError
from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import InputColumn
from fog_common.wire.data.media import TextInput
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data import LoadOptions
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.labels import label_for_model, normalise_label
from fog_learning.data.merged_classes import spelling_key
from fog_learning.data.requests.prediction_inputs import PredictionInputs, load_prediction_inputs
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.flat_answers import rounded_box
from fog_learning.serving.inference.scores import softmax
from fogctl.prediction.video_source import refuse_videos

ALL_SOURCES: Final = ""
"""Takes the place of a source's name when one file provides the rows for all sources."""
SUFFIX_BY_MAGIC_BYTES: Final = {
    rb"\x89PNG": ".png",
    rb"\xff\xd8": ".jpg",
    rb"(?s)(RIFF|RF64)....WAVE|fLaC\0|OggS\0|ID3[\2-\4]": ".wav",
    rb"(?s)\0\0..ftyp|\x1aE\xdf\xa3|RIFF....AVI ": ".mp4",
    rb"\x93NUMPY": ".npy",
    rb"(?s)PK\x03\x04.*xl/workbook": ".xlsx",
    rb"PK\x03\x04": ".npz",
    rb"\x1f\x8b": ".csv.gz",
    rb"PAR1": ".parquet",
    rb"(\xef\xbb\xbf)?\s*\{[^\n]*\}\s*\n\s*\{": ".jsonl",
    rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff)?[\s\0]*[\[{]": ".json",
    rb"": ".csv",
}
"""Maps a pattern for the first bytes of standard input to the suffix of that format. The first match wins.

FLAC, Ogg and MP3 are passed on as .wav, so that they get the error that only WAV can be read. Likewise, videos
are passed on as .mp4.
"""


def parse_table_format(settings: Sequence[str]) -> TableFormat:
    """Parse the `--format KEY=VALUE` options, which say how a table file is written.

    `missing` and `not_missing` take lists of the texts that must, or must not, be read as missing values. Raises
    ConfigError for an unknown key or an invalid value.
    """
    pairs = (setting.partition("=") for setting in settings)
    try:
        return msgspec.convert(
            {key: value.split(",") if key in ("missing", "not_missing") else value for key, _, value in pairs},
            TableFormat,
            strict=False,
        )
    except msgspec.ValidationError as error:
        keys = ", ".join(TableFormat.__struct_fields__)
        raise ConfigError(
            f"--format: {error}; expected KEY=VALUE with one of the keys {keys}; see `fogctl docs tables`"
        ) from None


def predict_with_stdin(
    file_args: Sequence[str], predict: Callable[[Sequence[str]], dict[str, Any]], text: TextInput | None = None
) -> dict[str, Any]:
    """Call `predict` with the file arguments, replacing `-` with a temporary file that holds standard input.

    Notes and errors are reworded to refer to what the user typed. `text` is given for a text model. Standard input then
    has one text on each line, unless its first line is a header with the model's text column.
    """
    uses_stdin = list(file_args) == ["-"]
    with _stdin_as_file(text) if uses_stdin else nullcontext("") as file:

        def in_user_terms(message: str) -> str:
            """Replace the temporary file's name, and name the option --format in place of the job file's key."""
            if uses_stdin:
                message = message.replace(file, "standard input")
            return message.replace("data.format.", "--format ")

        try:
            predictions = predict([file] if uses_stdin else file_args)
        except ConfigError as error:
            if in_user_terms(str(error)) == str(error):
                raise
            raise ConfigError(in_user_terms(str(error))) from None
    reworded = predictions | {"notes": [*map(in_user_terms, predictions["notes"])]}
    if uses_stdin and "file" in predictions:
        reworded["file"] = "-"
    return reworded


@contextmanager
def _stdin_as_file(text: TextInput | None) -> Iterator[str]:
    content = sys.stdin.buffer.read()
    if not content.strip():
        raise ConfigError("standard input is empty; pipe samples into it, or name a FILE")
    with tempfile.TemporaryDirectory() as folder:
        suffix = next(suffix for pattern, suffix in SUFFIX_BY_MAGIC_BYTES.items() if re.match(pattern, content))
        file = Path(folder, "stdin" + suffix)
        first_line = content.partition(b"\n")[0].decode("utf-8-sig", "replace")
        header = re.split("[,;\t]", first_line.replace('"', "").strip())
        if text is not None and file.suffix == ".csv" and text.column not in header:
            file = file.with_suffix(".txt")
        file.write_bytes(content)
        yield str(file)


def parse_source_files(file_args: Sequence[str], sources: Collection[str]) -> dict[str, Path]:
    """Map each source to its file, given either one FILE or NAME=FILE for each source.

    A single file is returned under ALL_SOURCES. Raises ConfigError for any other form.
    """
    refuse_videos(file_args)
    if len(file_args) == 1 and (Path(file_args[0]).expanduser().exists() or "=" not in file_args[0]):
        return {ALL_SOURCES: Path(file_args[0]).expanduser()}
    if not sources:
        raise ConfigError("the model does not take a separate file for each source; give it one FILE")
    paths: dict[str, Path] = {}
    for argument in file_args:
        name, _, file = argument.partition("=")
        if name not in sources or not file or name in paths:
            raise ConfigError(
                f"{argument}: expected one file for each source, as NAME=FILE; "
                f"the model has the sources {', '.join(sources)}"
            )
        paths[name] = Path(file).expanduser()
    return paths


def load_rows_of_shape(
    path: Path, load_options: LoadOptions, shape: tuple[int, ...], source: str, inputs: Sequence[InputColumn] = ()
) -> PredictionInputs:
    """Load rows with `load_prediction_inputs`, and raise ConfigError unless each has this shape.

    Images are rearranged for a model that expects the channel axis last, or has none. `source` is only for the error
    message. `inputs` says how to encode a table's columns if they are not all numbers.
    """
    channels_last = len(shape) == 3 and shape[2] in (1, 3) and shape[0] not in (1, 3)
    is_image = path.is_dir() or path.suffix.lower() in IMAGE_SUFFIXES
    # Images are always loaded as (channels, height, width).
    must_transpose = channels_last and is_image
    load_shape = (shape[2], *shape[:2]) if must_transpose else shape
    samples = load_prediction_inputs(path, load_options, load_shape, inputs)
    if samples.x.ndim == 4 and (must_transpose or not shape_matches(samples.x.shape[1:], shape)):
        drops_channel_axis = len(shape) == 2 and samples.x.shape[1] == 1
        rearranged = samples.x[:, 0] if drops_channel_axis else samples.x.transpose(0, 2, 3, 1)
        if channels_last or shape_matches(rearranged.shape[1:], shape):
            samples = replace(samples, x=rearranged)
    if not shape_matches(samples.x.shape[1:], shape):
        raise ConfigError(
            f"{path} has samples of shape {samples.x.shape[1:]}, but {source or 'the model'} takes {shape}"
        )
    return samples


def read_request_file(file: Path, signature: Signature) -> ParsedRequest | None:
    """Parse a file that holds the body of an HTTP inference request, or return None for any other file.

    `signature` describes the model's inputs and outputs. Raises ConfigError if the body is malformed.
    """
    try:
        content = file.read_bytes() if file.suffix.lower() == ".json" else b""
        content = content.decode(json.detect_encoding(content), errors="replace").encode()
        return parse_request(content, signature=signature) if re.search(rb'"inputs"\s*:\s*\[', content) else None
    except OSError:  # the caller next tries to load the file as data, and reports the error then
        return None
    except HttpError as error:
        raise ConfigError(f"{file}: {error}") from None


def row_answers(
    samples: PredictionInputs,
    outputs: Array,
    classes: tuple[str, ...],
    model_classification: tuple[list[str], Array | None] | None = None,
) -> dict[str, Any]:
    """Turn a model's outputs into an answer for each row, and score the answers against any labels.

    Args:
        samples: The input rows.
        outputs: An array with the shape (rows, outputs).
        classes: The names of the classes. It is empty for a regression.
        model_classification: Each row's class and probabilities, if the model gives them itself. Otherwise they come
            from the argmax and the softmax of `outputs`.

    Returns:
        A dictionary with the number of `rows`, their `answers`, and `notes` for the user. `accuracy`, or `rmse` for a
            regression, is measured on the `labelled` rows, and is None if there are none. `column_order` is the order
            that was assumed for values without names.
    """
    with np.errstate(all="ignore"):
        if classes:
            if model_classification:
                predicted_classes, probabilities = model_classification
            else:
                predicted_classes = [classes[class_index] for class_index in outputs.argmax(1).tolist()]
                probabilities = softmax(outputs)
            predictions = _classification_answers(samples, classes, predicted_classes, probabilities)
        else:
            predictions = _regression_answers(samples, outputs)
    return with_row_info(samples, predictions)


def anomaly_answers(
    samples: PredictionInputs, scores: Array, anomalies: Array, boxes: Array | None = None
) -> dict[str, Any]:
    """Do the same as `row_answers` for an anomaly detector.

    Each answer has `score` and `anomaly`, and `box` if there are `boxes`. `anomalies` counts the rows that were flagged.
    """
    answers = [
        {"row": row, "answer": "anomaly" if anomaly else "normal", "score": score, "anomaly": anomaly}
        for row, score, anomaly in zip(samples.names, scores.tolist(), anomalies.tolist(), strict=True)
    ]
    if boxes is not None:
        answers = [answer | {"box": rounded_box(box)} for answer, box in zip(answers, boxes.tolist(), strict=True)]
    return with_row_info(samples, {"answers": answers, "anomalies": int(anomalies.sum())})


def with_row_info(samples: PredictionInputs, predictions: dict[str, Any]) -> dict[str, Any]:
    return {
        "rows": len(predictions["answers"]),
        **predictions,
        "column_order": list(samples.assumed_column_order) or None,
        "notes": [*samples.notes, *predictions.get("notes", ())],
    }


def _match_labels_to_classes(labels: Sequence[str], classes: tuple[str, ...]) -> tuple[dict[str, str], list[str]]:
    """Map labels to the classes from which they differ only in case. Also return notes, such as on unknown labels."""
    keys = {name: spelling_key(name).casefold() for name in {*labels, *classes}}
    key_counts = Counter(keys[name] for name in classes)
    class_by_key = {keys[name]: name for name in classes if key_counts[keys[name]] == 1}
    unmatched_labels = sorted({*labels} - {"", *classes})
    class_by_label = {label: class_by_key[keys[label]] for label in unmatched_labels if keys[label] in class_by_key}
    notes = []
    if class_by_label:
        notes.append(
            "the labels are taken whatever their letter case: "
            f"{format_column_names((f'{label} as {name}' for label, name in class_by_label.items()), 3)}"
        )
    class_by_label |= {
        label: name for label in unmatched_labels if (name := label_for_model(label, classes)) in classes
    }
    if unknown := [repr(label) for label in unmatched_labels if label not in class_by_label]:
        notes.append(
            f"the model does not know the labels {format_column_names(unknown)}, whose rows count as wrong; "
            f"its classes are {format_column_names(classes)}"
        )
    return class_by_label, notes


def _classification_answers(
    samples: PredictionInputs, classes: tuple[str, ...], predicted_classes: list[str], probabilities: Array | None
) -> dict[str, Any]:
    """Return each row's class, with the probability of every class if those are known, and its label as `truth`."""
    scores: list[dict[str, float]]
    if probabilities is None:
        scores = [{} for _ in predicted_classes]
    else:
        scores = [dict(zip(classes, row_scores, strict=True)) for row_scores in probabilities.tolist()]
    answers = [
        {"row": row, "answer": name, "scores": row_scores}
        for row, name, row_scores in zip(samples.names, predicted_classes, scores, strict=True)
    ]
    class_by_label, notes = _match_labels_to_classes(samples.labels, classes)
    truths = [class_by_label.get(label, label) for label in samples.labels]
    if _are_folder_names(samples) and not {*truths} & {*classes}:
        truths = []
        notes = [f"no folder is named after a class ({format_column_names(classes)}), so the answers are not checked"]
    for answer, truth in zip(answers, truths, strict=False):
        if truth:
            answer["truth"] = truth
    is_correct = [answer["answer"] == answer["truth"] for answer in answers if "truth" in answer]
    return {
        "answers": answers,
        "accuracy": fmean(is_correct) if is_correct else None,
        "labelled": len(is_correct),
        "notes": notes,
    }


def _are_folder_names(samples: PredictionInputs) -> bool:
    """Whether there are labels, and they are the names of the folders that hold the samples."""
    labelled_files = [(name, label) for name, label in zip(samples.names, samples.labels, strict=False) if label]
    return bool(labelled_files) and all(
        label in map(normalise_label, name.split("/")[:-1]) for name, label in labelled_files
    )


def _regression_answers(samples: PredictionInputs, outputs: Array) -> dict[str, Any]:
    """Return each row's value in the unit of the target, or a list of values if the model has several outputs."""
    values = outputs[:, 0] if outputs.shape[1] == 1 else outputs
    answers = [{"row": row, "answer": value} for row, value in zip(samples.names, values.tolist(), strict=True)]
    if samples.targets is None or values.dtype == object:  # outputs that are not numbers have no RMSE
        return {"answers": answers, "rmse": None, "labelled": 0}
    if samples.targets.size != values.size:
        raise ConfigError(
            f"the file has {samples.targets[0].size} target values per sample, "
            f"but the model outputs {outputs.shape[1]}; leave them out"
        )
    has_target = ~np.isnan(samples.targets.reshape(len(values), -1))
    labelled_count = int(has_target.any(1).sum())
    squared_errors = np.square(values - samples.targets.reshape(values.shape))
    return {"answers": answers, "rmse": float(np.sqrt(np.nanmean(squared_errors))), "labelled": labelled_count}
