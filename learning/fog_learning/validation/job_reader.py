"""Reading of a job file into a JobFile whose method and model exist and fit each other. Torch-free.

    load_job("examples/digits.yaml")            # ConfigError: file, line, key, found value, allowed values
    job_from(request.spec, "job digits-7")      # the same for a job from a message

Facts that only a node knows (its data, its free memory) are checked by the job's preflight, before the first training step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, get_args

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_learning.core.features import FEATURES
from fog_learning.core.method import Method, Section
from fog_learning.core.registry import METHODS, method_of, plan_of
from fog_learning.data.known import known_shape
from fog_learning.features.anomalies import check_anomalies
from fog_learning.features.contributions import check_adaptive
from fog_learning.features.differential_privacy import check_privacy
from fog_learning.features.learner import check_learner, check_strategy, with_projects
from fog_learning.features.metrics import check_metrics
from fog_learning.features.pretrained import check_pretrained, with_source_folder
from fog_learning.features.retraining import check_retrain
from fog_learning.features.train_options import check_train_options
from fog_learning.job.checks import check, with_images, with_windows
from fog_learning.job.ineffective_keys import refuse_idle
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.registered import registered_model
from fog_learning.job.sections import GivenScale, JobFile, Nodes, Partition, Select
from fog_learning.job.views import unequal
from fog_learning.models import check_model, resolve_model
from fog_learning.models.groups import check_groups, check_section
from fog_learning.validation.all_problems import all_problems
from fog_learning.validation.startable import check_startable


def load_job(path: str | Path, fit: bool = False) -> JobFile:
    """The checked job in a file. fit: also refuse one that could never start, by the known facts of its data set and the limits of a fleet."""
    return job_in(config.read(path), fit)


def job_in(document: config.Document, fit: bool = False) -> JobFile:
    """As load_job, of a file that is read already. The ConfigError has a line for each of the file's problems."""
    try:
        return _checked_file(document, fit=fit)
    except ConfigError as error:
        raise all_problems(document, error, partial(_checked_file, fit=fit)) from None


def _checked_file(document: config.Document, reported: Collection[str] = (), *, fit: bool) -> JobFile:
    job, step = _checked(document, reported), partial(_step, document, reported)
    folder = Path(document.source).parent if Path(document.source).is_file() else Path()
    with step():
        job = with_source_folder(with_projects(job, folder), folder)
    with step():
        if job.learner is UNSET and (lack := shape_unsaid(job)):
            raise ConfigError(f"model: {lack}")
        if fit:
            check_startable(job)
    return job


def shape_unsaid(job: JobFile) -> str:
    """Lack of a model shape, for a person; '' unless each node has files of its own and neither their name nor the job gives the shape."""
    if job.data.local and known_shape(job.data.name) is None and not job.shape_said and "registry" not in job.model:
        keys = "model.input_shape" if job.regression or job.finds_anomalies else "model.input_shape and model.classes"
        keys = "model.classes" if is_pretrained(job.model) or (job.data.image and job.data.image.size) else keys
        return f"each node has its own {job.data.name}, so the model's shape cannot be read from the data; set {keys}"
    return ""


def job_from(spec: Mapping[str, Any], source: str = "") -> JobFile:
    """The job in builtins (a message, a stored job), checked like a file; a ConfigError names source and key."""
    return _checked(config.Document(dict(spec), source))


def _checked(document: config.Document, reported: Collection[str] = ()) -> JobFile:
    """reported: errors after which the checks go on with the next step. With any, the job that is returned is not a valid one."""
    try:
        job, step = document.to(JobFile), partial(_step, document, reported)
    except ConfigError as error:
        raise document.located(error) from None
    with step():
        job = with_images(with_windows(_with_slots(job)))
    with step():
        _check_features(job)
    with step():
        if job.retrain is not UNSET:
            check_retrain(job, method_of(job))
    with step():
        if job.privacy.protects:
            check_privacy(job, method_of(job))
    with step():
        if job.privacy.secret_seeds and job.learner is UNSET and job.strategy is UNSET:
            raise ConfigError("privacy.secret_seeds: it protects the noise of a Learner or a Strategy, and the job has neither; use privacy.dp")
        if job.learner is not UNSET:
            check_learner(job)
    with step():
        if job.strategy is not UNSET:
            check_strategy(job)
    with step():
        check(job)
    with step():
        if job.learner is UNSET and registered_model(job) is None:
            check_model(job.model)
    with step():
        if job.method.get("name") in list(METHODS):
            check_pretrained(job, method_of(job))
    with step():
        resolve_method(job)
    with step():
        check_metrics(job, method_of(job))
    with step():
        method, plan = plan_of(job)
        _check_checkpoint(job, method)
        job = _with_count(_with_shape(job, method, plan), method, plan)
        check_groups(job)
        _check_views(job, method)
    return job


@contextmanager
def _step(document: config.Document, reported: Collection[str]) -> Iterator[None]:
    """Give the block's error its file and line, and drop it if it has been reported."""
    try:
        yield
    except ConfigError as error:
        located = document.located(error)
        if any(str(each) not in reported for each in (located, *located.others)):
            raise located from None


def _check_features(job: JobFile) -> None:
    if (name := job.method.get("name")) not in list(METHODS):
        return
    for feature, reason in method_of(job).refuses.items():
        key, asked = FEATURES[feature]
        if asked(job):
            raise ConfigError(f"{key}: method {name} {reason}; do without it, or choose a method that has it (see `fogctl docs features`)")


def _check_checkpoint(job: JobFile, method: Method) -> None:
    """A root that goes back by many rounds needs nodes that can train all of them again."""
    if not job.checkpoint_every_s:
        return
    if method.name not in ("fedavg", "fog"):
        raise ConfigError(f"checkpoint.every_s: method {method.name} needs all of its checkpoints; remove the key, or use fedavg or fog")
    if job.data.arrive is not None or job.method.get("movement"):
        raise ConfigError("checkpoint.every_s: rows that arrive or move are trained on only once, so their rounds cannot be repeated; remove the key")


def _with_slots(job: JobFile) -> JobFile:
    """The job with a slot for each of its views, on the node that the view names, unless it says another number."""
    nodes, views, named = job.nodes, len(job.data.views), [view.node for view in job.data.seen.values() if view.node]
    if named and job.data.local:
        if len(set(named)) < views:
            raise ConfigError("data.views: name a different node for each source, or no nodes at all")
        if nodes.count is not None or nodes.select not in (Nodes().select, Select(names=named)):
            raise ConfigError("nodes: data.views names the nodes of the sources; remove the section")
        return replace(job, nodes=replace(nodes, select=Select(names=named)))
    if nodes.count is not None or views in (0, len(nodes.select.names)):
        return job
    return replace(job, nodes=replace(nodes, count=views))


def _with_shape(job: JobFile, method: Method, plan: Struct) -> JobFile:
    """The job whose model says its input shape and outputs, if no data set does."""
    if method.reads_data or "registry" in job.model:
        return job
    shape = method.shape(job, plan)
    if shape is None and not {"input_shape", "classes"} <= set(job.model):
        raise ConfigError(f"model: method {method.name} cannot work out the sizes of this job's model; set model.input_shape and model.classes")
    sizes = {} if shape is None else {"input_shape": list(shape[0]), "classes": shape[1]}
    for key, needed in sizes.items():
        said = job.model.get(key, needed)
        if (said := list(said) if isinstance(said, tuple) else said) != needed:
            raise ConfigError(f"model.{key}: {said}, but the section `method` needs {needed}; remove the key")
    model = job.model | sizes
    try:
        resolve_model(model, None, None)
    except ConfigError as error:
        raise ConfigError(f"model: {error}") from None
    return replace(job, model=model)


def _with_count(job: JobFile, method: Method, plan: Struct) -> JobFile:
    """The job with as many slots as its method needs."""
    slots, nodes = method.slots(job, plan), job.nodes
    if slots is None or (nodes.count or len(nodes.select.names)) == slots:
        return job
    if nodes.count is not None:
        raise ConfigError(f"nodes.count: {nodes.count} nodes wanted, but the section `method` needs {slots}; remove the key")
    if 0 < len(nodes.select.names) < slots:
        raise ConfigError(f"nodes.select.names: {len(nodes.select.names)} nodes are listed, but the section `method` needs {slots}; name more")
    return replace(job, nodes=replace(nodes, count=slots))


def _check_views(job: JobFile, method: Method) -> None:
    data, slots = job.data, job.nodes.count or len(job.nodes.select.names)
    if not data.views:
        return
    _check_sources(job, method)
    if data.partition != Partition():
        raise ConfigError("data.partition: with data.views every node has all examples; remove the section")
    if slots != len(data.views):
        raise ConfigError(f"nodes.count: {slots} nodes wanted, but data.views has {len(data.views)} views, one for each; remove the key")
    if not data.local:
        refuse_idle(job.evaluation, "evaluation", ("holdout",), "with data.views the nodes evaluate the model on the data set's test part")
    known = known_shape(data.name)
    for slot, (name, view) in enumerate(data.seen.items()):
        if len(set(view.channels)) < len(view.channels):
            raise ConfigError(f"data.views.{name}.channels: one is listed twice")
        own = data.of(slot).name
        if (shape := known_shape(own)) is not None and (lack := view.misfit(shape[0])):
            raise ConfigError(f"data.views.{name}: {own} has no view with {lack}")
    if not method.branches and (shapes := unequal(data.seen, known and known[0])):
        raise ConfigError(f"data.views: method {method.name} trains one model for all nodes, so their examples need one shape ({shapes})")


def _check_sources(job: JobFile, method: Method) -> None:
    """Keys of views that are of use only to sources with data or a model of their own."""
    data, views = job.data, job.data.seen
    if data.local and not method.branches:
        raise ConfigError(f"data.views: nodes that own their data (data.local: true) see it as it is with method {method.name}; remove the section")
    for name, view in views.items():
        where = f"data.views.{name}"
        if not data.local and (key := next((key for key in ("node", "data") if getattr(view, key)), "")):
            raise ConfigError(f"{where}.{key}: this key needs nodes that have their own data; set data.local: true")
        if view.data == data.name:
            raise ConfigError(f"{where}.data: all sources see {data.name} unless they name another data set; remove the key")
        if view.model and method.models_differ:
            raise ConfigError(f"{where}.model: this key is for the sources of one joint model; give a node a whole model in the section `models`")
        if view.model and not method.branches:
            raise ConfigError(f"{where}.model: method {method.name} trains one model for all nodes; remove the key")
        if given := next((key for key in ("weights", "import", "module", "classes", "exits") if key in view.model), ""):
            raise ConfigError(
                f"{where}.model.{given}: a source runs the first blocks of a built-in model, starting from random weights; remove the key"
            )
        if view.model:
            check_section(where, view.model)
        if view.data is not None and known_shape(view.data) is None and "input_shape" not in view.model:
            raise ConfigError(
                f"{where}.model: each node has its own {view.data}, so the model's shape cannot be read from the data; set its input_shape"
            )
    if not any(view.plain for view in views.values()):
        raise ConfigError(
            f"data.views: no source sees {data.name} with the job's model, whose last blocks all sources share; "
            "leave `data` and `model` out of one view"
        )
    if any(view.data for view in views.values()) and isinstance(data.scale, GivenScale):
        raise ConfigError("data.scale: fixed numbers fit only one data set, but the sources see several; use shared, per_node or none")


def resolve_method(job: JobFile) -> tuple[Method, Struct]:
    """The job's method and its checked plan. ConfigError names the key, the found value and the allowed ones."""
    method, plan = plan_of(job)
    _check_model_source(job, method)
    check_anomalies(job, method, plan)
    _refuse_unread(job, method)
    _check_exits(job, method, plan)
    if job.own_models is not None and method.own(plan) == "none":
        raise ConfigError(f"own_models: the nodes of this job have no personalised models (method {method.name}); remove the section")
    check_train_options(job, method.ops)
    check_adaptive(job, method)
    method.check(job, plan)
    _check_grants(job, method)
    return method, plan


def rounds_of(job: JobFile) -> int:
    """Number of rounds of the job. ConfigError as of resolve_method."""
    method, plan = resolve_method(job)
    return 0 if method.serves else method.rounds(job, plan)


def _check_model_source(job: JobFile, method: Method) -> None:
    if (method.serves or method.registered) == ("registry" in job.model):
        return
    if "registry" in job.model:
        raise ConfigError(f"model.registry: method {method.name} trains a new model; set `model: {{name: …}}`, see `fogctl models`")
    raise ConfigError(f"model: method {method.name} takes a trained model; set `model: {{registry: NAME}}`, see `fogctl model list`")


def _check_exits(job: JobFile, method: Method, plan: Struct) -> None:
    if not job.model.get("exits"):
        return
    if not method.side_heads:
        raise ConfigError(f"model.exits: method {method.name} trains no side heads; remove the key, or choose one that does not cut the model")
    if method.shared(plan):
        raise ConfigError(
            "model.exits: each node keeps some blocks to itself in this job, so no model could be served; share all blocks, or remove the key"
        )
    if job.regression:
        raise ConfigError("model.exits: early exit needs class probabilities, but `loss: mse` is for regression; remove the key")


def _check_grants(job: JobFile, method: Method) -> None:
    if job.participation is None or not job.participation.grants:
        return
    if not method.asks_link:
        raise ConfigError(f"participation.grants: method {method.name} does not ask its link; remove the key")
    if job.compression is not None and job.compression.up_scheme is None:
        raise ConfigError(
            "compression.up: a link that grants each round must know an update's size in advance, which auto does not allow; name a codec"
        )


def _refuse_unread(job: JobFile, method: Method) -> None:
    """ConfigError if a section that the method does not read differs from its default, because it would have no effect."""
    for section in (*get_args(Section), *(() if method.reads_data else OF_DATA), *(("seed",) if method.serves else ())):
        if section not in method.sections and getattr(job, section) != getattr(_PLAIN, section):
            raise ConfigError(f"{section}: method {method.name} does not read this section; remove it")
    if job.models is not None and not method.models_differ:
        raise ConfigError(f"models: method {method.name} needs the same model on all nodes; remove the section")
    if method.serves and job.nodes.device == "cuda":
        raise ConfigError(f"nodes.device: method {method.name} computes on the CPU; remove the key")
    if job.evaluation.by != "root" and not any(role.rates for role in method.roles):
        raise ConfigError(f"evaluation.by: method {method.name} evaluates only at its root; remove the key")
    for key in ("arrive", "shared", "public"):
        if getattr(job.data, key) and key not in method.rows:
            raise ConfigError(f"data.{key}: method {method.name} does not read this key; remove it")


_PLAIN: Final = JobFile(name="plain", method={}, model={})
OF_DATA: Final = ("loss", "privacy")
"""Keys of the job file that hold for all methods with a data set."""
