"""Formats the model versions in the coordinator's registry for `fogctl model list` and `fogctl model show`.

A "fact" here is a pair of a name and a text, and is not printed if the text is empty.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelDetails, ModelRow, ModelVersion
from fog_common.wire.files.projects import pinned_project
from fog_common.wire.serving.deployment import Export, Signature, TensorSpec
from fog_common.wire.text import format_list, printable
from fog_learning.data.requests.served_columns import describe_column_order, format_names
from fog_learning.serving.inference.split_settings import block_flops
from fogctl.show.baselines import baseline_rows
from fogctl.show.output import (
    align_columns,
    error_bar_rows,
    format_bytes,
    format_named_metrics,
    format_score,
    format_table,
    format_timestamp,
)
from fogctl.show.report import report_lines, with_plain_loss_names

VERSION_COLUMNS: Final = ("model", "tags", "from", "result", "size", "exports", "used by", "created", "digest")
MAX_NAMES_SHOWN: Final = 12
EXAMPLE_ACCURACY_LOSS: Final = 0.005
"""The loss of accuracy for which a model's early exits are shown as an example."""


def version_cells(row: ModelRow) -> tuple[str, ...]:
    """Return a version's table cells, in the order of VERSION_COLUMNS."""
    origin = f"job {row.job}" if row.job else "module" if row.format == "py" else "push"
    return (
        row.model,
        ",".join([*row.tags, *(["(set aside)"] if row.set_aside else [])]) or "-",
        origin,
        next(iter(format_named_metrics(row.metrics)), "-"),
        format_bytes(row.source.size_bytes),
        ",".join(row.exports) or "-",
        # A version is used by an active job or, if it is a module, by a model that was trained with it.
        ", ".join(use.job or use.model for use in row.uses) or "-",
        format_timestamp(row.created_at)[:-3],  # without the seconds
        row.source.digest[:12],
    )


def version_lines(details: ModelDetails) -> Iterator[str]:
    """Yield the lines of `fogctl model show`."""
    version = details.version
    yield version.ref + (f" ({', '.join(version.tags)})" if version.tags else "")
    if details.report:
        yield from (f"  {line}" if line else "" for line in report_lines(details.report, details=True))
        yield ""
    if version.set_aside:
        yield f"  set aside, because {version.set_aside}; it is used only by number or tag"
    uses = [
        ("in use", use.text + (f"; answers on {_format_names(use.nodes)}" if use.nodes else "")) for use in details.uses
    ]
    facts = [*_version_facts(version, has_report=bool(details.report)), *(uses or [("in use", "no")])]
    for line in align_columns([(name, text) for name, text in facts if text]):
        yield f"  {line}"
    # `export.whole` is the file with the undivided model.
    export_rows = [
        (name, format_bytes(export.whole.size_bytes), str(len(export.blocks) or "-"), _precision_loss_text(export))
        for name, export in version.exports.items()
    ]
    if export_rows:
        yield ""
        yield from format_table(
            ("export", "size", "blocks", "lost against float32"), export_rows, optional_columns=("blocks",), indent="  "
        )
    for name, export in version.exports.items():
        if len(export.borders) > 1:
            yield f"  {name}: {_cuts_text(export)}"
        if export.exits:
            yield f"  {name}: {_early_exits_text(version.ref, export)}"
    for name, learner_section in (version.exported_with or {}).items():
        yield f"  {name}: exported with {_learner_override_text(learner_section)}"
    for precision in details.pending:
        yield f"  {precision}: the coordinator is preparing it"
    for precision, reason in version.failed.items():
        if precision not in details.pending:
            yield f"  {precision} failed: {reason}"
    for digest in details.missing:
        yield f"  problem: file {digest[:12]} is missing or damaged at the coordinator; restore it from a backup"


def _version_facts(version: ModelVersion, has_report: bool) -> Iterator[tuple[str, str]]:
    yield "created", format_timestamp(version.created_at) + (f" by {version.user}" if version.user else "")
    yield "from", f"job {version.job}: {version.method}, after round {version.rounds}" if version.job else "a push"
    yield "parent", version.parent or ""
    yield "reason", version.reason or ""
    if version.provenance is not UNSET:
        # The base is the pretrained model: either this version itself, or the one from which it was fine-tuned.
        base_prefix = "" if version.is_base else "base's "
        yield f"{base_prefix}source", version.provenance.source_text
        yield f"{base_prefix}licence", version.provenance.licence_text
    yield "file", f"{version.format}, {format_bytes(version.source.size_bytes)}"
    yield "digest", version.source.digest
    if version.module is not None:
        yield "factory", version.module.factory
        yield "key", version.module.key or "none: it is unsigned"
    if version.trained_module is not None:
        yield "module", version.trained_module.title
    yield "data", version.data
    yield "trained on", _format_names(version.nodes or ())
    yield "metrics", ", ".join(format_named_metrics(with_plain_loss_names(version.metrics)))
    yield from error_bar_rows(version.metrics)
    if not has_report:
        yield from baseline_rows(version.baseline)
    if version.card is not None:
        yield from _card_facts(version.card)
    if (export := next(iter(version.exports.values()), None)) is not None:
        detector = export.signature.detector
        classes = detector.classes if detector else export.signature.classes
        is_in_card_facts = version.card is not None and not (detector and version.card.learner)
        yield "classes", "" if is_in_card_facts else _format_names(classes)
        yield "inputs", _tensor_specs_text(export.signature.inputs)
        yield from _column_facts(export.signature)
        yield from _media_facts(export.signature)
        yield "outputs", _tensor_specs_text(export.signature.outputs)
        notes = (note for any_export in version.exports.values() for note in any_export.notes or ())
        for note in dict.fromkeys(notes):
            if not (detector and detector.text in note):  # that note only repeats the facts above
                yield "note", printable(note, 500)
    elif version.card is not None:
        if (inputs := version.card.inputs) is not None:
            yield "columns", format_names(inputs.features)
            yield "windows", str(inputs.windows or "")
        yield "exports", "none yet"


def _media_facts(signature: Signature) -> Iterator[tuple[str, str]]:
    if image := signature.declared_image:
        yield "image", image.text
    if detector := signature.detector:
        if plain := signature.image:
            yield "image", f"{plain.size[0]} x {plain.size[1]}, {plain.fit}, {plain.resample}"
        yield "detector", printable(detector.text)
    if sound := signature.sound:
        yield "sound", f"{sound.length} {sound.units}"


def _column_facts(signature: Signature) -> Iterator[tuple[str, str]]:
    """Yield the facts about a model that takes a table. `windows` says how a time series is cut into examples."""
    yield "columns", describe_column_order(signature)
    yield "windows", str(signature.windows or "")
    yield "conditions", format_names(signature.conditions)
    machines = signature.baselines.machines if signature.baselines else ()
    yield "own baseline", format_names([machine.name for machine in machines if machine.has_own])
    yield "fleet's baseline", format_names([machine.name for machine in machines if not machine.has_own])
    columns = signature.columns or ()
    for kind in ("boolean", "time"):
        yield f"{kind}s", format_names([column.name for column in columns if column.kind == kind])
    yield "optional", format_names([column.name for column in columns if column.optional])


def _card_facts(card: ModelCard) -> Iterator[tuple[str, str]]:
    """Yield the facts from the model card, the description that a job stores with its weights."""
    from fog_learning.job.model_traits import traits_of
    from fog_learning.job.sums import is_from_sums
    from fog_learning.models import model_name

    yield "privacy", card.privacy.text if card.privacy else ""
    if card.learner is not UNSET:
        yield "learner", str(card.learner.get("import") or card.learner.get("flower") or "")
        yield "strategy", card.strategy or ""
        # `shared` describes the arrays that the nodes aggregated, and `values` is their number of elements.
        shared = card.inputs.shared if card.inputs is not None else UNSET
        yield "holds", "" if shared is UNSET else f"the {shared.values} values that the nodes shared"
        yield "frozen base", f"{card.base_digest[:16]}, not in the file" if card.base_digest else ""
        libraries = [f"{name} {version.replace(', ', ' or ')}" for name, version in card.versions.items()]
        yield "trained with", _format_names(libraries)
        return
    yield "model", "" if "module" in card.model else model_name(card.model)
    if is_from_sums(card.model) and (source := card.model.get("source")):
        yield "features", printable(f"from {source}, in {card.model.get('precision', 'float32')}")
    class_names = card.inputs.classes if card.inputs is not None else ()
    classes_text = _format_names(class_names)
    if not classes_text and card.outputs and card.loss == "cross_entropy":
        classes_text = f"0 to {card.outputs - 1}"
    yield "classes", classes_text
    if (threshold := card.threshold) is not UNSET and not traits_of(card.model.get("name")).learns_machines:
        false_alarms_text = f"{100 * threshold.false_alarms:g} % false alarms"
        yield "threshold", f"{format_score(threshold.score)}, for {false_alarms_text}, from round {threshold.round}"
    # `scale` says how the inputs were normalised. If each node did that separately, `scales` has the values by node.
    scale = card.scale
    # The old result format (version 1) did not store the input scaling that all nodes shared.
    if card.version1 and scale == "shared":
        scale = "never stored"
        if card.inputs is not None:
            scale += f"; assumed from the usual files of {card.version1.name}"
    yield "scaling", scale + (f", known for {_format_names(list(card.scales))}" if card.scales else "")


def _learner_override_text(section: Mapping[str, Any]) -> str:
    """Describe the Learner with which an export was made, with the digest of its code and its arguments."""
    project = pinned_project(section)  # None if the code is installed on the nodes, not shipped to them
    code = project.title if project else section.get("import") or section.get("flower")
    arguments = f", arguments {json.dumps(section['arguments'])}" if section.get("arguments") else ""
    return printable(f"{code}{arguments}", 500)


def _tensor_specs_text(specs: Sequence[TensorSpec]) -> str:
    return _format_names([f"{spec.name} {spec.datatype} {list(spec.shape)}" for spec in specs])


def _precision_loss_text(export: Export) -> str:
    """Say how much worse each metric is in this export than in float32."""
    losses = (
        f"accuracy {100 * value:.2f} points" if name == "accuracy" else f"{name} {value:.3g}"
        for name, value in export.lost.items()
    )
    sample_text = f" on {export.held_out_rows} samples" if export.held_out_rows else ""
    if text := ", ".join(losses) + sample_text:
        return text
    return "-" if export.precision == "float32" else "not measured"


def _cuts_text(export: Export) -> str:
    """Name the blocks, and those after which half and each quarter of the work is done."""
    names, work = list(export.borders), list(accumulate(block_flops(export)))
    if len(names) <= 8:
        return f"blocks {', '.join(names)}"
    cuts = [min(zip((abs(done - work[-1] * at / 4) for done in work), names[:-1], strict=False))[1] for at in (1, 2, 3)]
    quarters = ",".join(dict.fromkeys(cuts))
    return f"blocks {names[0]} to {names[-1]}; `--cut {cuts[1]}` halves the work, and `--cut {quarters}` quarters it"


def _early_exits_text(ref: str, export: Export) -> str:
    """Describe the side heads at which confident samples can leave the model early, and how many samples would."""
    from fog_learning.serving.exits.choice import choose_exits

    heads_text = f"side heads after {', '.join(export.exits)}"
    if export.exit_table is None:
        return (
            f"{heads_text}, without thresholds; "
            f"`fogctl model export {ref} --precision {export.precision}` measures them"
        )
    try:
        exits = choose_exits(export, None, EXAMPLE_ACCURACY_LOSS)
    except ConfigError as error:
        return f"{heads_text}; {error}"
    shares = ", ".join(f"{100 * early_exit.share:.1f} % after {early_exit.block}" for early_exit in exits)
    return (
        f"at threshold {exits[0].threshold:g} (at most {100 * EXAMPLE_ACCURACY_LOSS:g} points lost), "
        f"{export.exit_table.rows} held-out samples exit: {shares}"
    )


def _format_names(names: Sequence[str]) -> str:
    return format_list(names, MAX_NAMES_SHOWN)
