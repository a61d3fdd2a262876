"""Chooses among the quantities of a sensor's recordings, and words what the nodes say of any recording."""

from __future__ import annotations

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.data.recordings import HEX_SUFFIX, RecordedDataset
from fog_common.wire.text import group_nodes_by_text, printable
from fog_learning.job.sensor_choices import (
    all_names,
    by_kind,
    kinds_in,
    left_out_text,
    measured_anywhere,
    with_conditions,
)
from foglearn.choosing.choice import Draft, Survey, names_text


def _datasets(survey: Survey) -> list[RecordedDataset]:
    return [holding.recorded for holding in survey.holdings if holding.recorded is not None]


def recorded_quantities(survey: Survey, may_lack: bool = False) -> list[str]:
    """Return the user's quantities, or those that are worth training on at every node, or with `may_lack` at any."""
    names = all_names(_datasets(survey))
    if unknown := [name for name in survey.ignore if name not in (*names, *survey.features)]:
        hint = config.unknown_name_message(unknown[0], [printable(name) for name in names], "quantity")
        raise ConfigError(f"data.ignore: {printable(unknown[0], 128)}: {hint}")
    common = (
        survey.features
        or (may_lack and measured_anywhere(_datasets(survey)))
        or [name for name in names if all(name in each.quantities for each in _datasets(survey))]
    )
    if not common:
        raise ConfigError(
            f"the recordings of {survey.title} have no changing quantity in common; record for longer, give the "
            "topics the same names on all nodes, or choose nodes with --node …"
        )
    if not (kept := [name for name in common if name not in survey.ignore]):
        raise ConfigError("data.ignore leaves no quantity to learn from; choose some with --set data.features=[…]")
    return with_conditions(_datasets(survey), kept, survey.conditions)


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
    kinds = kinds_in(_datasets(survey))
    if machines := sum(dataset.machines for dataset in _datasets(survey)):
        draft.details.append(f"It has {machines} different devices or machines, and no window mixes them.")
    if hexadecimal := [name for name in features if name.endswith(HEX_SUFFIX)]:
        draft.details.append(f"Read as hexadecimal: {names_text(hexadecimal)}.")
    if survey.features:
        return
    measured = measured_anywhere(_datasets(survey))
    if doubtful := {
        name: kinds[name] for name in features if name in kinds and name not in (*measured, *survey.conditions)
    }:
        draft.warnings.append(
            f"no measurement has changed, so the model learns what is usually left out {by_kind(doubtful)}. "
            "Expect false alarms, and record a measurement or record for longer"
        )
    if left_out := left_out_text(_datasets(survey), features, survey.ignore):
        draft.details.append(left_out)
