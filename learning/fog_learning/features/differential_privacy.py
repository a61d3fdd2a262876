"""The keys that do not go with secure aggregation or differential privacy, each with its reason. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError, raise_first
from fog_learning.core.method import Method
from fog_learning.data.known import known
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.privacy import SMALLEST_GROUP, DifferentialPrivacy
from fog_learning.job.sections import JobFile

FEW_NODES: Final = 100
"""With fewer in a round, noise for each node drowns most models."""
MEASURED_SCALE: Final = (
    "the mean and standard deviation of the rows would get no noise; give numbers, as in `scale: {shift: [0], divide: [255]}`, or none"
)

Conflict = tuple[object, str, str]
"""(whether the job has it, the key, the reason and the remedy)"""


def check_privacy(job: JobFile, method: Method) -> None:
    """Raise ConfigError for the first conflict, with the others."""
    errors = []
    if job.privacy.secure:
        errors += _errors("privacy.secure_aggregation", *_of_secure_aggregation(job, method), *_of_final_rounds(job), *_of_both(job))
    if dp := job.privacy.dp:
        errors += _errors("privacy.dp", *_of_dp(job, method, dp), *_of_both(job), *(_of_rows(job) if dp.unit == "row" else ()))
    if job.privacy.per_node:
        errors += _errors("privacy.dp.unit: node", *_of_nodes(job, method), *_of_final_rounds(job))
    raise_first(errors)


def too_few_for_a_group(job: JobFile, nodes: int) -> str:
    """Return why a job with secure aggregation cannot run on so many nodes with data; '' if it can."""
    if (count := _in_a_round(job, nodes)) >= SMALLEST_GROUP:
        return ""
    remedy = "use more nodes" if nodes < SMALLEST_GROUP else "raise `participation`"
    return f"a sum hides its updates only among {SMALLEST_GROUP} nodes or more, and a round has {count}; {remedy}"


def few_nodes_warning(job: JobFile, nodes: int) -> dict[str, str]:
    """Return key -> warning. nodes: with data; 0 if unknown."""
    if not job.privacy.per_node or not 0 < (count := _in_a_round(job, nodes)) < FEW_NODES:
        return {}
    return {
        "privacy.dp.unit": f"with {count} nodes in a round, the noise that hides one will drown the model; use about {FEW_NODES} or more, or unit: row"
    }


def _in_a_round(job: JobFile, nodes: int) -> int:
    return nodes if job.participation is None else job.participation.among(nodes)


def refuse_conflicts(feature: str, *conflicts: Conflict) -> None:
    raise_first(_errors(feature, *conflicts))


def _errors(feature: str, *conflicts: Conflict) -> list[ConfigError]:
    return [ConfigError(f"{key}: this does not go with {feature}, because {why}") for asked, key, why in conflicts if asked]


def _of_both(job: JobFile) -> Iterator[Conflict]:
    yield job.data.moves, "data.shared" if job.data.shared else "data.arrive", "rows that move reveal more than any update; remove the section"
    yield job.privacy.share_samples, "privacy.share_samples", "a neighbour could inherit a node's rows and checkpoints; remove the key"
    yield job.method.get("local_steps") == "auto", "method.local_steps", "auto reads each node's loss; give a number"
    yield job.adaptation, "adaptation", "it reports each node's own metrics; remove the section"
    yield job.own_models and job.own_models.to == "result", "own_models.to", "a personalised model tells of one node; set to: nodes"
    yield job.participation and job.participation.rule.weighs, "participation.by", "it needs the length of each update; choose random or fair"


def _of_final_rounds(job: JobFile) -> Iterator[Conflict]:
    yield job.checkpoint_every_s, "checkpoint.every_s", "a crash would repeat rounds, and two results of one round reveal an update; remove the key"
    yield job.rounds, "rounds", "the updates of a round must begin from the same weights; remove the section"
    yield job.stragglers.late == "accept", "stragglers.late", "a late update would count on its own; set late: drop"
    yield job.participation and job.participation.grants, "participation.grants", "the link would choose and garble single updates; remove the key"


def _of_secure_aggregation(job: JobFile, method: Method) -> Iterator[Conflict]:
    yield not method.secure, "method.name", f"the nodes of {method.name} need more than a sum of updates; use fedavg or fog"
    yield job.privacy.per_node, "privacy.dp.unit", "the server must see each update to clip it; set unit: row"
    yield job.contributions, "contributions", "valuing a node needs its single update, which the sum hides; remove one of the two"
    yield (
        job.topology == "auto",
        "topology",
        "the links that nodes announce would decide who shares a sum; give `layers` or `parents`, or remove the key",
    )
    if "topology" not in method.sections or job.given_topology.layers == []:
        yield job.averaging.rule != "mean", "aggregation", f"{job.averaging.rule} needs each single update; use mean, or fog with cluster heads"
        yield job.compression and job.compression.up != "none", "compression.up", "masked updates cannot be compressed; compress only `down`"
    nodes = job.nodes.count or len(job.nodes.select.names)
    why = too_few_for_a_group(job, nodes or 10**9)
    yield why, "nodes" if 0 < nodes < SMALLEST_GROUP else "participation", why


def _of_dp(job: JobFile, method: Method, dp: DifferentialPrivacy) -> Iterator[Conflict]:
    data, entry = job.data, known(job.data.name)
    yield not method.learners, "method.name", f"what the nodes of {method.name} send would get no noise; use fedavg, fog or gossip"
    if job.evaluates_privately:
        yield from _of_private_evaluation(job)
    yield job.learner and job.evaluation.by == "data_node", "evaluation.by", "metrics of that node's rows would get no noise; remove the key"
    constant = job.learner is not UNSET or (entry is not None and entry.scale is not None) or job.model.get("name") == "pretrained"
    yield data.scale == "per_node" or (data.scale == "shared" and not constant), "data.scale", MEASURED_SCALE
    yield data.missing == "mean", "data.missing", "the means of the columns would get no noise; give a number"
    yield data.views, "data.views", "every node would spend privacy on the same examples; remove the section"
    yield job.model.get("exits"), "model.exits", "the thresholds of side heads come from rows without noise; remove the key"
    yield job.finds_anomalies, "loss", "the threshold for anomalies comes from rows without noise; train a classifier or a regression"
    yield dp.classes and (job.regression or not data.local), "privacy.dp.classes", "only a classifier with data.local reads it; remove the key"
    names = {str(name).strip() for name in dp.classes} - {""}
    miscounted = dp.classes and not len(names) == len(dp.classes) == job.model.get("classes", len(names))
    yield miscounted, "privacy.dp.classes", "it must name each of the model.classes outputs once; correct the list"


def _of_private_evaluation(job: JobFile) -> Iterator[Conflict]:
    remedy = "evaluate centrally on public rows, or set none"
    yield job.privacy.per_node, "evaluation.where", f"noise that hides a whole node would drown its accuracy; set unit: row, {remedy}"
    yield job.loss != "cross_entropy", "evaluation.where", f"only a classifier's answers can be counted with noise, not unbounded errors; {remedy}"
    yield job.evaluation.metrics, "evaluation.metrics", "the nodes release only a noisy accuracy; remove the key"
    yield job.evaluation.keep_best, "evaluation.keep_best", "the noise would choose the best round; remove the key, or use keep_every"
    for name, metric in job.learner.goals.items() if job.learner else ():
        yield name != "accuracy" or metric.formula, f"learner.metrics.{name}", "the nodes release only a noisy accuracy; remove the metric"


def _of_rows(job: JobFile) -> Iterator[Conflict]:
    period = job.method.get("period", 1)
    yield job.learner and job.learner.flower, "learner.flower", "a Flower client runs its own loop; use TorchLearner with `loss=`, or unit: node"
    yield (
        job.data.windows,
        "data.windows",
        "one row is in several windows, and moves all later ones; store each window as one example, or set unit: node",
    )
    yield job.data.local and job.data.train_limit, "data.train_limit", "one row would decide which others are used; remove the key"
    yield job.train.class_weights == "balanced", "train.class_weights", "the class counts would get no noise; give the weights as numbers"
    yield job.train.precision == "bfloat16", "train.precision", "clipping needs exact norms; remove the key"
    yield (
        isinstance(period, int) and period > 1,
        "method.period",
        f"the noise depends on the number of trainings; give one for each layer, as in [{period}]",
    )


def _of_nodes(job: JobFile, method: Method) -> Iterator[Conflict]:
    rule = job.aggregation.rule if isinstance(job.aggregation, Aggregation) else job.aggregation
    yield not method.summed and not job.rounds, "method.name", "one server must see and clip all updates; use fedavg, or unit: row"
    yield rule != "mean", "aggregation", "the noise is sized for the mean of the clipped updates; remove the key"
    yield job.contributions, "contributions", "the value of a single update would get no noise; remove the key, or set unit: row"
    yield job.compression, "compression", "its figures about single updates would get no noise; remove the section, or set unit: row"
    yield job.method.get("layers"), "method.layers", "the personalised blocks would get no noise; remove the key"
