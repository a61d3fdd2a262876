"""The rows about which `predict` and `infer` ask a model, and what its outputs say of each. Needs no torch."""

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

from fog_agent.worker.http.request import PostedRequest, parse_request
from fog_agent.worker.request_errors import HttpError
from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import InputColumn
from fog_common.wire.data.media import TextInput
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data import Columns
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.requests.prediction_inputs import Asked, load_asked
from fog_learning.data.requests.served_columns import fits
from fog_learning.data.tables.column_roles import listed
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.scores import softmax

WHOLE: Final = ""
"""In place of a source: rows that all sources see."""
SUFFIXES: Final = {
    rb"\x89PNG": ".png",
    rb"\xff\xd8": ".jpg",
    rb"(?s)(RIFF|RF64)....WAVE|fLaC\0|OggS\0|ID3[\2-\4]": ".wav",
    rb"\x93NUMPY": ".npy",
    rb"(?s)PK\x03\x04.*xl/workbook": ".xlsx",
    rb"PK\x03\x04": ".npz",
    rb"\x1f\x8b": ".csv.gz",
    rb"PAR1": ".parquet",
    rb"(\xef\xbb\xbf)?\s*\{[^\n]*\}\s*\n\s*\{": ".jsonl",
    rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff)?[\s\0]*[\[{]": ".json",
    rb"": ".csv",
}
"""Pattern of the first bytes of standard input -> its format."""


def table_format(settings: Sequence[str]) -> TableFormat:
    """The format that `--format KEY=VALUE` gives. ConfigError for an unknown key or a wrong value."""
    pairs = (each.partition("=") for each in settings)
    try:
        return msgspec.convert({key: value.split(",") if key == "not_missing" else value for key, _, value in pairs}, TableFormat, strict=False)
    except msgspec.ValidationError as error:
        keys = ", ".join(TableFormat.__struct_fields__)
        raise ConfigError(f"--format: {error}; expected KEY=VALUE with one of the keys {keys}; see `fogctl docs tables`") from None


def with_input(words: Sequence[str], answer: Callable[[Sequence[str]], dict[str, Any]], text: TextInput | None = None) -> dict[str, Any]:
    """Call `answer` with the words of the command, for `-` with a file that holds standard input. Notes and errors speak of what the user typed.

    text: of a model for which standard input has a text on each line, unless its first line is a header with that column.
    """
    piped = list(words) == ["-"]
    with _piped(text) if piped else nullcontext("") as file:

        def typed(text: str) -> str:
            return (text.replace(file, "standard input") if piped else text).replace("data.format.", "--format ")

        try:
            found = answer([file] if piped else words)
        except ConfigError as error:
            if typed(str(error)) == str(error):
                raise
            raise ConfigError(typed(str(error))) from None
    return found | {"notes": [*map(typed, found["notes"])]} | ({"file": "-"} if piped and "file" in found else {})


@contextmanager
def _piped(text: TextInput | None) -> Iterator[str]:
    content = sys.stdin.buffer.read()
    if not content.strip():
        raise ConfigError("standard input is empty; pipe samples into it, or name a FILE")
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "stdin" + next(suffix for pattern, suffix in SUFFIXES.items() if re.match(pattern, content)))
        header = re.split("[,;\t]", content.partition(b"\n")[0].decode("utf-8-sig", "replace").replace('"', "").strip())
        if text is not None and file.suffix == ".csv" and text.column not in header:
            file = file.with_suffix(".txt")
        file.write_bytes(content)
        yield str(file)


def source_files(words: Sequence[str], sources: Collection[str]) -> dict[str, Path]:
    """Source -> its file; WHOLE for the one that all sources see. words: FILE, or NAME=FILE for each source. ConfigError for others."""
    if len(words) == 1 and (Path(words[0]).expanduser().exists() or "=" not in words[0]):
        return {WHOLE: Path(words[0]).expanduser()}
    if not sources:
        raise ConfigError("the model does not take a separate file for each source; give it one FILE")
    places: dict[str, Path] = {}
    for word in words:
        name, _, file = word.partition("=")
        if name not in sources or not file or name in places:
            raise ConfigError(f"{word}: expected one file for each source, as NAME=FILE; the model has the sources {', '.join(sources)}")
        places[name] = Path(file).expanduser()
    return places


def fitting_rows(place: Path, columns: Columns, shape: tuple[int, ...], source: str, inputs: Sequence[InputColumn] = ()) -> Asked:
    """As `load_asked`; ConfigError for rows of another shape. Images are turned for a model that has its channels last, or none."""
    last = len(shape) == 3 and shape[2] in (1, 3) and shape[0] not in (1, 3)
    images = place.is_dir() or place.suffix.lower() in IMAGE_SUFFIXES
    asked = load_asked(place, columns, (shape[2], *shape[:2]) if last and images else shape, inputs)
    if asked.x.ndim == 4 and ((last and images) or not fits(asked.x.shape[1:], shape)):
        turned = asked.x[:, 0] if len(shape) == 2 and asked.x.shape[1] == 1 else asked.x.transpose(0, 2, 3, 1)
        asked = replace(asked, x=turned) if last or fits(turned.shape[1:], shape) else asked
    if not fits(asked.x.shape[1:], shape):
        raise ConfigError(f"{place} has samples of shape {asked.x.shape[1:]}, but {source or 'the model'} takes {shape}")
    return asked


def posted_request(file: Path, signature: Signature) -> PostedRequest | None:
    """The HTTP request to this model whose body a file holds; None for any other file. ConfigError for a malformed body."""
    try:
        content = file.read_bytes() if file.suffix.lower() == ".json" else b""
        content = content.decode(json.detect_encoding(content), errors="replace").encode()
        return parse_request(content, signature=signature) if re.search(rb'"inputs"\s*:\s*\[', content) else None
    except OSError:  # the reader of samples says what is wrong
        return None
    except HttpError as error:
        raise ConfigError(f"{file}: {error}") from None


def row_answers(asked: Asked, outputs: Array, classes: tuple[str, ...], told: tuple[list[str], Array | None] | None = None) -> dict[str, Any]:
    """`rows`, `answers` with one for each, and `accuracy` (without classes `rmse`) on the rows that are `labelled`, null without any.

    `column_order` is that in which values without names were taken, and `notes` are for a person. outputs: (rows, outputs).
    told: each row's class and probabilities, in place of the best score and the softmax.
    """
    with np.errstate(all="ignore"):
        if classes:
            found = _classes(asked, classes, *(told or ([classes[number] for number in outputs.argmax(1).tolist()], softmax(outputs))))
        else:
            found = _values(asked, outputs)
    return _about(asked, found)


def anomaly_answers(asked: Asked, scores: Array, anomalies: Array) -> dict[str, Any]:
    """As `row_answers`, of a model that finds anomalies: each answer has `score` and `anomaly`, and `anomalies` counts them."""
    found = [
        {"row": row, "answer": "anomaly" if anomaly else "normal", "score": score, "anomaly": anomaly}
        for row, score, anomaly in zip(asked.names, scores.tolist(), anomalies.tolist(), strict=True)
    ]
    return _about(asked, {"answers": found, "anomalies": int(anomalies.sum())})


def _about(asked: Asked, found: dict[str, Any]) -> dict[str, Any]:
    return {"rows": len(found["answers"]), **found, "column_order": list(asked.order) or None, "notes": [*asked.notes, *found.get("notes", ())]}


def _known(labels: Sequence[str], classes: tuple[str, ...]) -> tuple[dict[str, str], list[str]]:
    """(label -> the class from which it differs only in case, sentences about the labels that are no classes)."""
    folded = Counter(map(str.casefold, classes))
    alike = {name.casefold(): name for name in classes if folded[name.casefold()] == 1}
    others = sorted({*labels} - {"", *classes})
    same, notes = {label: alike[label.casefold()] for label in others if label.casefold() in alike}, []
    if same:
        notes.append(f"the labels are taken whatever their letter case: {listed((f'{label} as {name}' for label, name in same.items()), 3)}")
    if unknown := [repr(label) for label in others if label not in same]:
        notes.append(f"the model does not know the labels {listed(unknown)}, whose rows count as wrong; its classes are {listed(classes)}")
    return same, notes


def _classes(asked: Asked, classes: tuple[str, ...], names: list[str], probabilities: Array | None) -> dict[str, Any]:
    """Each row's class, with the probability of every class if the model gives them."""
    scores = [{} for _ in names] if probabilities is None else [dict(zip(classes, each, strict=True)) for each in probabilities.tolist()]
    found = [{"row": row, "answer": name, "scores": each} for row, name, each in zip(asked.names, names, scores, strict=True)]
    same, notes = _known(asked.labels, classes)
    right = [name == same.get(label, label) for name, label in zip(names, asked.labels, strict=False) if label]
    return {"answers": found, "accuracy": fmean(right) if right else None, "labelled": len(right), "notes": notes}


def _values(asked: Asked, outputs: Array) -> dict[str, Any]:
    """Each row's value in the unit of the target; a list where the model has several outputs."""
    values = outputs[:, 0] if outputs.shape[1] == 1 else outputs
    found = [{"row": row, "answer": value} for row, value in zip(asked.names, values.tolist(), strict=True)]
    if asked.targets is None or values.dtype == object:
        return {"answers": found, "rmse": None, "labelled": 0}
    if asked.targets.size != values.size:
        raise ConfigError(f"the file has {asked.targets[0].size} target values per sample, but the model outputs {outputs.shape[1]}; leave them out")
    labelled = int((~np.isnan(asked.targets.reshape(len(values), -1))).any(1).sum())
    return {"answers": found, "rmse": float(np.sqrt(np.nanmean(np.square(values - asked.targets.reshape(values.shape))))), "labelled": labelled}
