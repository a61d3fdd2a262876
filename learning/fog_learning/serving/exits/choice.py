"""Chooses the early-exit threshold that keeps a served classifier's loss of accuracy within a limit. Does no I/O.

The model's export, which describes its ONNX files, has an exit table that records what each threshold does to held-out
rows.

The thresholds are tried from the highest down, until one fails. Since this order is fixed before any row is seen, the
whole search has the confidence level of a single test (fixed-sequence testing; Angelopoulos et al. 2021, "Learn then
test").
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations, pairwise, takewhile
from math import sqrt
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import EarlyExit, ExitCounts, Export

Z_SCORE: Final = 1.645
"""The safety margin in standard deviations, for one-sided 95 % confidence."""
MIN_TABLE_ROWS: Final = 100
"""A table of fewer rows would reveal too much about each row, and could guarantee nothing."""


def choose_exits(export: Export, blocks: Sequence[str] | None, max_accuracy_loss: float) -> tuple[EarlyExit, ...]:
    """Return the early exits in block order, all with the same threshold.

    Args:
        export: The export, with its side heads and exit table.
        blocks: The blocks after which rows may exit. None means all that have a side head.
        max_accuracy_loss: The accuracy that may be lost against the full model, from 0 to 1. The bound holds with 95 %
            confidence on rows like the held-out ones.

    Raises:
        ConfigError: A side head or the table is missing, or the table cannot guarantee so small a loss.
    """
    if not export.exits:
        raise ConfigError("the model has no side heads; train it with `model: {exits: [BLOCK]}`")
    if unknown := [name for name in blocks or () if name not in export.exits]:
        raise ConfigError(
            f"the model has no side head after {unknown[0]!r}; "
            f"name some of {', '.join(export.exits)}, or train it with model.exits"
        )
    if not 0 <= max_accuracy_loss <= 1:
        raise ConfigError(
            f"the accuracy that may be lost must be from 0 to 100 points, got {100 * max_accuracy_loss:g}"
        )
    exit_blocks = tuple(name for name in export.exits if blocks is None or name in blocks)
    if not exit_blocks:
        return ()
    table = export.exit_table
    counts = next((each for each in table.counts if each.blocks == exit_blocks), None) if table else None
    if table is None or counts is None:
        raise ConfigError(
            f"the {export.precision} export has no thresholds for its side heads; `fogctl model export MODEL "
            f"--precision {export.precision}` measures them on a node with held-out training examples"
        )
    bounds = accuracy_loss_bounds(counts, table.rows)
    safe_threshold_count = len(list(takewhile(lambda bound: bound <= max_accuracy_loss, bounds)))
    if not safe_threshold_count:
        # Adding 0.005 rounds the suggested limit up to two decimals, so that it will be accepted.
        raise ConfigError(
            f"{table.rows} held-out examples cannot guarantee a loss of at most {100 * max_accuracy_loss:g} points of "
            f"accuracy; allow {100 * bounds[0] + 0.005:.2f} or more, or train with a larger model.exit_holdout"
        )
    threshold_index = safe_threshold_count - 1
    # `counts.ended` has, for each exit, the number of rows that leave there at each threshold. An EarlyExit records the
    # fraction of the rows that do.
    return tuple(
        EarlyExit(name, table.thresholds[threshold_index], exited_rows[threshold_index] / table.rows)
        for name, exited_rows in zip(exit_blocks, counts.ended, strict=True)
    )


def accuracy_loss_bounds(counts: ExitCounts, rows: int) -> list[float]:
    """Return an upper confidence bound on the lost accuracy for each threshold.

    `counts.spoiled` are answers that early exit made wrong, and `counts.mended` those it made right. If no answer
    changed, the bound is Z² / rows, as with Wilson's interval.
    """
    z_squared = Z_SCORE * Z_SCORE
    bounds = []
    for became_wrong, became_right in zip(counts.spoiled, counts.mended, strict=True):
        margin = Z_SCORE * sqrt(became_wrong + became_right + z_squared / 4)
        bounds.append((became_wrong - became_right + z_squared / 2 + margin) / rows)
    return bounds


def exit_sets(blocks: Sequence[str]) -> list[tuple[str, ...]]:
    """Return every non-empty subset of these exits, in the order in which an exit table lists them."""
    return [chosen for size in range(1, len(blocks) + 1) for chosen in combinations(blocks, size)]


def table_problem(export: Export) -> str | None:
    """Return why the exit table that a node measured is invalid for this export, or None if it is valid or absent."""
    table = export.exit_table
    if table is None:
        return None
    if not export.exits or [counts.blocks for counts in table.counts] != exit_sets(list(export.exits)):
        return "it is not that of the model's side heads"
    if table.rows < MIN_TABLE_ROWS:
        return f"it has {table.rows} rows, fewer than {MIN_TABLE_ROWS}"
    if any(lower >= higher for higher, lower in pairwise(table.thresholds)):
        return "its thresholds do not fall"
    for counts in table.counts:
        series = (counts.spoiled, counts.mended, *counts.ended)  # each has one number for each threshold
        if len(counts.ended) != len(counts.blocks) or set(map(len, series)) != {len(table.thresholds)}:
            return "it lacks numbers, or has too many"
        if not all(
            became_wrong + became_right <= sum(exited_rows) <= table.rows
            for became_wrong, became_right, *exited_rows in zip(*series, strict=True)
        ):
            return "its counts contradict each other"
    return None
