"""Validates the job file's key `contributions`, with which the root measures how much each node's update improves the
model, for example as a Shapley value.

`job.valuation` is that key in its parsed form. To value an update is to measure its gain.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.config import unknown_name_message
from fog_common.errors import ConfigError
from fog_learning.core.evaluation.class_counts import TRAIN_PREFIX
from fog_learning.core.evaluation.source_contributions import MAX_REPORTED_SLOTS
from fog_learning.core.method import HELD_OUT_LOSS, LOSS, PrimaryMetric, evaluation_metrics_of
from fog_learning.features.basics import is_neither_fedavg_nor_fog
from fog_learning.features.feature import Conflict, Feature
from fog_learning.features.participation import nodes_per_round
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile


def too_many_nodes_reason(job: JobFile, nodes: int) -> str | None:
    """Return why a job with this many nodes has too many updates in a round to value, or None if it has not."""
    count = nodes_per_round(job, nodes)
    if count <= MAX_REPORTED_SLOTS:
        return None
    return (
        f"a round can value at most {MAX_REPORTED_SLOTS} nodes, and this job has {count}; "
        "sample fewer with `participation`"
    )


def contribution_metric(job: JobFile) -> PrimaryMetric:
    """Return the metric whose gain is divided among the nodes. Raise ConfigError if the job has no such metric.

    By default it is the held-out loss, or the first metric of a job with a Learner.
    """
    assert job.valuation is not None
    # Training metrics are left out. LOSS is the training loss, so the name "loss" is given to the held-out loss below.
    metrics = {
        metric.name: metric
        for metric in evaluation_metrics_of(job)
        if metric.name != LOSS.name and not metric.name.startswith(TRAIN_PREFIX)
    }
    if job.valuation.metric is None and job.learner and job.learner.metrics and metrics:
        return next(iter(metrics.values()))
    metrics["loss"] = HELD_OUT_LOSS
    name = job.valuation.metric or "loss"
    if name not in metrics:
        raise ConfigError(f"contributions.metric: {unknown_name_message(name, list(metrics), 'metric')}")
    return metrics[name]


def _too_many_nodes_errors(job: JobFile) -> dict[str, str]:
    node_count = job.stated_data_node_count  # 0 if the job file leaves it open
    reason = too_many_nodes_reason(job, node_count)
    return {"nodes": reason} if reason else {}


def _check_metric(job: JobFile) -> None:
    contribution_metric(job)


def _ineffective_keys(job: JobFile) -> Iterator[IneffectiveKeys]:
    if job.valuation and job.valuation.by != "shapley":
        yield IneffectiveKeys("contributions", ("permutations",), "only by: shapley reads it")


FEATURE: Final = Feature(
    "contributions",
    "Contributions",
    error_group="contributions",
    ineffective_keys=_ineffective_keys,
    rules=(
        Conflict(
            "method.name",
            "only the roots of fedavg and fog value updates; choose one of them",
            is_neither_fedavg_nor_fog,  # `fog` is hierarchical federated averaging
        ),
        Conflict(
            "evaluation",
            "the root must evaluate subsets of the updates; set where: central and by: root",
            lambda job: not job.evaluation.at_root,
        ),
        # The section `rounds` makes the rounds asynchronous.
        Conflict("rounds", "the updates of a round must begin from the same model; remove the section"),
        Conflict("stragglers.late: accept", "the updates of a round must begin from the same model; set late: drop"),
        # `method.deep` names blocks of layers that are sent only every few rounds.
        Conflict("method.deep", "most updates would lack some blocks; remove the key"),
        # With signSGD, the server takes a majority vote on the signs of the updates.
        Conflict("compression.up: sign", "a vote is no model that could be evaluated; name a codec"),
        Conflict(
            "nodes",
            f"a round can value at most {MAX_REPORTED_SLOTS} nodes; sample fewer with `participation`",
            find_violations=_too_many_nodes_errors,
        ),
        _check_metric,
    ),
)
