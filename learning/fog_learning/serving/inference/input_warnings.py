"""Puts the warnings that come with an inference answer into words for the client. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from fog_common.grouping import grouped
from fog_common.wire.data.inputs import UNKNOWN_WORD_EFFECT
from fog_common.wire.text import printable
from fog_learning.serving.inference.messages import AMBIGUOUS_NUMBER, UNKNOWN_WORD, InputWarning


def warning_texts(warnings: Iterable[InputWarning]) -> list[str]:
    """Return one text for each kind of warning and column.

    The warnings may come from several requests, in the order of their rows.
    """
    groups = grouped(((warning.kind, warning.column), warning) for warning in warnings)
    texts = []
    for (kind, column), group in groups.items():
        other_rows = sum(warning.rows for warning in group) - 1
        more = f" and {other_rows} more" if other_rows > 0 else ""
        place = f"column {printable(column, 128)!r}, row {group[0].first_row + 1}{more}"
        if kind == UNKNOWN_WORD:
            texts.append(f"{place}: the model does not know this word, and {UNKNOWN_WORD_EFFECT}")
        elif kind == AMBIGUOUS_NUMBER:
            texts.append(f"{place}: several of the model's words have this number's value, so send the word as written")
    return texts
