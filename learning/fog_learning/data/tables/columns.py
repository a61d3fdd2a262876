"""Agrees across nodes on how a table's non-numeric columns are encoded. Does no I/O.

Each node reports its words in an `ExampleSummary`, and they are merged into one vocabulary. Words are one-hot encoded
and times become sines and cosines, so one raw column may become several model inputs.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.sealing.vocabulary import Vocabulary, vocabulary_limit_error, with_vocabulary
from fog_common.wire.data.inputs import ColumnKind, ExampleSummary, InputColumn, Inputs, NodeColumn

MIN_ROWS_PER_WORD: Final = 10
"""A node reports a word only if it occurs in at least this many of its training rows."""
UNSCALED_KINDS: Final = ("word", "time")
"""The kinds whose encoded values already lie between -1 and 1, and so are not scaled."""


def column_kinds(description: ExampleSummary | Inputs) -> tuple[ColumnKind, ...]:
    """Return the kind of each feature column."""
    # Without `columns`, all features are numbers, which is the default kind of an InputColumn.
    columns: Iterable[InputColumn | NodeColumn] = (
        map(InputColumn, description.features) if description.columns is UNSET else description.columns
    )
    return tuple(column.kind for column in columns)


def vocabulary_size_problem(names: Sequence[str], vocabulary: Vocabulary) -> str | None:
    """Return a message for the user if the vocabulary exceeds the limits, or None if it does not."""
    if not (reason := vocabulary_limit_error(vocabulary)):
        return None
    characters_by_column = [sum(map(len, words)) for words in vocabulary]
    largest, _ = max(zip(names, characters_by_column, strict=True), key=lambda name_and_size: name_and_size[1])
    return f"the columns have {reason}; leave out a column such as {largest} with data.ignore"


def merge_vocabularies(
    names: Sequence[str], kinds: Sequence[ColumnKind], node_vocabularies: Iterable[Vocabulary]
) -> Vocabulary:
    """Merge the words that the nodes reported. Raise `ConfigError` for too many, or a word column without any."""
    vocabulary = tuple(tuple(sorted(set().union(*column))) for column in zip(*node_vocabularies, strict=True))
    empty = [
        name
        for name, kind, column_words in zip(names, kinds, vocabulary, strict=True)
        if kind == "word" and not column_words
    ]
    if empty:
        raise ConfigError(
            f"column {empty[0][:80]} holds words, but none of them stands in {MIN_ROWS_PER_WORD} "
            "training rows of one node, so there is nothing to learn from it; "
            "leave it out with data.ignore, or name its kind in data.kinds; see `fogctl docs tables`"
        )
    if reason := vocabulary_size_problem(names, vocabulary):
        raise ConfigError(reason)
    return vocabulary


def with_encoded_columns(raw_inputs: Inputs, vocabulary: Vocabulary) -> Inputs:
    """Add the vocabulary to the raw inputs, and expand their shape and scale to the encoded width."""
    inputs = with_vocabulary(raw_inputs, vocabulary)
    columns = inputs.columns or ()
    if not any(column.kind in UNSCALED_KINDS for column in columns):
        return inputs
    shift = _expand_scale(columns, raw_inputs.shift, 0.0)
    divide = _expand_scale(columns, raw_inputs.divide, 1.0)
    return replace(inputs, shape=(len(shift),), shift=shift, divide=divide)


def _expand_scale(columns: Sequence[InputColumn], scale: tuple[float, ...], neutral: float) -> tuple[float, ...]:
    """Repeat the shift or divisor of each raw column for all its encoded values. Unscaled kinds get `neutral`."""
    # The scale has one value for each column, or a single one for all, which the modulo below repeats.
    if len(scale) not in (1, len(columns)):
        raise ConfigError(f"data.scale does not fit the {len(columns)} columns; set data.scale: shared")
    return tuple(
        neutral if column.kind in UNSCALED_KINDS else scale[index % len(scale)]
        for index, column in enumerate(columns)
        for _ in range(column.width)
    )


def encoding_changes_shape(inputs: Inputs | None) -> bool:
    """Whether the model takes another number of values than a raw row has."""
    return inputs is not None and inputs.shape != inputs.raw_shape


def with_encoded_input_shape(model: dict[str, Any], inputs: Inputs | None) -> dict[str, Any]:
    """Return the job's `model` section with `input_shape` counting encoded values instead of raw columns."""
    if inputs is None or not encoding_changes_shape(inputs):
        return model
    return model | {"input_shape": list(inputs.shape)}
