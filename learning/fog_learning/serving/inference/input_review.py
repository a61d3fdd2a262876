"""Compares a request's values with the model's training table, to warn of what the model would silently misread.

The vocabulary is secret from the broker and from clients. So it travels in the metadata of the ONNX file and not in the
`Signature`, and a warning quotes neither it nor a value.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec import Struct
from numpy.typing import NDArray

from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.deployment import Release
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.data.tables.known_words import KnownWords
from fog_learning.serving.inference.messages import AMBIGUOUS_NUMBER, MAX_WARNINGS, UNKNOWN_WORD, InputWarning

TRAINING_TABLE_KEY: Final = "training_table"
"""The key of a `TrainingTable` in the metadata of an ONNX file."""


class TrainingTable(Struct, frozen=True, omit_defaults=True):
    """What the columns of a model's training table held."""

    words: dict[str, tuple[str, ...]] = {}
    """The vocabulary of each column of words."""


def training_table(inputs: Inputs) -> TrainingTable | None:
    """Return what requests are compared with, or None if there is nothing."""
    words = {column.name: column.words for column in inputs.columns or () if column.kind == "word"}
    return TrainingTable(words) if words else None


class InputReview:
    """Reviews the requests to one version of a model."""

    def __init__(self, metadata: str, release: Release) -> None:
        """`metadata` is the file's entry TRAINING_TABLE_KEY. It is ignored if it is empty or does not fit the model."""
        try:
            table = msgspec.json.decode(metadata, type=TrainingTable)
        except msgspec.MsgspecError:
            table = TrainingTable()
        signature = release.export.signature
        self._missing_words = {"", *(signature.conventions.missing if signature.conventions else ())}
        self._word_columns: list[tuple[str, int, str, KnownWords]] = []
        """For each column of words, its input, its position there, its name and its vocabulary."""
        for spec, columns in column_inputs(signature):
            if spec.datatype == "BYTES" and len(spec.shape) == 2:
                self._word_columns += [
                    (spec.name, position, column.name, KnownWords(table.words[column.name]))
                    for position, column in enumerate(columns)
                    if column.name in table.words
                ]

    def restore_words(self, feed: Mapping[str, NDArray[Any]]) -> None:
        """Replace, in place, each number by the one known word that has its value, such as `7` by `007`."""
        for input_name, position, _, known in self._word_columns:
            if known.has_numbers:
                words = feed[input_name][:, position]
                spellings = {word: known.spelling(word) for word in set(words.tolist())}
                words[:] = [spellings[word] for word in words.tolist()]

    def warnings(self, feed: Mapping[str, NDArray[Any]]) -> tuple[InputWarning, ...]:
        """Return the warnings about a request's input arrays, whose words have been restored."""
        found = []
        for input_name, position, column, known in self._word_columns:
            words = feed[input_name][:, position].tolist()
            distinct = set(words) - self._missing_words
            ambiguous = {word for word in distinct if known.is_ambiguous(word)}
            unknown = {word for word in distinct - ambiguous if word not in known}
            for kind, suspects in ((UNKNOWN_WORD, unknown), (AMBIGUOUS_NUMBER, ambiguous)):
                if suspects:
                    rows = [row for row, word in enumerate(words) if word in suspects]
                    found.append(InputWarning(kind, column, first_row=rows[0], rows=len(rows)))
        return tuple(found[:MAX_WARNINGS])
