"""The rows about which `predict` and `infer` ask a model, and what its outputs say of each. Needs no torch."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from fog_agent.http.errors import HttpError
from fog_agent.http.request import parse_request
from fog_common.errors import ConfigError
from fog_learning.data import Columns
from fog_learning.data.asked import Asked, load_asked
from fog_learning.inference.checks import fits
from fog_learning.inference.messages import InferTensors

if TYPE_CHECKING:
    Array = np.ndarray[Any, Any]

WHOLE: Final = ""
"""In place of a source: rows that all sources see."""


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


def fitting_rows(place: Path, columns: Columns, shape: tuple[int, ...], source: str) -> Asked:
    """As `load_asked`; ConfigError for rows of another shape."""
    asked = load_asked(place, columns, shape)
    if not fits(asked.x.shape[1:], shape):
        raise ConfigError(f"{place} has samples of shape {asked.x.shape[1:]}, but {source or 'the model'} takes {shape}")
    return asked


def posted_inputs(file: Path) -> InferTensors | None:
    """The inputs of a file that holds the body of an HTTP request; None for any other file. ConfigError for a malformed body."""
    try:
        content = file.read_bytes() if file.suffix.lower() == ".json" else b""
        return parse_request(content).inputs if re.search(rb'"inputs"\s*:\s*\[', content) else None
    except OSError:  # the reader of samples says what is wrong
        return None
    except HttpError as error:
        raise ConfigError(f"{file}: {error}") from None


def row_answers(asked: Asked, outputs: Array, classes: tuple[str, ...]) -> dict[str, Any]:
    """`rows`, `answers` with one for each, and `accuracy` (without classes `rmse`), null without labels. outputs: (rows, outputs)."""
    with np.errstate(all="ignore"):
        return {"rows": len(outputs), **(_classes(asked, outputs.astype(float), classes) if classes else _values(asked, outputs))}


def _classes(asked: Asked, outputs: Array, classes: tuple[str, ...]) -> dict[str, Any]:
    """Each row's class, with the probability of every class."""
    names = [classes[number] for number in outputs.argmax(1).tolist()]
    odds = np.exp(outputs - outputs.max(1, keepdims=True))
    found = [
        {"row": row, "answer": name, "scores": dict(zip(classes, scores, strict=True))}
        for row, name, scores in zip(asked.names, names, (odds / odds.sum(1, keepdims=True)).tolist(), strict=True)
    ]
    right = [name == label for name, label in zip(names, asked.labels, strict=False) if label]
    return {"answers": found, "accuracy": fmean(right) if right else None}


def _values(asked: Asked, outputs: Array) -> dict[str, Any]:
    """Each row's value in the unit of the target; a list where the model has several outputs."""
    values = outputs[:, 0] if outputs.shape[1] == 1 else outputs
    found = [{"row": row, "answer": value} for row, value in zip(asked.names, values.tolist(), strict=True)]
    if asked.targets is None:
        return {"answers": found, "rmse": None}
    if asked.targets.size != values.size:
        raise ConfigError(f"the file has {asked.targets[0].size} target values per sample, but the model outputs {outputs.shape[1]}; leave them out")
    return {"answers": found, "rmse": float(np.sqrt(np.nanmean(np.square(values - asked.targets.reshape(values.shape)))))}
