"""The samples that only a job that serves has. Pure."""

from __future__ import annotations

from fog_common.telemetry.metrics import PREPARE, TRAINING, Samples
from fog_common.telemetry.requests import add_requests
from fog_coordinator.serving.reports import serving_state
from fog_coordinator.state.job_table import Entry
from fog_coordinator.state.registry import Registry


def add_serving(samples: Samples, entry: Entry, registry: Registry, fresh: set[str]) -> None:
    """fresh: the nodes that have reported lately."""
    job, serving = entry.job, entry.job.serving
    if serving is None:
        return

    def add(metric: str, value: float, *labels: str) -> None:
        samples.setdefault(metric, []).append(((job.id, *labels), float(value)))

    add_requests(samples, job.id, entry.kept.sums, entry.kept.requests)
    states = {node: serving_state(job, registry.get(node)) for node in sorted(fresh.intersection(job.roster))}
    answering = {node: state.answering for node, state in states.items() if state is not None and state.answering}
    add("fog_serving_answering_nodes", len(answering))
    for node, version in answering.items():
        add("fog_serving_version", version, node, serving.model)
    for labels, joules in _request_joules(entry).items():
        add("fog_serving_request_joules", joules, *labels)
    if (rollout := serving.rollout) is not None:
        add("fog_rollout_state", 1, str(rollout.new), rollout.phase)
        add("fog_rollout_stuck_nodes", sum(bool(trial.why) for trial in rollout.behind.values()))
        add("fog_rollout_shadowed_requests", rollout.counts.requests)
        if rollout.counts.requests:
            add("fog_rollout_agreement_ratio", rollout.counts.agreed / rollout.counts.requests)


def _request_joules(entry: Entry) -> dict[tuple[str, str], float]:
    """(source, work or idle) -> joules over the requests of the nodes that know their energy; {} without such a request."""
    requests = sum(count for node, count in entry.kept.requests.items() if node in entry.job.node_joules)
    means: dict[tuple[str, str], float] = {}
    for key, joules in entry.kept.energy_by.items():
        _, source, use = key.split("/")
        if requests >= 1 and use != PREPARE:
            labels = (source, "work" if use in TRAINING else "idle")
            means[labels] = means.get(labels, 0.0) + joules / requests
    return means
