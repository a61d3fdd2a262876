"""Thresholds of side heads for a stated accuracy, from the table of an export. Pure.

The thresholds of the table are tried from the highest down, until one cannot be trusted. Since this order is fixed before any row is seen, the
confidence of one trial is that of the whole search (fixed-sequence testing; Angelopoulos et al. 2021, "Learn then test").
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations, pairwise, takewhile
from math import sqrt
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import EarlyExit, ExitCounts, Export

Z_SCORE: Final = 1.645
"""Standard deviations of the margin: 95 %, one-sided."""
MIN_TABLE_ROWS: Final = 100
"""A table of fewer rows would tell too much of each, and promise nothing."""


def choose_exits(export: Export, blocks: Sequence[str] | None, max_accuracy_loss: float) -> tuple[EarlyExit, ...]:
    """The exits behind these blocks (None: all that have a side head), in the order of the blocks, with one threshold for all.

    most_lost: accuracy that may be lost against the export's whole model, as a ratio; it holds with 95 % confidence on rows like the held-out ones.
    ConfigError: no such side head, no table, or a table that cannot promise so little.
    """
    if not export.exits:
        raise ConfigError("the model has no side heads; train it with `model: {exits: [BLOCK]}`")
    if unknown := [name for name in blocks or () if name not in export.exits]:
        raise ConfigError(
            f"the model has no side head after {unknown[0]!r}; name some of {', '.join(export.exits)}, or train it with model.exits"
        )
    if not 0 <= max_accuracy_loss <= 1:
        raise ConfigError(
            f"the accuracy that may be lost must be from 0 to 100 points, got {100 * max_accuracy_loss:g}"
        )
    exit_blocks, table = tuple(name for name in export.exits if blocks is None or name in blocks), export.exit_table
    if not exit_blocks:
        return ()
    counts = next((each for each in table.counts if each.blocks == exit_blocks), None) if table is not None else None
    if table is None or counts is None:
        raise ConfigError(
            f"the {export.precision} export has no thresholds for its side heads; `fogctl model export MODEL --precision {export.precision}` "
            "measures them on a node with held-out training examples"
        )
    bounds = accuracy_loss_bounds(counts, table.rows)
    safe_threshold_count = len(list(takewhile(lambda bound: bound <= max_accuracy_loss, bounds)))
    if not safe_threshold_count:
        raise ConfigError(
            f"{table.rows} held-out examples cannot guarantee a loss of at most {100 * max_accuracy_loss:g} points of accuracy; "
            f"allow {100 * bounds[0] + 0.005:.2f} or more, or train with a larger model.exit_holdout"
        )
    threshold_index = safe_threshold_count - 1
    return tuple(
        EarlyExit(name, table.thresholds[threshold_index], exited_rows[threshold_index] / table.rows)
        for name, exited_rows in zip(exit_blocks, counts.ended, strict=True)
    )


def accuracy_loss_bounds(counts: ExitCounts, rows: int) -> list[float]:
    """By threshold: upper confidence bound of the accuracy that is lost. Without any changed answer it is Z² / rows, as Wilson's."""
    pairs = zip(counts.spoiled, counts.mended, strict=True)
    return [
        (
            became_wrong
            - became_right
            + Z_SCORE * Z_SCORE / 2
            + Z_SCORE * sqrt(became_wrong + became_right + Z_SCORE * Z_SCORE / 4)
        )
        / rows
        for became_wrong, became_right in pairs
    ]


def exit_sets(blocks: Sequence[str]) -> list[tuple[str, ...]]:
    """Each choice of at least one of these exits, in the order of a table."""
    return [chosen for size in range(1, len(blocks) + 1) for chosen in combinations(blocks, size)]


def table_problem(export: Export) -> str | None:
    """Why the table that a node has handed in cannot be one of this export; None if it can, or there is none."""
    table = export.exit_table
    if table is None:
        return None
    if not export.exits or [each.blocks for each in table.counts] != exit_sets(list(export.exits)):
        return "it is not that of the model's side heads"
    if table.rows < MIN_TABLE_ROWS:
        return f"it has {table.rows} rows, fewer than {MIN_TABLE_ROWS}"
    if any(lower >= higher for higher, lower in pairwise(table.thresholds)):
        return "its thresholds do not fall"
    for each in table.counts:
        if len(each.ended) != len(each.blocks) or {*map(len, (each.spoiled, each.mended, *each.ended))} != {
            len(table.thresholds)
        }:
            return "it lacks numbers, or has too many"
        if not all(
            became_wrong + became_right <= sum(exited_rows) <= table.rows
            for became_wrong, became_right, *exited_rows in zip(each.spoiled, each.mended, *each.ended, strict=True)
        ):
            return "its counts contradict each other"
    return None
