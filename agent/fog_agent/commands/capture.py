"""`fog-agent capture`: list, label and erase a node's captured rows. It works on the files, with or without a running agent."""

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
from fog_agent.shared.captured_rows import CapturedRow, Feedback
from fog_agent.worker.monitor.feedback import MOST_LABELS
from fog_common.errors import ConfigError
from fog_common.wire.text import listed, printable
from fog_learning.data.labels import word
from fog_learning.data.tables.reader import open_table
from fog_learning.job.table_format import TableFormat

MOST_LINES: Final = 1_000_000
"""Of a file with labels."""
SHOWN: Final = 10
Report = tuple[dict[str, Any], list[str]]
"""For --json, and for a person."""


def run_capture(folder: Path, arguments: argparse.Namespace) -> Report:
    """ConfigError for a wrong command or file, and errors of the store."""
    if not os.access(folder, os.R_OK | os.X_OK) or ((folder / "captured").exists() and not os.access(folder / "captured", os.R_OK)):
        raise ConfigError(f"{folder} cannot be read; run this on a node whose agent has run, as the agent's user or with sudo")
    models = stored_models(folder)
    if not (arguments.model or arguments.labels or arguments.erase or arguments.erase_all):
        states = {model: CaptureStore(folder, model).state(0) for model in models}
        lines = [f"{model}: {each.rows} examples in {each.size_bytes / 1e6:.1f} MB, {each.labelled} labelled" for model, each in states.items()]
        stores = [{"model": model, "rows": each.rows, "size_bytes": each.size_bytes, "labelled": each.labelled} for model, each in states.items()]
        return {"models": stores}, lines or ["nothing is captured on this node; see `fogctl docs drift`"]
    if arguments.model not in models:
        raise ConfigError(f"name a model of which this node has captured examples: {listed(models) or 'there is none'}")
    store = CaptureStore(folder, arguments.model)
    if arguments.labels:
        return label_from(store, arguments.labels, arguments.replace)
    if arguments.erase_all:
        store.erase_all()
        return {"model": store.model}, [f"erased all examples and labels of {store.model}"]
    if arguments.erase:
        if not (count := store.erase(arguments.erase)):
            raise ConfigError(f"no captured example has such an id; `fog-agent capture {store.model}` lists them")
        return {"model": store.model, "erased": count}, [f"erased {count} example(s) of {store.model}"]
    rows = store.rows()
    cells = [("key", "time", "device", "id", "row", "version", "answer", "confidence", "use", "label"), *map(_cells, rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return {"rows": rows}, ["  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]


def _cells(row: CapturedRow) -> tuple[str, ...]:
    at = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(row.at))
    values = (row.key, at, row.device, row.id, row.row, row.version, row.answer, f"{row.confidence:.2f}", row.use, row.label)
    return tuple("-" if value in (None, "") else printable(str(value), 128) for value in values)


def label_from(store: CaptureStore, file: Path, correct: bool = False) -> Report:
    """Store the labels of a table. ConfigError if a class is unknown or differs from an earlier label, or if no row fits; the others are kept."""
    signature = store.signature()
    given = _read(file, signature.classes if signature else (), correct)
    feedback = [each for _, each in given]
    outcomes = [each for first in range(0, len(given), MOST_LABELS) for each in store.label(feedback[first : first + MOST_LABELS])]
    counts = Counter(each.result for each in outcomes)
    summary = ", ".join(f"{count} {result.replace('_', ' ')}" for result, count in sorted(counts.items()))
    refused = [(each.result, f"{where}: {each.error}") for (where, _), each in zip(given, outcomes, strict=True) if each.error]
    if wrong := next((text for result, text in refused if result in ("unknown_class", "conflict") or len(refused) == len(given)), ""):
        raise ConfigError(f"{wrong} ({summary})")
    return {"results": outcomes}, [*(text for _, text in refused[:SHOWN]), summary]


def _read(file: Path, classes: Sequence[str], correct: bool) -> list[tuple[str, Feedback]]:
    """Each label with its place in the file. Rows without one are left out."""
    source = open_table([file], TableFormat(not_missing=tuple(classes)), ("id", "key", "label"))
    names = [name.strip().lower() for name in source.names]
    wanted = {"id": "key" if "key" in names else "id", "label": "label", "row": "row", "device": "device"}
    if names.count(wanted["id"]) != 1 or names.count("label") != 1:
        raise ConfigError(f"{file}: expected one column `id` and one `label`, found {printable(listed(names), 200) if any(names) else 'no header'}")
    places = {field: names.index(name) for field, name in wanted.items() if name in names}
    table, given = source.read(dict.fromkeys(places.values(), "word")), []
    if table.rows > MOST_LINES:
        raise ConfigError(f"{file} has {table.rows} rows, and the limit is {MOST_LINES}; split it")
    for at in range(table.rows):
        cells = {field: column.words[column.values[at]] for field, place in places.items() if (column := table.columns[place]).values[at] >= 0}
        if "label" not in cells:
            continue
        row = word(cells.get("row", ""))
        if "id" not in cells or not re.fullmatch("[0-9]{0,9}", row):
            raise ConfigError(f"{table.where(at)}: expected an id, and in `row` a whole number or nothing; no label was stored")
        given.append((table.where(at), Feedback(cells["id"], cells["label"], int(row) if row else None, cells.get("device"), correct)))
    if not given:
        raise ConfigError(f"{file} holds no label; fill in its column `label`")
    return given
