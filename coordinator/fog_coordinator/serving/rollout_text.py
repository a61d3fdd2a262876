"""A rollout in words: where it stands, and how a person goes on. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from fog_common.wire.text import listed
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.rollout_gates import SECOND_LOOK, accuracies, failed_gates

_OPTIONS = {"agreement": "--min-agreement", "p95": "--max-slowdown", "errors": "--max-more-errors"}


def rollout_line(model: str, rollout: Rollout, awaited: Sequence[str] = ()) -> str:
    """awaited: see Rollout.awaited."""
    old, new = f"{model}:{rollout.old}", f"{model}:{rollout.new}"
    nodes = listed(sorted(rollout.trials), 3)
    if not nodes and rollout.phase in ("canary", "loading", "switching"):
        return f"{new} waits for a node that serves"
    if rollout.awaits_promotion:
        return f"{new} is better than {old}, and waits to be promoted: {accuracies(rollout.labels)}"
    stuck = f", except on {listed(failed, 3)}" if (failed := rollout.not_rolled_back) else ""
    line = {
        "exporting": f"{new} is being exported",
        "canary": f"{new} {'stays' if rollout.stalled else 'is'} a canary on {nodes}: {_progress(rollout)}",
        "loading": f"{new} is being loaded beside {old} on {nodes}",
        "switching": f"{new} takes over on {nodes}",
        "done": f"{new} has replaced {old}" + (f": {accuracies(rollout.labels)}" if rollout.passed else ""),
        "rolling_back": f"{new} is being rolled back: {rollout.why}",
        "rolled_back": f"{new} was rolled back to {old}{stuck}: {rollout.why}",
    }[rollout.phase]
    return f"{line}; waits for {listed(sorted(awaited), 3)}" if awaited else line


def rollout_advice(model: str, rollout: Rollout) -> str:
    """'' if there is nothing to do."""
    if rollout.stalled and not rollout.trials:
        return f"if no worker can run {model}:{rollout.old}, stop the job and run `fogctl serve {model}:{rollout.new}`"
    if rollout.awaits_promotion:
        return f"`fogctl rollout {model} --promote` lets it answer, `--abort` drops it"
    if rollout.phase == "canary":
        needed = "labels" if rollout.policy.labels else "requests"
        return f"it continues automatically as {needed} arrive; `fogctl rollout {model} --promote` skips the gates, `--abort` goes back"
    if rollout.phase == "rolled_back" and (gates := [each.gate for each in failed_gates(rollout.policy, rollout.counts) or ()]):
        lead = "a better model also disagrees with the old one; if this one is better" if gates == ["agreement"] else "if that is acceptable"
        return f"{lead}, repeat `fogctl rollout {model}:{rollout.new}` with {' and '.join(_OPTIONS[gate] for gate in gates)}"
    if rollout.settled and any(trial.why for trial in rollout.behind.values()):
        return f"`fogctl rollout {model}:{rollout.stable}` retries on the nodes that are behind"
    if rollout.phase == "rolled_back" and rollout.previous:
        return further_back(model, rollout)
    return f"`fogctl rollout {model} --rollback` goes back" if rollout.phase == "done" else ""


def further_back(model: str, rollout: Rollout) -> str:
    return f"`fogctl rollout {model}:{rollout.previous} --canary 0%` goes back to the version before {model}:{rollout.old}"


def _progress(rollout: Rollout) -> str:
    if gate := rollout.policy.labels:
        return f"{'only ' * rollout.stalled}{rollout.labels.rows} held-out labels are compared, and the gate needs {gate.min_labels}"
    counts, needed = rollout.counts, rollout.policy.min_requests
    if counts.requests >= needed and failed_gates(rollout.policy, counts) is None:
        text = f"{counts.requests} of up to {SECOND_LOOK * needed} shadowed requests, as its p95 is too high so far"
    else:
        text = f"{'only ' * rollout.stalled}{counts.requests} of {needed} shadowed requests"
    return f"{text} ({counts.skipped} more were beyond method.shadow_budget)" if counts.skipped else text
