"""The images or texts about which `predict` and `infer` ask a model that takes such."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput, TextInput
from fog_learning.data import Columns
from fog_learning.data.images.folders import IMAGE_SUFFIXES
from fog_learning.data.labels import word
from fog_learning.data.requests.prediction_inputs import Asked, load_asked
from fog_learning.data.tables.column_roles import LABEL_COLUMNS, Choice, id_column, listed, named_places
from fog_learning.data.tables.dataset import opened, read_chosen, texts_of
from fog_learning.data.tables.files import table_suffix
from fog_learning.job.images import ImageSection


def asked_media(place: Path, columns: Columns, image: ImageInput | None, text: TextInput | None) -> Asked | None:
    """Rows whose x holds the path of each image, or each text; None if the place holds nothing of the kind that the model takes. ConfigError."""
    if image is not None and (place.is_dir() or place.suffix.lower() in IMAGE_SUFFIXES):
        asked = load_asked(place, replace(columns, image=ImageSection(cache_mb=0), image_input=image, reading="lazy"), image.shape)
        return replace(asked, x=np.array([place / name if place.is_dir() else place for name in asked.names], object))
    try:
        if text is not None and place.suffix.lower() == ".txt":
            return _lines(place)
        if text is not None and place.suffix.lower() != ".json" and table_suffix(place):
            return _column(place, replace(columns, features=(text.column,)))
    except OSError as error:
        raise ConfigError(f"{place} cannot be read: {error.strerror}") from None
    return None


def _lines(file: Path) -> Asked:
    content = file.read_bytes()
    try:
        lines = content.decode(json.detect_encoding(content))
    except UnicodeError:
        lines = content.decode("cp1252", "replace")
    numbered = enumerate(lines.replace("\r\n", "\n").replace("\r", "\n").split("\n"), 1)
    if not (texts := {str(number): line for number, line in numbered if line.strip()}):
        raise ConfigError(f"{file} is empty; write one text on each line")
    return Asked(np.array([*texts.values()], object), tuple(texts))


def _column(file: Path, columns: Columns) -> Asked:
    source, (name,) = opened([file], columns), columns.features
    places = named_places(file, source.names)
    name = next((each for each in (name, *places) if each in places and each.casefold() == name.casefold()), name)
    if name not in places:
        raise ConfigError(f"{file} has no column {name}, which holds the model's text (found: {listed(places)}); a .txt file has a text on each line")
    label = columns.label or next((each for each in places if each.lower() in LABEL_COLUMNS), "")
    choice = Choice(places.get(label), {name: places[name]}, id=places.get(id_column(file, places, label, columns) or ""))
    table = read_chosen(source, choice, replace(columns, kinds=((name, "word"),)))
    if "" in (texts := texts_of(table.columns[places[name]])):
        raise ConfigError(f"{table.where(texts.index(''))}, column {name}: the text is missing; complete or remove the row")
    asked = Asked(np.array(texts, object), () if choice.id is None else texts_of(table.columns[choice.id]), notes=table.notes)
    if choice.label is None:
        return asked
    labels = table.columns[choice.label]
    return replace(asked, targets=labels.values) if columns.numbers else replace(asked, labels=tuple(map(word, texts_of(labels))))
