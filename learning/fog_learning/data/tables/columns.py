"""The columns of a job whose tables hold more than plain numbers: one vocabulary, and the width of the model (ADR 60). Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.sealing.vocabulary import Vocabulary, excess, with_words
from fog_common.wire.data.inputs import ColumnKind, ExampleSet, InputColumn, Inputs, NodeColumn

LEAST_ROWS: Final = 10
"""A word leaves a node only if it stands in this many of the node's training rows."""
UNSCALED: Final = ("word", "time")
"""Kinds whose numbers lie between -1 and 1 as they are."""


def kinds_of(described: ExampleSet | Inputs) -> tuple[ColumnKind, ...]:
    """The kind of each of `features`."""
    columns: Iterable[InputColumn | NodeColumn] = map(InputColumn, described.features) if described.columns is UNSET else described.columns
    return tuple(column.kind for column in columns)


def too_many_words(names: Sequence[str], words: Vocabulary) -> str | None:
    """A sentence for a person if the words of these columns are beyond the limits; otherwise None."""
    if not (why := excess(words)):
        return None
    largest = max(zip(names, words, strict=True), key=lambda column: sum(map(len, column[1])))[0]
    return f"the columns have {why}; leave out a column such as {largest} with data.ignore"


def fleet_vocabulary(names: Sequence[str], kinds: Sequence[ColumnKind], told: Iterable[Vocabulary]) -> Vocabulary:
    """Join the words that the nodes have told. ConfigError for too many, and for a column of words without any."""
    words = tuple(tuple(sorted(set().union(*column))) for column in zip(*told, strict=True))
    if empty := [name for name, kind, own in zip(names, kinds, words, strict=True) if kind == "word" and not own]:
        raise ConfigError(
            f"column {empty[0][:80]} holds words, but none of them stands in {LEAST_ROWS} training rows of one node, so there is nothing to learn "
            f"from it; leave it out with data.ignore, or name its kind in data.kinds; see `fogctl docs columns`"
        )
    if why := too_many_words(names, words):
        raise ConfigError(why)
    return words


def widened(raw: Inputs, words: Vocabulary) -> Inputs:
    """Give the inputs of raw columns their vocabulary, and the shape and the scale of the numbers that the columns then give."""
    inputs = with_words(raw, words)
    columns = inputs.columns or ()
    if not any(column.kind in UNSCALED for column in columns):
        return inputs
    shift, divide = _spread(columns, raw.shift, 0.0), _spread(columns, raw.divide, 1.0)
    return replace(inputs, shape=(len(shift),), shift=shift, divide=divide)


def _spread(columns: Sequence[InputColumn], scale: tuple[float, ...], neutral: float) -> tuple[float, ...]:
    if len(scale) not in (1, len(columns)):
        raise ConfigError(f"data.scale does not fit the {len(columns)} columns; set data.scale: shared")
    return tuple(neutral if each.kind in UNSCALED else scale[at % len(scale)] for at, each in enumerate(columns) for _ in range(each.width))


def is_widened(inputs: Inputs | None) -> bool:
    """Whether the model takes another number of values than a raw row has."""
    return inputs is not None and inputs.shape != inputs.raw_shape


def model_for(model: dict[str, Any], inputs: Inputs | None) -> dict[str, Any]:
    """A job's `model` section, whose `input_shape` counts raw columns, with the shape that they have once they are encoded."""
    return model | {"input_shape": list(inputs.shape)} if inputs is not None and is_widened(inputs) else model
