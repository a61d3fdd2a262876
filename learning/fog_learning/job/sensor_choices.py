"""Chooses the quantities and the windows of `baseline` from what nodes say of a sensor's recordings."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from fog_common.errors import ConfigError
from fog_common.wire.data.name_words import likely_conditions
from fog_common.wire.data.recordings import HEX_SUFFIX, RecordedDataset
from fog_common.wire.text import format_list, printable

WINDOW_ROWS: Final = 10
MIN_STEP, MAX_STEP = 2, 5
MAX_NAMES_SHOWN: Final = 12
NOTHING_TO_WATCH: Final = "every quantity is a condition, so none is left to watch; name fewer"
_KINDS: Final = {
    "counter": "as counters or totals",
    "metadata": "as ids, times or marks of quality",
    "device": "as describing the sensor's radio, processor or battery",
    "label": "as marks of faults",
    "hexadecimal": "as hexadecimal text that packs several values (see `fogctl docs gateways`)",
    "incomplete": "as missing from some recordings or machines",
    "rare": "as missing from some machines",
    "constant": "as constant",
    "text": "as giving no numbers",
    "ignored": "as you have asked",
}


def baseline_windows(max_length: int, period_s: float) -> dict[str, int]:
    length = min(WINDOW_ROWS, max_length)
    step = MAX_STEP if period_s < 1 / MAX_STEP else max(MIN_STEP, round(1 / period_s))
    return {"length": length, "step": min(step, max(1, length // 2))}


def all_names(datasets: Sequence[RecordedDataset]) -> list[str]:
    return list(dict.fromkeys(name for each in datasets for name in (*each.quantities, *each.other_quantities)))


def quantities_of_any_machine(dataset: RecordedDataset) -> list[str]:
    return [*dataset.quantities, *(name for name, kind in dataset.quantity_kinds.items() if kind == "rare")]


def measured_anywhere(datasets: Sequence[RecordedDataset], further: Collection[str] = ()) -> list[str]:
    """Return what some machine measures, unless another node has seen that it is no measurement."""
    kinds = [pair for each in datasets for pair in each.quantity_kinds.items()]
    doubted = {name for name, kind in kinds if kind not in ("rare", "constant", "incomplete")}
    measured = {
        name
        for each in datasets
        for name in quantities_of_any_machine(each)
        if each.quantity_kinds.get(name) != "constant"
    }
    return [name for name in all_names(datasets) if (name in measured or name in further) and name not in doubted]


def kinds_in(datasets: Sequence[RecordedDataset]) -> dict[str, str]:
    return {name: kind for dataset in datasets for name, kind in dataset.quantity_kinds.items()}


def with_conditions(
    datasets: Sequence[RecordedDataset], features: Sequence[str], conditions: Sequence[str]
) -> list[str]:
    """Return the features and the conditions. Raises ConfigError for one that the recordings do not have as numbers."""
    kinds = kinds_in(datasets)
    known = [name for name in all_names(datasets) if kinds.get(name) != "text"]
    if unknown := [name for name in conditions if name not in (*known, *features)]:
        raise ConfigError(unknown_conditions_text(unknown, known))
    return [*dict.fromkeys((*features, *conditions))]


def unknown_conditions_text(unknown: Sequence[str], known: Sequence[str]) -> str:
    return f"data.conditions: there are no numbers named {listed(unknown)}, only {listed(known)}"


def proposal_text(features: Sequence[str], explaining: Collection[str] | None = None) -> str:
    """Return the sentence that proposes conditions, or ''. `explaining` is as for `likely_conditions`."""
    names = sorted(name for name in likely_conditions(features, explaining) if printable(name, 80) == name)
    # Only a word that YAML cannot take for anything else goes without quotes.
    items = (name if re.fullmatch(r"[^\W\d]\w*", name) else json.dumps(name, ensure_ascii=False) for name in names)
    option = shlex.quote(f"data.conditions=[{','.join(items)}]")
    text = f"To allow for the weather and the load, use `--set {option}`; name only what the machine does not decide."
    return text if 0 < len(names) <= MAX_NAMES_SHOWN else ""


def left_out_text(datasets: Sequence[RecordedDataset], features: Collection[str], ignored: Collection[str]) -> str:
    names, kinds = all_names(datasets), kinds_in(datasets) | dict.fromkeys(ignored, "ignored")
    # Of a hexadecimal text and its value, only the one that says more is named.
    twins = {
        name if kinds.get(name) == "text" else name.removesuffix(HEX_SUFFIX)
        for name in names
        if kinds.get(name.removesuffix(HEX_SUFFIX)) == "hexadecimal" and name.endswith(HEX_SUFFIX)
    }
    if left_out := {name: kinds.get(name, "") for name in names if name not in (*features, *twins)}:
        return f"Left out {by_kind(left_out)}. --set data.features=[…] or data.ignore=[…] changes that."
    return ""


def by_kind(kinds: Mapping[str, str]) -> str:
    names_by_text: dict[str, list[str]] = {text: [] for text in _KINDS.values()}
    for name, kind in kinds.items():
        text = _KINDS.get(kind, "as constant, words, incomplete or about the sensor")
        names_by_text.setdefault(text, []).append(name)
    return "; ".join(f"{text}: {listed(names)}" for text, names in names_by_text.items() if names)


def listed(names: Sequence[str]) -> str:
    return format_list([printable(name, 80) for name in names], MAX_NAMES_SHOWN)
