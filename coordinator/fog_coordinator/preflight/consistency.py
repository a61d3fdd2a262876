"""Facts that all workers of a job must share: the meaning of columns and labels, the scale, the public rows and the file with the first weights. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.preflight_findings import ClassSet
from fog_common.wire.data.inputs import ExampleSet, Inputs
from fog_common.wire.text import listed
from fog_common.wire.types import FEW
from fog_coordinator.preflight.frozen_base import other_base
from fog_coordinator.preflight.learners import agree_on_learner, misfit_learner, unequal_learners
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, workers_of
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import by_value
from fog_learning.data.scaling import drowned, inputs_of
from fog_learning.data.tables.columns import kinds_of
from fog_learning.job.sections import Data


def unequal(job: Job, registry: Registry) -> str | None:
    """Reason for which the job's ready workers cannot train together; None if they can."""
    if "learner" in job.spec:
        return unequal_learners(job, registry)
    return _unequal_examples(job, registry) or _unequal_classes(job, registry) or _unequal_public(job, registry) or _unequal_weights(job, registry)


def agree(job: Job, registry: Registry) -> None:
    """Fix the shared facts that are not fixed yet, for all workers and those that join late."""
    if "learner" in job.spec:
        agree_on_learner(job, registry)
        return
    root = job.seat(job.root)
    if root is not None and (node := registry.get(root.node)) is not None:
        profile = node.profile
        job.versions = dict(list({"foglearn": profile.version, "python": profile.python, **profile.libraries}.items())[:FEW])
    for worker in workers_of(job, registry).values():
        job.classes, job.weights = job.classes or worker.classes, job.weights or worker.weights
    job.layout = job.layout or _layout(
        {name: worker.layout for name, worker in workers_of(job, registry).items()}, root.node if root is not None else ""
    )
    if job.inputs is None and (sets := example_sets(job, registry)) and not any(each.columns for each in sets.get("", {}).values()):
        job.inputs = raw_inputs(job, sets)  # those with columns need a vocabulary: see vocabulary.py


def raw_inputs(job: Job, sets: Mapping[str, Mapping[str, ExampleSet]]) -> Inputs:
    """The job's inputs without a vocabulary. sets: as of `example_sets`.

    ConfigError as of inputs_of, and if no node tells of the job's `data.name`.
    """
    data = _data(job)
    if "" not in sets:
        raise ConfigError(f"no node with data set {data.name} takes part")
    every = {name: inputs_of(data, examples.values()) for name, examples in sets.items()}
    return replace(every.pop(""), others=every)


def _layout(told: Mapping[str, str], root: str) -> str:
    """What most nodes say, so that a single one cannot make the result of another look wrong, nor its own right; the root's word breaks a tie."""
    count = Counter(layout for layout in told.values() if layout)
    return max(sorted(count), key=lambda layout: (count[layout], layout == told.get(root)), default="")


def lost_columns(job: Job, registry: Registry) -> list[str]:
    """Sentences about nodes on which the job's scale leaves a column without differences."""
    if job.inputs is None:
        return []
    every = ((name, each, job.inputs.of(data)) for data, examples in example_sets(job, registry).items() for name, each in examples.items())
    lost = {name: drowned(each, inputs) for name, each, inputs in every if inputs is not None}
    return [
        f"{name}: after scaling, all its samples have nearly the same {listed(columns)}, because the values differ far more between the "
        "nodes; set data.scale: per_node or data.ignore"
        for name, columns in lost.items()
        if columns
    ]


def note_scales(job: Job, registry: Registry, nodes: Iterable[str]) -> None:
    """Note the scales of nodes that each have their own (data.scale: per_node), for the job's result."""
    if job.inputs is not None and not job.inputs.shift:
        every = (pair for examples in example_sets(job, registry, nodes).values() for pair in examples.items())
        job.own_moments |= {name: each.moments for name, each in every if each.moments is not None}


def misfit(job: Job, worker: WorkerState) -> str | None:
    """Reason for which a worker that joined late cannot take part; None if it can. It may return with other files."""
    if worker.phase != READY:  # it has not read its files yet
        return None
    if "learner" in job.spec:
        return misfit_learner(job, worker)
    mine, theirs = worker.classes, job.classes
    if mine is not None and theirs is not None and mine.digest != theirs.digest:
        return (
            f"its labels mean {_meant(mine)}, but those of the job mean {_meant(theirs)}; give it the same classes under the same names and "
            "restart its agent"
        )
    if mine is not None and theirs is not None and mine.outputs != theirs.outputs:
        return f"its data has {mine.outputs} classes, but the job's model has {theirs.outputs}; set model.classes in the job file"
    if mine is not None and theirs is not None and mine.public != theirs.public:
        return "its samples of data.public differ from those with which the job began; copy their files from another node and restart its agent"
    if worker.examples is not None and job.inputs is not None and (why := _misfit_examples(worker.examples, job.inputs)):
        return why
    if job.weights and worker.weights != job.weights:
        name = (job.spec.get("model") or {}).get("weights", "")
        return (
            f"its file of model.weights {name} is {worker.weights or 'none'}, but the job began with {job.weights}; copy it from another node and "
            "restart its agent"
        )
    return other_base(job, worker)


def _misfit_examples(examples: ExampleSet, inputs: Inputs) -> str | None:
    """inputs: of the job."""
    same = inputs.of(examples.data)
    if same is None:
        return f"its data set {examples.data} is not one that the job uses; restart its agent"
    if examples.windows and same.windows and not examples.windows.fits(same.windows):
        return f"its windows have {examples.windows}, but those of the job {same.windows}; give it rows at the same rate and restart its agent"
    if (examples.shape, examples.features) == (same.raw_shape, same.features):
        kinds = zip(same.features, kinds_of(examples), kinds_of(same), strict=False)
        other = (f"its column {name} holds {own}s, but that of the job holds {common}s" for name, own, common in kinds if own != common)
        return next((f"{text}; correct its files and restart its agent" for text in other), None)
    own, common = _formed(examples, same), _formed(same, examples)
    return f"its examples have {own}, but those of the job have {common}; give it the same columns and restart its agent"


def _unequal_examples(job: Job, registry: Registry) -> str | None:
    """None if the nodes' examples of a data set have one form, and a scale for all of them is known."""
    sets = example_sets(job, registry)
    for name, examples in sets.items():
        if why := _unequal_forms(name or _data(job).name, examples):
            return why
    try:
        if sets and "retrain" not in job.spec:
            raw_inputs(job, sets)
    except ConfigError as error:
        return str(error)
    return None


def _unequal_forms(data: str, examples: Mapping[str, ExampleSet]) -> str | None:
    forms = by_value({name: (each.shape, each.features) for name, each in examples.items()})
    if len(forms) > 1:
        every = [examples[nodes[0]] for nodes in forms]
        groups = "; ".join(f"{_have(nodes)} {_formed(examples[nodes[0]], *every)}" for nodes in forms)
        if any(each.image for each in every):
            return f"the nodes' images differ: {groups}; set model.input_shape, to which all are then resized"
        return f"the nodes' examples differ: {groups}; give every node the same columns, or choose common ones with data.features"
    kinds = {name: dict(zip(each.features, kinds_of(each), strict=False)) for name, each in examples.items()}
    for column in examples[forms[0][0]].features if any(each.columns for each in examples.values()) else ():
        if len(alike := by_value({name: own.get(column) for name, own in kinds.items()})) > 1:
            groups = "; ".join(f"{_have(nodes)} {kinds[nodes[0]].get(column)}s" for nodes in alike)
            return f"column {column} is not of one kind on all nodes: {groups}; name its kind in data.kinds, or leave it out with data.ignore"
    cuts = sorted(((name, each.windows) for name, each in examples.items() if each.windows), key=lambda pair: pair[1].period)
    if other := next((pair for pair in reversed(cuts) if not pair[1].fits(cuts[0][1])), None):
        groups = "; ".join(f"{name} has {windows}" for name, windows in (cuts[0], other))
        return f"the nodes' windows differ: {groups}; resample the rows to one rate, and write their times in one unit"
    if len(media := by_value({name: (each.image, each.text) for name, each in examples.items() if each.image or each.text})) > 1:
        groups = "; ".join(f"{_have(nodes)} {examples[nodes[0]].image or examples[nodes[0]].text}" for nodes in media)
        return f"the nodes read their images or texts in different ways: {groups}; name the column of a text in data.features"
    usual = by_value({name: each.shift for name, each in examples.items()})
    if len(usual) > 1:
        groups = "; ".join(f"{_have(nodes)} {'bytes' if examples[nodes[0]].shift else 'other values'}" for nodes in usual)
        return f"data set {data} is usually stored as bytes (0 to 255): {groups}; give every node the same files"
    return None


def _unequal_classes(job: Job, registry: Registry) -> str | None:
    """None if the labels of all nodes mean the same. Each node numbers words by itself, so all need the same words."""
    classes = {name: worker.classes for name, worker in workers_of(job, registry).items() if worker.classes}
    outputs, meanings = (
        by_value({name: each.outputs for name, each in classes.items()}),
        by_value({name: each.digest for name, each in classes.items()}),
    )
    if len(meanings) > 1:
        groups = "; ".join(f"{_have(nodes)} {_meant(classes[nodes[0]])}" for nodes in meanings)
        return f"the nodes' labels do not mean the same: {groups}; give every node all classes under the same names, or number them from 0"
    if len(outputs) > 1:
        groups = "; ".join(f"{classes[nodes[0]].outputs} on {listed(nodes, 4)}" for nodes in outputs)
        return (
            f"the nodes' data has different numbers of classes: {groups}; set model.classes: {max(each.outputs for each in classes.values())} or more"
        )
    return None


def _unequal_public(job: Job, registry: Registry) -> str | None:
    """None if all nodes with data have the same public rows."""
    digests = {name: worker.classes.public for name, worker in workers_of(job, registry).items() if worker.classes}
    sets = by_value(digests)
    if len(sets) < 2:
        return None
    groups = "; ".join(f"{_have(nodes)} {digests[nodes[0]] or 'none'}" for nodes in sets)
    return f"the samples of data.public are not the same on all nodes: {groups}; copy the files of one node to all"


def _unequal_weights(job: Job, registry: Registry) -> str | None:
    """None if all nodes begin with the same weights."""
    digests = {name: worker.weights for name, worker in workers_of(job, registry).items()}
    files = by_value(digests)
    if len(files) < 2:
        return None
    name = (job.spec.get("model") or {}).get("weights", "")
    groups = "; ".join(f"{_have(nodes)} {digests[nodes[0]] or 'none'}" for nodes in files)
    return f"model.weights {name} is not the same file on all nodes: {groups}; copy one of them to all"


def _have(nodes: list[str]) -> str:
    return f"{listed(nodes, 4)} {'has' if len(nodes) == 1 else 'have'}"


def _formed(examples: ExampleSet | Inputs, *others: ExampleSet | Inputs) -> str:
    """'columns c, d besides the common ones', 'only the common columns', or 'shape (1, 28, 28)'."""
    if not examples.features:
        return f"shape {examples.shape}"
    common = set(examples.features).intersection(*(other.features for other in others))
    own = [name for name in examples.features if name not in common]
    if not own:
        return "only the common columns"
    return f"columns {listed(own, 8)}" + (" besides the common ones" if common else "")


def _data(job: Job) -> Data:
    return msgspec.convert(job.spec.get("data", {}), Data)


def example_sets(job: Job, registry: Registry, nodes: Iterable[str] | None = None) -> dict[str, dict[str, ExampleSet]]:
    """Data set, as ExampleSet.data names it -> node -> its examples; those of the job's `data.name` come first."""
    found: dict[str, dict[str, ExampleSet]] = {data: {} for data in ("", *(view.data for view in _data(job).seen.values() if view.data))}
    for node, worker in workers_of(job, registry, nodes).items():
        for each in (worker.examples, *worker.examples.others) if worker.examples is not None else ():
            if each.data in found:
                found[each.data][node] = each
    return {data: examples for data, examples in found.items() if examples}


def _meant(classes: ClassSet) -> str:
    if not classes.digest:
        return f"the numbers 0 to {classes.labels - 1}"
    return ", ".join(classes.names) + (f" and {classes.labels - len(classes.names)} more" if classes.labels > len(classes.names) else "")
