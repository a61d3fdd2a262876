"""`fog-agent capture` lists, labels and erases the inference requests that a node has captured.

A node that serves a model may keep some of the examples in its requests, so that they can be labelled and trained on.
The command works directly on the stores in the agent's state folder, whether or not the agent is running.
"""

from __future__ import annotations

import argparse
import os
import re
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fog_agent.shared.capture_config import stored_models
from fog_agent.shared.capture_store import CaptureStore
from fog_agent.shared.captured_rows import CapturedRow, Feedback, LabelOutcome
from fog_agent.worker.monitor.feedback import MAX_LABELS
from fog_common.errors import ConfigError
from fog_common.wire.text import format_list, printable
from fog_learning.data.labels import as_whole_number
from fog_learning.data.tables.reader import open_table
from fog_learning.job.table_format import TableFormat

MAX_LABEL_FILE_ROWS: Final = 1_000_000
MAX_SHOWN_ERRORS: Final = 10
CommandOutput = tuple[dict[str, Any], list[str]]
"""A command's result, as the data for `--json` and as lines of text."""


def run_capture(folder: Path, arguments: argparse.Namespace) -> CommandOutput:
    """Run the command on a state folder. Raises ConfigError for bad arguments or files, and passes on store errors."""
    stores_folder = folder / "captured"
    if not os.access(folder, os.R_OK | os.X_OK) or (stores_folder.exists() and not os.access(stores_folder, os.R_OK)):
        raise ConfigError(
            f"{folder} cannot be read; run this on a node whose agent has run, as the agent's user or with sudo"
        )
    models = stored_models(folder)
    if not (arguments.model or arguments.labels or arguments.erase or arguments.erase_all):
        # The version only matters for the accuracy, which is not shown here.
        states = {model: CaptureStore(folder, model).state(version=0) for model in models}
        lines = [
            f"{model}: {state.rows} examples in {state.size_bytes / 1e6:.1f} MB, {state.labelled} labelled"
            for model, state in states.items()
        ]
        stores = [
            {"model": model, "rows": state.rows, "size_bytes": state.size_bytes, "labelled": state.labelled}
            for model, state in states.items()
        ]
        return {"models": stores}, lines or ["nothing is captured on this node; see `fogctl docs label`"]
    if arguments.model not in models:
        raise ConfigError(
            f"name a model of which this node has captured examples: {format_list(models) or 'there is none'}"
        )
    store = CaptureStore(folder, arguments.model)
    if arguments.labels:
        return import_labels(store, arguments.labels, arguments.replace)
    if arguments.erase_all:
        store.erase_all()
        return {"model": store.model}, [f"erased all examples and labels of {store.model}"]
    if arguments.erase:
        if not (count := store.erase(arguments.erase)):
            raise ConfigError(f"no captured example has such an id; `fog-agent capture {store.model}` lists them")
        return {"model": store.model, "erased": count}, [f"erased {count} example(s) of {store.model}"]
    rows = store.rows()
    cells = [
        ("key", "time", "device", "id", "row", "version", "answer", "confidence", "use", "label"),
        *map(_format_cells, rows),
    ]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return {"rows": rows}, ["  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]


def _format_cells(row: CapturedRow) -> tuple[str, ...]:
    timestamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(row.at))
    values = (
        row.key,
        timestamp,
        row.device,
        row.id,
        row.row,
        row.version,
        row.answer,
        f"{row.confidence:.2f}",
        row.use,
        row.label,
    )
    return tuple("-" if value in (None, "") else printable(str(value), 128) for value in values)


def import_labels(store: CaptureStore, file: Path, overwrite: bool = False) -> CommandOutput:
    """Store the labels from a table file, such as a CSV. With `overwrite`, they replace earlier labels.

    Raises ConfigError if a class is unknown, if a label conflicts with an earlier one, or if no row is accepted. The
    valid labels are stored even then.
    """
    signature = store.signature()
    located_labels = _read_label_file(file, signature.classes if signature else (), overwrite)
    labels = [label for _, label in located_labels]
    outcomes: list[LabelOutcome] = []
    for start in range(0, len(labels), MAX_LABELS):
        outcomes += store.add_labels(labels[start : start + MAX_LABELS])
    counts = Counter(outcome.result for outcome in outcomes)
    summary = ", ".join(f"{count} {result.replace('_', ' ')}" for result, count in sorted(counts.items()))
    refused = [
        (outcome.result, f"{location}: {outcome.error}")
        for (location, _), outcome in zip(located_labels, outcomes, strict=True)
        if outcome.error
    ]
    all_refused = len(refused) == len(located_labels)
    for result, text in refused:
        if all_refused or result in ("unknown_class", "conflict"):
            raise ConfigError(f"{text} ({summary})")
    return {"results": outcomes}, [*(text for _, text in refused[:MAX_SHOWN_ERRORS]), summary]


def _read_label_file(file: Path, classes: Sequence[str], overwrite: bool) -> list[tuple[str, Feedback]]:
    """Return each label with its location in the file. Rows without a label are skipped.

    The column `id` names an example by the id of its request, and the column `key` by its key in the store. The
    optional `row` is the example's index in a request with several, and `device` is the client that sent it.
    """
    # A class named "NA" must not be read as an empty cell. The column names help to find the header.
    reader = open_table([file], TableFormat(not_missing=tuple(classes)), ("id", "key", "label"))
    names = [name.strip().lower() for name in reader.names]
    column_names = {"id": "key" if "key" in names else "id", "label": "label", "row": "row", "device": "device"}
    if names.count(column_names["id"]) != 1 or names.count("label") != 1:
        raise ConfigError(
            f"{file}: expected one column `id` and one `label`, "
            f"found {printable(format_list(names), 200) if any(names) else 'no header'}"
        )
    column_indices = {field: names.index(name) for field, name in column_names.items() if name in names}
    # A "word" column is text. Its `values` are indices into its distinct `words`, or -1 for an empty cell.
    table = reader.read(dict.fromkeys(column_indices.values(), "word"))
    located_labels = []
    if table.rows > MAX_LABEL_FILE_ROWS:
        raise ConfigError(f"{file} has {table.rows} rows, and the limit is {MAX_LABEL_FILE_ROWS}; split it")
    for row_index in range(table.rows):
        cells: dict[str, str] = {}
        for field, column_index in column_indices.items():
            column = table.columns[column_index]
            word_index = column.values[row_index]
            if word_index >= 0:
                cells[field] = column.words[word_index]
        if "label" not in cells:
            continue
        index_text = as_whole_number(cells.get("row", ""))
        if "id" not in cells or not re.fullmatch("[0-9]{0,9}", index_text):
            raise ConfigError(
                f"{table.locate_row(row_index)}: "
                "expected an id, and in `row` a whole number or nothing; no label was stored"
            )
        index_in_request = int(index_text) if index_text else None
        label = Feedback(cells["id"], cells["label"], index_in_request, cells.get("device"), overwrite)
        located_labels.append((table.locate_row(row_index), label))
    if not located_labels:
        raise ConfigError(f"{file} holds no label; fill in its column `label`")
    return located_labels
