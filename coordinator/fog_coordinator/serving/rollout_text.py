"""Describes a rollout, a serving job's switch to another model version: where it stands, and what the user can do.

`rollout.transitions` holds the nodes that take part. A rollout is stalled if it has long waited for requests or nodes,
or awaits an operator's promotion. It has settled once it is done or rolled back. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from fog_common.wire.text import format_count, format_list, printable
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.rollout_faults import FaultGate, Obstacle
from fog_coordinator.state.serving.rollout_gates import JITTER_REQUESTS_FACTOR, failed_gates, format_accuracies

_GATE_OPTIONS = {"agreement": "--min-agreement", "p95": "--max-slowdown", "errors": "--max-more-errors"}
MAX_WORSE_NODES_NAMED = 20
MAX_FAULTS_NAMED = 5
_OBSTACLES = {
    "lost": "it misses the fault of {}",
    "expired": "the evidence of {} was erased or lost",
    "unfit": "it cannot be tested on the evidence of {}",
    "pending": "the evidence of {} is out of reach",
}


def rollout_line(model: str, rollout: Rollout, awaited: Sequence[str] = ()) -> str:
    """Return one line on the rollout's state. `awaited` are the nodes that it waits for (`Rollout.awaited_nodes`)."""
    line = _phase_line(model, rollout)
    if (gate := rollout.fault_gate) and gate.held and not rollout.reason:
        line += (
            f"; it is a copy of {model}:{gate.requested_version}, which misses the fault of "
            f"{format_faults(gate.held)}, and keeps the earlier baseline there"
        )
    if rollout.swapping_nodes and not rollout.awaits_room and rollout.phase != "rolled_back":
        nodes, verb = format_list(rollout.swapping_nodes, 3), "swapped" if rollout.settled else "it is swapped"
        line += f"; {verb} in place on {nodes}, for lack of memory for both versions"
        if rollout.lacks_canary and not rollout.reason:
            line += ", so no gate has compared them"
    if rollout.worse_nodes:
        line += f"; it is clearly worse on {format_list(list(rollout.worse_nodes), MAX_WORSE_NODES_NAMED)}"
    return f"{line}; waits for {format_list(sorted(awaited), 3)}" if awaited else line


def _phase_line(model: str, rollout: Rollout) -> str:
    old, new = f"{model}:{rollout.old_version}", f"{model}:{rollout.new_version}"
    nodes = format_list(sorted(rollout.transitions), 3)
    if rollout.awaits_room:
        untested = rollout.fault_gate.obstacles if rollout.fault_gate else ()
        purpose = f"test it on {format_faults(untested)}" if untested else "compare them for the gates"
        return (
            f"{new} waits for your decision: the memory of {format_list(rollout.swapping_nodes, 3)} does not hold "
            f"{old} beside it, so no node can {purpose}"
        )
    if not nodes and rollout.phase in ("canary", "loading", "switching"):
        return f"{new} waits for a node that serves"
    if rollout.fault_gate and rollout.phase == "canary":
        return f"{new} {_fault_progress(rollout.fault_gate)}"
    if rollout.awaits_promotion:
        overall = " overall" if rollout.worse_nodes else ""
        accuracies = format_accuracies(rollout.label_counts)
        return f"{new} is better than {old}{overall}, and waits to be promoted: {accuracies}"
    if rollout.awaits_labels and rollout.tested_nodes:
        sooner = rollout.labels_until_test < rollout.labels_needed
        next_test = f" (it tests again after about {rollout.labels_until_test})" if sooner else ""
        counts = rollout.label_counts
        meaning = "shows no difference yet" if counts.only_new == counts.only_old else "may be chance"
        return (
            f"{new} is not yet decided: {format_accuracies(counts)} {meaning}; "
            f"the gate needs {format_more_labels(rollout.labels_needed)}{next_test}"
        )
    only_fetches = rollout.transitions.keys() <= {*rollout.swapping_nodes}
    exceptions = f", except on {format_list(failed, 3)}" if (failed := rollout.not_rolled_back) else ""
    return {
        "exporting": f"{new} is being exported",
        "canary": f"{new} {'stays' if rollout.stalled else 'is'} a canary on {nodes}: {_canary_progress(rollout)}",
        "loading": f"{new} is being {'fetched' if only_fetches else f'loaded beside {old}'} on {nodes}",
        "switching": f"{new} takes over on {nodes}",
        "done": f"{new} has replaced {old}{_fault_outcome(rollout.fault_gate)}"
        + (f": {format_accuracies(rollout.label_counts)}" if rollout.label_gate_passed else ""),
        "rolling_back": f"{new} is being rolled back: {rollout.reason}",
        "rolled_back": f"{new} was rolled back to {old}{exceptions}: {rollout.reason}",
    }[rollout.phase]


def format_faults(faults: Sequence[Obstacle]) -> str:
    names = [f"alarm {each.test.alarm} ({printable(each.machine or each.node, 80)})" for each in faults]
    return format_list(names, MAX_FAULTS_NAMED)


def _fault_progress(gate: FaultGate) -> str:
    if not gate.needs_person:
        nodes = f" of {format_list(sorted(gate.untested_nodes), 3)}" if gate.untested_nodes else ""
        return f"is being tested on the confirmed faults{nodes}"
    texts = [
        text.format(format_faults(faults))
        for result, text in _OBSTACLES.items()
        if (faults := [each for each in gate.obstacles if each.test.result == result])
    ]
    if gate.lost:
        texts[0] += f", and no machine can be held back alone ({gate.holding_problem})"
    return f"waits for your decision: {'; '.join(texts)}"


def _fault_outcome(gate: FaultGate | None) -> str:
    if gate is None or gate.obstacles or gate.untested_nodes:
        return ""
    return (
        f", and loses no confirmed fault ({gate.passed} tested)" if gate.passed else ", with no confirmed fault to test"
    )


def format_more_labels(count: int) -> str:
    return f"about {format_count(count, 'more label')}"


def rollout_advice(model: str, rollout: Rollout) -> str:
    """Return what the user can do next, or an empty string if there is nothing to do."""
    if rollout.awaits_room:
        return (
            f"`fogctl rollout {model} --promote` swaps it in place without the gates, `--abort` drops it; "
            "the gates begin by themselves if you stop another job there"
        )
    if rollout.stalled and not rollout.transitions:
        return (
            f"if no worker can run {model}:{rollout.old_version}, "
            f"stop the job and run `fogctl serve {model}:{rollout.new_version}`"
        )
    if rollout.fault_gate and rollout.phase == "canary":
        return (
            f"{model}:{rollout.old_version} answers until all tests have passed; "
            f"`fogctl rollout {model} --promote` switches all machines without them, `--abort` drops the new version"
        )
    if rollout.awaits_promotion and rollout.worse_nodes:
        return (
            "check the labels where it is worse; "
            f"`fogctl rollout {model} --promote` lets it answer on all nodes, `--abort` drops it"
        )
    if rollout.awaits_labels:
        return (
            f"label them with `fogctl label {model}`; "
            f"{model}:{rollout.old_version} answers meanwhile, and the gate goes on by itself as labels arrive; "
            f"`fogctl rollout {model} --promote` switches without proof, `--abort` drops the new version"
        )
    if rollout.awaits_promotion:
        return f"`fogctl rollout {model} --promote` lets it answer, `--abort` drops it"
    if rollout.phase == "canary":
        needed = "labels" if rollout.policy.labels else "requests"
        return (
            f"it continues automatically as {needed} arrive; "
            f"`fogctl rollout {model} --promote` skips the gates, `--abort` goes back"
        )
    failures = failed_gates(rollout.policy, rollout.shadow_counts) if rollout.phase == "rolled_back" else None
    if failures:
        gates = [failure.gate for failure in failures]
        if gates == ["agreement"]:
            prefix = "a better model also disagrees with the old one; if this one is better"
        else:
            prefix = "if that is acceptable"
        return (
            f"{prefix}, repeat `fogctl rollout {model}:{rollout.new_version}` with "
            f"{' and '.join(_GATE_OPTIONS[gate] for gate in gates)}"
        )
    # A lagging node has missed the switch to `stable_version`, the version that the other nodes run.
    if rollout.settled and rollout.stuck_nodes:
        return f"`fogctl rollout {model}:{rollout.stable_version}` retries on the nodes that are behind"
    # `previous_version` is the one that `old_version` had replaced, or 0 if none.
    if rollout.phase == "rolled_back" and rollout.previous_version:
        return earlier_version_advice(model, rollout)
    return f"`fogctl rollout {model} --rollback` goes back" if rollout.phase == "done" else ""


def earlier_version_advice(model: str, rollout: Rollout) -> str:
    return (
        f"`fogctl rollout {model}:{rollout.previous_version} --canary 0%` goes back to the version before "
        f"{model}:{rollout.old_version}"
    )


def _canary_progress(rollout: Rollout) -> str:
    only = "only " if rollout.stalled else ""
    if gate := rollout.policy.labels:
        compared = f"{only}{rollout.label_counts.rows} held-out labels are compared"
        if not rollout.awaits_labels:
            if rollout.tested_nodes:
                return "the gate is about to test again"
            if rollout.stalled or rollout.label_counts.rows >= gate.min_labels:
                return f"{compared} so far"
            return f"{compared} so far, of the {gate.min_labels} that the first test needs"
        return (
            f"{compared}, and the gate's first test needs {gate.min_labels}, "
            f"which takes {format_more_labels(rollout.labels_needed)}"
        )
    counts = rollout.shadow_counts
    needed = rollout.policy.min_requests
    # The gates stay undecided for more requests if the p95 latency is too high by so little that it may be jitter.
    if counts.requests >= needed and failed_gates(rollout.policy, counts) is None:
        text = (
            f"{counts.requests} of up to {JITTER_REQUESTS_FACTOR * needed} shadowed requests, "
            "as its p95 is too high so far"
        )
    else:
        text = f"{only}{counts.requests} of {needed} shadowed requests"
    return f"{text} ({counts.skipped} more were beyond method.shadow_budget)" if counts.skipped else text
