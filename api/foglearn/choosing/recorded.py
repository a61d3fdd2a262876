"""Chooses among the quantities of a sensor's recordings, and words what the nodes say of any recording."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.data.recordings import HEX_SUFFIX, RecordedDataset
from fog_common.wire.text import group_nodes_by_text, printable
from foglearn.choosing.choice import Draft, Survey, names_text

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
MAX_NAMES_SHOWN: Final = 12


def _datasets(survey: Survey) -> list[RecordedDataset]:
    return [holding.recorded for holding in survey.holdings if holding.recorded is not None]


def _all_names(survey: Survey) -> list[str]:
    return list(
        dict.fromkeys(name for each in _datasets(survey) for name in (*each.quantities, *each.other_quantities))
    )


def quantities_of_any_machine(dataset: RecordedDataset) -> list[str]:
    return [*dataset.quantities, *(name for name, kind in dataset.quantity_kinds.items() if kind == "rare")]


def _measured_anywhere(survey: Survey) -> list[str]:
    """Return what some machine measures, unless another node has seen that it is no measurement."""
    kinds = [pair for each in _datasets(survey) for pair in each.quantity_kinds.items()]
    doubted = {name for name, kind in kinds if kind not in ("rare", "constant", "incomplete")}
    measured = {
        name
        for each in _datasets(survey)
        for name in quantities_of_any_machine(each)
        if each.quantity_kinds.get(name) != "constant"
    }
    return [name for name in _all_names(survey) if name in measured - doubted]


def recorded_quantities(survey: Survey, may_lack: bool = False) -> list[str]:
    """Return the user's quantities, or those that are worth training on at every node, or with `may_lack` at any."""
    names = _all_names(survey)
    if unknown := [name for name in survey.ignore if name not in (*names, *survey.features)]:
        hint = config.unknown_name_message(unknown[0], [printable(name) for name in names], "quantity")
        raise ConfigError(f"data.ignore: {printable(unknown[0], 128)}: {hint}")
    common = (
        survey.features
        or (may_lack and _measured_anywhere(survey))
        or [name for name in names if all(name in each.quantities for each in _datasets(survey))]
    )
    if not common:
        raise ConfigError(
            f"the recordings of {survey.title} have no changing quantity in common; record for longer, give the "
            "topics the same names on all nodes, or choose nodes with --node …"
        )
    if not (kept := [name for name in common if name not in survey.ignore]):
        raise ConfigError("data.ignore leaves no quantity to learn from; choose some with --set data.features=[…]")
    return kept


def explain_recordings(survey: Survey, draft: Draft) -> None:
    """Add to the draft what is left out of the recordings, and what they have missed."""
    losses = [
        (holding.node, printable(f"recording {recording.number}: {recording.reason}", 600))
        for holding in survey.holdings
        for recording in (holding.recorded.recordings if holding.recorded else ())
        if recording.has_losses
    ]
    draft.warnings += group_nodes_by_text(losses)
    if not (features := draft.data.get("features")):
        return
    kinds = {name: kind for dataset in _datasets(survey) for name, kind in dataset.quantity_kinds.items()}
    if machines := sum(dataset.machines for dataset in _datasets(survey)):
        draft.details.append(f"It has {machines} different devices or machines, and no window mixes them.")
    if hexadecimal := [name for name in features if name.endswith(HEX_SUFFIX)]:
        draft.details.append(f"Read as hexadecimal: {names_text(hexadecimal)}.")
    if survey.features:
        return
    measured = _measured_anywhere(survey)
    if doubtful := {name: kinds[name] for name in features if name in kinds and name not in measured}:
        draft.warnings.append(
            f"no measurement has changed, so the model learns what is usually left out {_by_kind(doubtful)}. "
            "Expect false alarms, and record a measurement or record for longer"
        )
    # Of a hexadecimal text and its value, only the one that says more is named.
    kinds |= dict.fromkeys(survey.ignore, "ignored")
    twins = {
        name if kinds.get(name) == "text" else name.removesuffix(HEX_SUFFIX)
        for name in _all_names(survey)
        if kinds.get(name.removesuffix(HEX_SUFFIX)) == "hexadecimal" and name.endswith(HEX_SUFFIX)
    }
    if left_out := {name: kinds.get(name, "") for name in _all_names(survey) if name not in (*features, *twins)}:
        draft.details.append(f"Left out {_by_kind(left_out)}. --set data.features=[…] or data.ignore=[…] changes that.")


def _by_kind(kinds: Mapping[str, str]) -> str:
    names_by_text: dict[str, list[str]] = {text: [] for text in _KINDS.values()}
    for name, kind in kinds.items():
        names_by_text.setdefault(_KINDS.get(kind, "as constant, words, incomplete or about the sensor"), []).append(
            name
        )
    return "; ".join(f"{text}: {names_text(names, MAX_NAMES_SHOWN)}" for text, names in names_by_text.items() if names)
