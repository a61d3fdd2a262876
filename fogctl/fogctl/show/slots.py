"""Formats a federated job's per-node results for the terminal: participation, evaluation on local data, and classes.

A slot's `rating` is the first primary metric as evaluated on that data, with the model of round `rated_round`.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean
from typing import Final

from fog_common.wire.api.jobs import JobStatus, RoundInfo
from fog_common.wire.api.slots import SlotInfo
from fog_common.wire.control.personalised_models import MISSING_MODEL_TEXTS
from fog_common.wire.text import format_count, group_nodes_by_text
from fogctl.show.output import format_metric_value, format_table, metric_label

MAX_NODES_NAMED: Final = 8
PEER_EXCLUSION_REASONS: Final = {
    "away": "the node was offline",
    "silent": "it did not arrive within method.wait_s",
    "refused": "it does not fit the job's model, or is not finite",
    "untrained": "the node had no model that it had trained",
}
"""Why a peer's model was left out of the result, in a job that ends by averaging the models of its nodes (peers)."""


def slot_lines(status: JobStatus) -> list[str]:
    """Return the table of `fogctl job nodes`, without the columns that are unknown for all nodes."""
    if not status.slots:
        return [f"{status.job} has no nodes with data: {status.line}"]  # `line` says what the job is doing
    cells = [_slot_cells(status, slot) for slot in status.slots]
    columns = [name for name in cells[0] if any(row[name] is not None for row in cells)]
    rows = [["-" if row[name] is None else str(row[name]) for name in columns] for row in cells]
    # No note is needed if a node has evaluated ("of round") or the data is not tied to nodes ("slot").
    if "of round" in columns or "slot" in columns:
        notes = []
    elif status.privacy and status.privacy.unit:  # what differential privacy protects, if the job has it
        notes = ["a job with privacy.dp shows no accuracy of a single node"]
    else:
        notes = [
            (
                "no node has evaluated the model on its own data; set `evaluation.where: "
                "federated` (see `fogctl docs manage-jobs`)"
            )
        ]
    table = format_table(columns, rows, optional_columns=("of round", "not chosen", "rows"))
    return [*table, *notes, *_adaptation_table(status)]


def _adaptation_table(status: JobStatus) -> list[str]:
    """Return a table of each node's evaluation after some steps of adaptation, which is fine-tuning on its own data.

    A held-out node took no part in the training.
    """
    steps = sorted({evaluation.steps for slot in status.slots for evaluation in slot.adapted})
    if not steps:
        return []
    metric = status.headline[0]
    rows = []
    for slot in status.slots:
        evaluations = {
            evaluation.steps: format_metric_value(evaluation.rating, metric.unit) for evaluation in slot.adapted
        }
        rows.append([slot.node, "no" if slot.held_out else "yes", *(evaluations.get(count, "-") for count in steps)])
    return [
        "",
        f"{metric_label(metric)} by number of adaptation steps:",
        *format_table(["node", "trained", *map(str, steps)], rows),
    ]


def _slot_cells(status: JobStatus, slot: SlotInfo) -> dict[str, object]:
    """Return a slot's cells by column name, with None for what is unknown or does not apply.

    Of the job's rounds, `counted` included the slot's data, `unchosen` left it out by client sampling, and `missed`
    lacked it for another reason. `share` is the fraction that were counted.
    """
    rounds = slot.rounds
    counted_rounds = rounds.counted if rounds else None
    classes_by_size = sorted(slot.classes.items(), key=lambda name_and_count: -name_and_count[1])
    return {
        "node": slot.node,
        "slot": slot.slot if status.slots_move else None,  # shown only if slots can move between nodes
        "model": slot.model or None,
        "rows": slot.rows,
        "rounds": "held out" if slot.held_out else counted_rounds,
        "share": f"{100 * rounds.share:.0f} %" if rounds else None,
        "not chosen": rounds.unchosen if rounds and status.spec.get("participation") else None,
        "missed": rounds.missed if rounds else None,
        **{
            metric_label(metric): None if slot.rating is None else format_metric_value(slot.rating, metric.unit)
            for metric in status.headline[:1]
        },
        "of round": slot.rated_round,
        "class:rows": " ".join(f"{name}:{count}" for name, count in classes_by_size) or None,
    }


def adaptation_rows(status: JobStatus) -> list[tuple[str, str]]:
    """Return summary rows for a job with `adaptation`, with separate means for training and held-out nodes."""
    steps = sorted({evaluation.steps for slot in status.slots for evaluation in slot.adapted})
    if not steps:
        return []
    rows = []
    for held_out, kind in ((False, "trained"), (True, "held-out")):
        evaluations_by_node = [
            slot.adapted for slot in status.slots if slot.held_out == held_out and len(slot.adapted) == len(steps)
        ]
        if evaluations_by_node:
            means = [
                format_metric_value(fmean(evaluation.rating for evaluation in same_steps), status.headline[0].unit)
                for same_steps in zip(*evaluations_by_node, strict=True)
            ]
            rows.append((format_count(len(evaluations_by_node), f"{kind} node"), ", ".join(means)))
    if not rows:
        return []
    return [("adaptation", f"mean {metric_label(status.headline[0])} after {', '.join(map(str, steps))} steps"), *rows]


def per_node_summary_rows(status: JobStatus) -> list[tuple[str, str]]:
    """Return summary rows on the evaluation of individual nodes, and on their personalised models."""
    rows = []
    if (by_node := status.by_node) is not None and len(by_node.nodes) > 1:
        metric = status.headline[0]
        worst, median, best = (
            format_metric_value(value, metric.unit) for value in (by_node.worst, by_node.median, by_node.best)
        )
        rows.append(
            (
                f"{metric_label(metric)} by node",
                f"worst {worst} ({by_node.worst_node}), median {median}, best {best} ({by_node.best_node})",
            )
        )
    # A personalised model has the digest of its file if it is in the result, and otherwise the reason in `lack`.
    if included_count := sum(bool(model.digest) for model in status.own_models):
        rows.append(("personalised models", f"of {included_count} of {len(status.own_models)} nodes in the result"))
    missing_reasons = {
        model.node: MISSING_MODEL_TEXTS[model.lack] for model in status.own_models if model.lack is not None
    }
    return [*rows, *(("not in the result", f"the model of {text}") for text in group_nodes_by_reason(missing_reasons))]


def peer_summary_rows(status: JobStatus) -> list[tuple[str, str]]:
    """Return summary rows that say whose models were evaluated, for a job in which each peer has its own."""
    if not status.peer_models:
        newest = next((entry for entry in reversed(status.history) if entry.evaluated_peer), None)
        return [("evaluated", evaluated_peer_text(newest))] if newest else []
    # `part` is "averaged", or else a key of PEER_EXCLUSION_REASONS.
    missing_reasons = {
        model.node: PEER_EXCLUSION_REASONS[model.part] for model in status.peer_models if model.part != "averaged"
    }
    averaged_count = sum(model.part == "averaged" for model in status.peer_models)
    mean_text = (
        f"the mean of the last models of {averaged_count} of {len(status.peer_models)} peers, weighted by examples"
    )
    return [
        ("result", mean_text),
        *(("not in the result", f"the model of {text}") for text in group_nodes_by_reason(missing_reasons)),
    ]


def evaluated_peer_text(entry: RoundInfo) -> str:
    """Return a text such as 'the model of pi-2 after round 6', or '' if the round did not evaluate a single peer."""
    peer = entry.evaluated_peer
    return f"the model of {peer.node} after round {peer.round}" if peer else ""


def group_nodes_by_reason(reasons: Mapping[str, str]) -> list[str]:
    """Turn a mapping from node to reason into one line for each reason, as in 'pi-1, pi-2: REASON'."""
    return group_nodes_by_text(reasons.items(), MAX_NODES_NAMED)


def participation_rows(status: JobStatus) -> list[tuple[str, str]]:
    """Return a summary row on how often nodes took part, if the job has left any out of a round."""
    round_counts = [slot.rounds for slot in status.slots if slot.rounds is not None and not slot.held_out]
    if not any(counts.unchosen for counts in round_counts):
        return []
    lowest = f"{100 * min(counts.share for counts in round_counts):.0f}"
    highest = f"{100 * max(counts.share for counts in round_counts):.0f}"
    share_range = lowest if lowest == highest else f"{lowest} to {highest}"
    return [("participation", f"each node in {share_range} % of the rounds")]
