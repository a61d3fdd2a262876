"""What goes with `topology: auto`, `local_steps: auto` and `contributions`. Pure."""

from __future__ import annotations

from fog_common.config import suggest
from fog_common.errors import ConfigError
from fog_learning.core.class_counts import TRAIN
from fog_learning.core.method import HELD_OUT_LOSS, LOSS, Headline, Method, evaluated_by
from fog_learning.core.source_contributions import MOST
from fog_learning.features.differential_privacy import refuse_conflicts
from fog_learning.job.sections import JobFile


def check_adaptive(job: JobFile, method: Method) -> None:
    """Raise ConfigError for the first conflict."""
    other = method.name not in ("fedavg", "fog")
    if job.topology == "auto" and "topology" in method.sections and method.name != "fog":
        raise ConfigError(f"topology: the costs of a tree of method {method.name} are not known; give `layers` or `parents`")
    if job.method.get("local_steps") == "auto":
        refuse_conflicts(
            "method.local_steps: auto",
            (other, "method.name", "only the roots of fedavg and fog choose the steps; give a number of steps"),
            (job.rounds, "rounds", "asynchronous rounds have no common length to measure; give a number of steps"),
            (job.data.arrive, "data.arrive", "the steps are then the intervals in which examples arrive; give a number of steps"),
        )
    if job.contributions:
        refuse_conflicts(
            "contributions",
            (other, "method.name", "only the roots of fedavg and fog value updates; choose one of them"),
            (not job.evaluation.at_root, "evaluation", "the root must evaluate subsets of the updates; set where: central and by: root"),
            (job.rounds, "rounds", "the updates of a round must begin from the same model; remove the section"),
            (job.stragglers.late == "accept", "stragglers.late", "the updates of a round must begin from the same model; set late: drop"),
            (job.method.get("deep"), "method.deep", "most updates would lack some blocks; remove the key"),
            (job.compression and job.compression.up == "sign", "compression.up", "a vote is no model that could be evaluated; name a codec"),
            (why := too_many_to_value(job, job.nodes.count or len(job.nodes.select.names)), "nodes", why),
        )
        valued_metric(job)


def too_many_to_value(job: JobFile, nodes: int) -> str:
    """Return why the rounds of a job on so many nodes cannot be valued; '' if they can."""
    count = job.participation.among(nodes) if job.participation and nodes else nodes
    return f"a round can value at most {MOST} nodes, and this job has {count}; sample fewer with `participation`" if count > MOST else ""


def valued_metric(job: JobFile) -> Headline:
    """Return the metric whose gain `contributions` divides. ConfigError if the job has none of that name."""
    assert job.valuation is not None
    metrics = {each.name: each for each in evaluated_by(job) if each.name != LOSS.name and not each.name.startswith(TRAIN)}
    if job.valuation.metric is None and job.learner and job.learner.metrics and metrics:
        return next(iter(metrics.values()))
    metrics["loss"] = HELD_OUT_LOSS
    if (name := job.valuation.metric or "loss") not in metrics:
        raise ConfigError(f"contributions.metric: {suggest(name, list(metrics), 'metric')}")
    return metrics[name]


def keeps_first_tree(job: JobFile) -> str:
    """Return the key because of which an automatic tree stays as it was first chosen, or ''.

    With these keys a head has state that outlives a round, or repeating a part of a round would spend privacy.
    """
    asked = {"compression": job.compression, "rounds": job.rounds, "data.arrive": job.data.arrive, "privacy.dp": job.privacy.dp}
    return next((key for key, section in asked.items() if section), "")
