"""Validates the job file's section `privacy.dp`: training with differential privacy.

The noise hides either each row of data (DP-SGD, Abadi et al. 2016) or each node (DP-FedAvg, McMahan et al. 2018). Most
rules refuse a setting that would release something about the data without noise. A job "evaluates privately" if the
nodes evaluate on their own held-out rows, with noise.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_learning.core.registry import method_of
from fog_learning.data.known import find_known_dataset
from fog_learning.features.feature import Conflict, Feature, has_setting
from fog_learning.features.participation import nodes_per_round
from fog_learning.features.privacy import NODE_EXPOSURE_CONFLICTS, UPDATE_EXPOSURE_CONFLICTS
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile

MIN_RECOMMENDED_NODES: Final = 100
"""With fewer nodes in a round, the noise that hides a whole node drowns most models."""
MEASURED_SCALE_REASON: Final = (
    "the mean and standard deviation of the rows would get no noise; give numbers, as in `scale: {shift: "
    "[0], divide: [255]}`, or none"
)
_EVALUATE_CENTRALLY_HINT: Final = "evaluate centrally on public rows, or set none"
_ONLY_ACCURACY_REASON: Final = "the nodes release only a noisy accuracy"
_PERIOD_REASON: Final = "the noise depends on the number of trainings; give one for each layer"
_ERROR_TEMPLATE: Final = "{key}: this does not go with privacy.dp, because {reason}"


def few_nodes_warning(job: JobFile, nodes: int) -> dict[str, str]:
    """Return a warning, by key, if a round has too few nodes. `nodes` counts those with data, and is 0 if unknown."""
    if not job.privacy.per_node_dp:
        return {}
    count = nodes_per_round(job, nodes)
    if not 0 < count < MIN_RECOMMENDED_NODES:
        return {}
    return {
        "privacy.dp.unit": (
            f"with {count} nodes in a round, the noise that hides one will drown the model; "
            f"use about {MIN_RECOMMENDED_NODES} or more, or unit: row"
        )
    }


def _measures_scale(job: JobFile) -> bool:
    """Whether the job would standardise its inputs with statistics of the private rows, and not with constants."""
    dataset = find_known_dataset(job.data.name)
    is_constant = (
        job.learner is not UNSET or (dataset is not None and dataset.scale is not None) or is_pretrained(job.model)
    )
    return job.data.scale == "per_node" or (job.data.scale == "shared" and not is_constant)


def _has_invalid_class_list(job: JobFile) -> bool:
    assert job.privacy.dp
    classes = job.privacy.dp.classes
    names = {str(name).strip() for name in classes} - {""}
    return bool(classes) and not len(classes) == len(names) == job.model.get("classes", len(names))


def _unsupported_metric_errors(job: JobFile) -> dict[str, str]:
    metrics = job.learner.resolved_metrics if job.learner and job.evaluates_privately else {}
    # A metric with a `formula` is computed from counts that the nodes would have to release.
    return {
        f"learner.metrics.{name}": f"{_ONLY_ACCURACY_REASON}; remove the metric"
        for name, metric in metrics.items()
        if name != "accuracy" or metric.formula
    }


def _names_other_rule_than_mean(job: JobFile) -> bool:
    rule = job.aggregation.rule if isinstance(job.aggregation, Aggregation) else job.aggregation
    return rule != "mean"


def _single_period_errors(job: JobFile) -> dict[str, str]:
    """Refuse one `period` (a cluster's rounds for each round of its parent) for all layers of an aggregation tree."""
    period = job.method.get("period", 1)
    return {"method.period": f"{_PERIOD_REASON}, as in [{period}]"} if isinstance(period, int) and period > 1 else {}


FEATURE: Final = Feature(
    "privacy.dp",
    "Differential privacy",
    error_group="privacy",
    rules=(
        Conflict(
            "method.name",
            "what the nodes of $method send would get no noise; use fedavg, fog or gossip",
            # The methods that can run a user's training code are those that use only the standard training step.
            lambda job: not method_of(job).learners,
        ),
        Conflict(
            "evaluation.where: federated",
            f"noise that hides a whole node would drown its accuracy; set unit: row, {_EVALUATE_CENTRALLY_HINT}",
            lambda job: job.evaluates_privately and job.privacy.per_node_dp,
        ),
        Conflict(
            "evaluation.where: federated",
            f"only a classifier's answers can be counted with noise, not unbounded errors; {_EVALUATE_CENTRALLY_HINT}",
            lambda job: job.evaluates_privately and job.loss != "cross_entropy",
        ),
        Conflict(
            "evaluation.metrics",
            f"{_ONLY_ACCURACY_REASON}; remove the key",
            lambda job: job.evaluates_privately and job.evaluation.metrics,
        ),
        Conflict(
            "evaluation.keep_best",
            "the noise would choose the best round; remove the key, or use keep_every",
            lambda job: job.evaluates_privately and job.evaluation.keep_best,
        ),
        Conflict("learner.metrics", _ONLY_ACCURACY_REASON, find_violations=_unsupported_metric_errors),
        Conflict(
            "evaluation.by: data_node",
            "metrics of that node's rows would get no noise; remove the key",
            lambda job: job.learner and job.evaluation.by == "data_node",
        ),
        Conflict("data.scale", MEASURED_SCALE_REASON, _measures_scale),
        Conflict("data.missing: mean", "the means of the columns would get no noise; give a number"),
        Conflict("data.views", "every node would spend privacy on the same examples; remove the section"),
        # A side head is an extra classifier at which a confident prediction exits the model early.
        Conflict("model.exits", "the thresholds of side heads come from rows without noise; remove the key"),
        Conflict(
            "loss: reconstruction",
            "the threshold for anomalies comes from rows without noise; train a classifier or a regression",
        ),
        Conflict(
            "privacy.dp.classes",
            "only a classifier with data.local reads it; remove the key",
            lambda job: has_setting(job, "privacy.dp.classes") and (job.regression or not job.data.local),
        ),
        Conflict(
            "privacy.dp.classes",
            "it must name each of the model.classes outputs once; correct the list",
            _has_invalid_class_list,
        ),
        *NODE_EXPOSURE_CONFLICTS,  # settings that reveal something about a node by other means than its update
    ),
)
PER_ROW: Final = Feature(
    "privacy.dp.unit: row",
    "Differential privacy per row",
    error_group="privacy",
    error_template=_ERROR_TEMPLATE,
    rules=(
        Conflict("learner.flower", "a Flower client runs its own loop; use TorchLearner with `loss=`, or unit: node"),
        Conflict(
            "data.windows",
            "one row is in several windows, and moves all later ones; "
            "store each window as one example, or set unit: node",
        ),
        Conflict(
            "data.train_limit",
            "one row would decide which others are used; remove the key",
            lambda job: job.data.local and job.data.train_limit,
        ),
        Conflict("train.class_weights: balanced", "the class counts would get no noise; give the weights as numbers"),
        Conflict("train.precision: bfloat16", "clipping needs exact norms; remove the key"),
        Conflict("method.period", _PERIOD_REASON, find_violations=_single_period_errors),
    ),
)
PER_NODE: Final = Feature(
    "privacy.dp.unit: node",
    "Differential privacy per node",
    error_group="privacy",
    warnings=lambda job: few_nodes_warning(job, job.stated_data_node_count),
    rules=(
        Conflict(
            "method.name",
            "one server must see and clip all updates; use fedavg, or unit: row",
            # `summed` is set if the method's server needs only the weighted mean of the updates. A job with the
            # section `rounds` is asynchronous, and is refused by one of the UPDATE_EXPOSURE_CONFLICTS instead.
            lambda job: not method_of(job).summed and not job.rounds,
        ),
        Conflict(
            "aggregation",
            "the noise is sized for the mean of the clipped updates; remove the key",
            _names_other_rule_than_mean,
        ),
        # `contributions` computes each node's share of a round's gain.
        Conflict("contributions", "the value of a single update would get no noise; remove the key, or set unit: row"),
        Conflict(
            "compression", "its figures about single updates would get no noise; remove the section, or set unit: row"
        ),
        Conflict("method.layers", "the personalised blocks would get no noise; remove the key"),
        *UPDATE_EXPOSURE_CONFLICTS,  # settings that keep an update from hiding among the others of its round
    ),
)
