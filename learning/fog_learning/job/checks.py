"""What must hold between the keys of a job file, whoever reads it."""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.job.aggregation import SPARE
from fog_learning.job.ineffective_keys import Idle, refuse_idle
from fog_learning.job.objectives import OBJECTIVES, Prices
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import Data, Evaluation, GivenScale, JobFile, Partition, Topology


def with_windows(job: JobFile) -> JobFile:
    """Return the job, whose model has an output for each value of a forecast. A ConfigError begins with the key at fault."""
    data, windows = job.data, job.data.windows
    if windows is UNSET:
        return job
    for given, key, why in (
        (data.views, "views", "sources do not see windows; choose columns with data.features"),
        (data.public is not UNSET, "public", "public windows would overlap those that are held out"),
        (data.arrive is not None and data.arrive.rate == "live", "arrive", "as the files grow, windows that were held out would come to train"),
        (data.columns is not UNSET, "columns", "the columns of windows are known by their names"),
        (data.id is not None, "id", "a window is known by its group and time"),
        (data.kinds, "kinds", "windows hold only numbers and booleans"),
        (data.missing not in (UNSET, "refuse", "drop"), "missing", "values in windows are not filled in; with `drop` such a row leaves a gap"),
    ):
        if given:
            raise ConfigError(f"data.{key}: this does not work with data.windows ({why})")
    for key, name in (("time", windows.time), ("group", windows.group)):
        if name is not None and (name in data.features or (name == data.label and (key == "time" or job.regression))):
            raise ConfigError(f"data.windows.{key}: {name} orders the rows, so it cannot be {'the label' if name == data.label else 'a feature'} too")
    if windows.forecast is None or "registry" in job.model:
        return job
    if not job.regression or data.label is None:
        raise ConfigError("data.windows.forecast: a forecast needs `loss: mse`, and data.label with the column whose next values it predicts")
    if (outputs := job.model.get("classes", windows.forecast)) != windows.forecast:
        raise ConfigError(f"model.classes: {outputs}, but the forecast has {windows.forecast} values; remove the key")
    return replace(job, model=job.model | {"classes": windows.forecast}) if job.model else job


def with_images(job: JobFile) -> JobFile:
    """Return the job, whose model has the shape that `data.image.size` implies if the server has no data. A ConfigError begins with the key."""
    data, image = job.data, job.data.image
    if image is UNSET or not job.model or "registry" in job.model:
        return job
    if image.augment and (
        key := "data.views" if data.views else "data.arrive" if data.arrive else job.privacy.share_samples and "privacy.share_samples"
    ):
        raise ConfigError(f"data.image.augment: this does not work with {key}, whose examples are fixed before they are trained on; remove the key")
    if image.sides is None or is_pretrained(job.model):
        return job
    said = job.model.get("input_shape")
    if isinstance(said, list | tuple) and tuple(said[1:]) != image.sides:
        raise ConfigError(f"data.image.size: {list(image.sides)}, but model.input_shape is {list(said)}; remove one of the two")
    return replace(job, model=job.model | {"input_shape": [3, *image.sides]}) if said is None and data.local and not data.views else job


MOST_KEPT: Final = 10
"""Models of earlier rounds that a job may keep: the root holds them in memory, and hands them in with the result."""


def check(job: JobFile) -> None:
    """Check keys against each other. A ConfigError begins with the key at fault."""
    if not job.model and job.learner is UNSET:
        raise ConfigError("key 'model' is missing; name a model (`fogctl models` lists them), or bring your own training code with `learner`")
    for section in ("method", "model") if job.model else ("method",):
        table = getattr(job, section)
        if "name" not in table and not (section == "model" and table.keys() & {"import", "module", "registry"}):
            raise ConfigError(f"{section}: key 'name' is missing; `fogctl {section}s` lists what there is")
    if job.model.get("classes") == 1 and not job.regression:
        raise ConfigError("model.classes: expected at least 2, got 1; a regression needs `loss: mse`")
    if job.placement is not None and not OBJECTIVES[job.placement.objective].weighs and job.placement.weights != Prices():
        weighing = " or ".join(name for name, row in OBJECTIVES.items() if row.weighs)
        raise ConfigError(
            f"placement.weights: objective {job.placement.objective} does not use weights; set objective: {weighing}, or remove the weights"
        )
    if job.data.scale == "per_node" and not job.data.local:
        raise ConfigError("data.scale: per_node needs nodes that own their data (data.local: true); the parts of one data set have one scale")
    if job.data.scale == "per_node" and job.data.missing == "mean":
        raise ConfigError("data.missing: the mean over all nodes does not go with data.scale: per_node; give a number, or set data.missing: drop")
    if isinstance(job.data.scale, GivenScale) and not (job.data.scale.shift and job.data.scale.divide):
        raise ConfigError("data.scale: shift and divide each need one number, or one per channel or column")
    if job.data.local and job.data.partition != Partition():
        raise ConfigError("data.partition: nodes that own their data (data.local: true) have nothing to partition; remove the section")
    if job.nodes.select.names and job.nodes.count is not None and job.nodes.count > len(job.nodes.select.names):
        raise ConfigError(f"nodes.count: {job.nodes.count} nodes wanted, but nodes.select.names lists {len(job.nodes.select.names)}")
    if job.nodes.select.names and job.nodes.select.labels:
        raise ConfigError("nodes.select.labels: the nodes are named already; select them either by name or by label")
    if len(set(job.nodes.select.names)) != len(job.nodes.select.names):
        raise ConfigError("nodes.select.names: a node is listed twice")
    _check_public(job.data)
    _check_topology(job.given_topology)
    _check_adaptation(job)
    _check_aggregation(job)
    _check_participation(job)
    _check_idle(job)
    _check_kept(job.evaluation, job.train.rounds)
    slots, limit = job.nodes.count or len(job.nodes.select.names), job.data.train_limit
    if not (job.data.local or job.data.views) and limit is not None and slots > limit:
        raise ConfigError(f"data.train_limit: {limit} examples cannot be divided over {slots} nodes; raise it or lower nodes.count")


def _training_nodes(job: JobFile) -> int:
    """0 if the job does not say."""
    return max(0, (job.nodes.count or len(job.nodes.select.names)) - job.held_out)


def _check_adaptation(job: JobFile) -> None:
    if job.adaptation is None:
        return
    if job.evaluation.where != "federated":
        raise ConfigError("adaptation: each node evaluates the adapted model on its own data; set `evaluation: {where: federated}`")
    if (nodes := job.nodes.count or len(job.nodes.select.names)) and job.held_out >= nodes:
        raise ConfigError(f"adaptation.held_out: {job.held_out} of {nodes} nodes leave none that trains; lower it")
    if job.held_out and job.data.moves:
        raise ConfigError(
            "adaptation.held_out: examples move between the nodes of this job, so others would train on those of held-out nodes; remove the key"
        )


def _check_public(data: Data) -> None:
    if data.public is UNSET:
        return
    if data.views:
        raise ConfigError("data.public: with data.views each node would see these rows in its own way; remove one of the two")
    if data.public.name is None and data.local:
        raise ConfigError("data.public.name: nodes that own their data (data.local: true) have no rows in common; name a data set that all have")
    if data.public.name == data.name:
        hint = "name another data set" if data.local else "remove the key, and data.public.rows are set aside"
        raise ConfigError(f"data.public.name: {data.name} holds the nodes' own rows; {hint}")


def _check_aggregation(job: JobFile) -> None:
    say, nodes = job.averaging, _training_nodes(job)
    if say.rule not in SPARE:
        refuse_idle(say, "aggregation", ("byzantine",), f"only {', '.join(SPARE)} read it, this is {say.rule}")
    if say.rule != "clipped":
        refuse_idle(say, "aggregation", ("clip",), f"only clipped reads it, this is {say.rule}")
    if nodes and nodes < say.least:
        raise ConfigError(f"aggregation.byzantine: {say.rule} with {say.byzantine} needs {say.least} nodes, the job has {nodes}; lower one of them")
    if not say.streams and job.stragglers.late == "accept":
        raise ConfigError(f"stragglers.late: {say.rule} compares updates of one round; set late: drop, or aggregation: mean")


def _check_participation(job: JobFile) -> None:
    part, nodes, say = job.participation, _training_nodes(job), job.averaging
    if part is None:
        return
    if nodes and part.count is not None and part.count > nodes:
        raise ConfigError(f"participation.count: {part.count} nodes in a round, but the job has {nodes}; lower it")
    if part.rule.weighs and not say.streams:
        raise ConfigError(f"participation.by: {part.by} scales updates, which {say.rule} compares; choose another rule, or aggregation: mean")
    if job.rounds is None and (chosen := part.count or part.among(nodes)) and chosen < say.least:
        raise ConfigError(f"participation: {say.rule} with byzantine: {say.byzantine} needs {say.least} nodes in a round, not {chosen}; choose more")


def refuse_rule(job: JobFile, who: str) -> None:
    """ConfigError if the job's rule compares all updates in one place, and `who` has no such place. who: '' if there is one."""
    rule, clip = job.averaging.rule, job.averaging.clip
    if who and rule not in ("mean", "clipped"):
        raise ConfigError(f"aggregation: {who} never have all updates in one place, which {rule} compares; expected mean or clipped")
    if who and rule == "clipped" and clip is None:
        raise ConfigError(f"aggregation.clip: {who} cannot compute the median distance of a round; set {{rule: clipped, clip: NUMBER}}")


def _check_kept(evaluation: Evaluation, rounds: int) -> None:
    step = evaluation.keep_every
    if step is None:
        return
    if step % evaluation.every:
        raise ConfigError(
            f"evaluation.keep_every: only evaluated rounds are kept: expected a multiple of evaluation.every ({evaluation.every}), got {step}"
        )
    if (rounds - 1) // step > MOST_KEPT:
        least = (rounds - 1) // (MOST_KEPT + 1) + 1
        least += -least % evaluation.every
        raise ConfigError(
            f"evaluation.keep_every: {step} keeps {(rounds - 1) // step} models of {rounds} rounds, but the limit is {MOST_KEPT}; "
            f"set it to {least} or more"
        )


def unread_keys(job: JobFile) -> Iterator[Idle]:
    """Keys that other keys of their section leave without effect. They are refused unless they have their default."""
    partition, stragglers, evaluation = job.data.partition, job.stragglers, job.evaluation
    if not job.data.local:
        yield Idle("data", ("min_rows",), "all nodes have all rows of this data set (data.local: false)")
    if job.data.columns == "as_written":
        yield Idle("data", ("features", "ignore", "id"), "data.columns: as_written makes every column but the label a feature")
    if job.data.features:
        yield Idle("data", ("ignore",), "data.features names all columns that are used")
    for kind, key in (("dirichlet", "alpha"), ("shards", "shards_per_node"), ("labels", "labels_per_node")):
        if partition.kind != kind:
            yield Idle("data.partition", (key,), f"only kind: {kind} reads it, this is {partition.kind}")
    if job.train.optimizer == "adam":
        yield Idle("train", ("momentum",), "adam has built-in momentum; only optimizer: sgd reads it")
    if evaluation.where != "federated":
        yield Idle("evaluation", ("holdout",), f"only where: federated reads it, this is {evaluation.where}")
    if evaluation.where != "central":
        yield Idle("evaluation", ("by",), f"only where: central reads it, this is {evaluation.where}")
    if evaluation.by == "root" and (evaluation.where != "federated" or job.rounds is None):
        yield Idle("evaluation", ("wait_s",), "only by: data_node reads it, and where: federated in asynchronous rounds")
    if evaluation.where == "none":
        yield Idle("evaluation", ("every", "keep_best", "keep_every"), "nothing is evaluated with where: none")
    if stragglers.late == "drop":
        yield Idle("stragglers", ("staleness", "late_rounds"), "late updates are dropped; only late: accept reads it")
    if stragglers.quorum >= 1.0:
        yield Idle("stragglers", ("mad_factor", "grace_s"), "the adaptive deadline needs a quorum below 1")


def _check_idle(job: JobFile) -> None:
    for idle in unread_keys(job):
        refuse_idle(attrgetter(idle.section)(job), idle.section, idle.keys, idle.why)
    if job.data.partition.kind == "labels" and job.data.partition.labels_per_node is UNSET:
        raise ConfigError("data.partition: kind: labels needs labels_per_node, the number of labels of each node")
    if job.evaluation.by != "root" and job.data.local:
        raise ConfigError("evaluation.by: with data.local a node would evaluate on its own data only; set `evaluation: {where: federated}`")


def _check_topology(topology: Topology) -> None:
    """ConfigError if `layers` and `parents` are both given, or `parents` has a circle."""
    if topology.parents and topology.layers is not None:
        raise ConfigError("topology: `parents` names every inner node, while `layers` chooses them automatically; give one of the two")
    for node in topology.parents:
        above, seen = topology.parents[node], [node]
        while above in topology.parents and above not in seen:
            seen.append(above)
            above = topology.parents[above]
        if above in seen:
            raise ConfigError(f"topology.parents: {' -> '.join([*seen, above])} is a cycle; one of these nodes must have no parent")
