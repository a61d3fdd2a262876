"""Validates the optional keys of the job file's section `train`, such as `schedule` and `clip_norm`.

Each learning method trains through its ops, and not every training op supports every key. A key that an op would ignore
is refused.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.op import Op, no_step
from fog_learning.core.registry import method_of
from fog_learning.data.known import known_shape
from fog_learning.features.feature import Feature
from fog_learning.job.detector import TRAIN_DEFAULTS, is_detector
from fog_learning.job.ineffective_keys import IneffectiveKeys, refuse_ineffective_keys
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile

OPTIONAL_TRAIN_KEYS: Final = ("schedule", "local_epochs", "clip_norm", "class_weights", "label_smoothing", "precision")
ADAM_LR: Final = 0.001
FINE_TUNING_LR: Final = 0.00002
"""Adam's learning rate for all weights of a pretrained model, which the usual rates would destroy."""
SERVER_LR: Final = {"adam": 0.01, "yogi": 0.01}
ROW_MOVEMENT_MODULE: Final = "protocols.offload.movement.row_ops"
"""The Python module whose training op replaces all others if examples arrive during the job (`data.arrive`).

That op trains on the new examples of one time interval after another.
"""
UNSUPPORTED_BY_MODULE: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    "training.ops": ((), ""),
    "methods.per_fedavg.ops": ((), ""),
    "methods.ditto.ops": (
        ("local_epochs",),
        "counts the steps of its two models by method.local_steps and method.own_steps",
    ),
    "methods.centralized.ops": (("local_epochs",), "takes a batch of every node in each of its method.round_steps"),
    ROW_MOVEMENT_MODULE: (
        ("schedule", "local_epochs", "class_weights"),
        "trains once on the rows of each interval, whose number and classes vary (data.arrive)",
    ),
    "methods.distill.ops.student": (
        ("schedule", "local_epochs", "class_weights", "label_smoothing"),
        "also learns from the outputs of other nodes, in separate steps",
    ),
    "methods.fcddt.ops.training": (OPTIONAL_TRAIN_KEYS, "cuts the model, so that no node has the whole training step"),
    "methods.vertical.ops.training": (
        OPTIONAL_TRAIN_KEYS,
        "cuts the model, so that no node has the whole training step",
    ),
}
"""By Python module, the keys that its training op does not support, and a reason that follows "method NAME"."""
UNSUPPORTED_BY_DEFAULT: Final = (OPTIONAL_TRAIN_KEYS, "has its own training step")


def with_train_defaults(job: JobFile, given_keys: Collection[str]) -> JobFile:
    """Fill in the keys whose default depends on the model or the optimiser. `given_keys` are those of `train`."""
    defaults: dict[str, Any] = {}
    tunes_all = is_pretrained(job.model) and job.model.get("train") == "all"
    if is_detector(job.model):
        defaults = TRAIN_DEFAULTS
    elif "lr" not in given_keys and (tunes_all or job.train.optimizer != "sgd"):
        defaults = {"optimizer": "adam", "lr": FINE_TUNING_LR if tunes_all else ADAM_LR}
    train = replace(job.train, **{key: value for key, value in defaults.items() if key not in given_keys})
    server_optimizer, beta1 = str(job.method.get("server_optimizer")), job.method.get("beta1", 0.9)
    server_lr = SERVER_LR.get(server_optimizer)
    if server_optimizer == "momentum" and job.rounds and isinstance(beta1, float) and 0 < beta1 < 1:
        server_lr = round(1 - beta1, 12)  # otherwise each stale update is applied 1 / (1 - beta1) times over
    return replace(job, train=train, method={"server_lr": server_lr, **job.method} if server_lr else job.method)


def check_train_options(job: JobFile, ops: tuple[Op, ...]) -> None:
    """Check the optional keys of `train` against each other, and against the ops of the job's method.

    Raises:
        ConfigError: A key would have no effect, or contradicts another. The text begins with that key.
    """
    for key in OPTIONAL_TRAIN_KEYS:
        if getattr(job.train, key) is not UNSET and (reason := _unsupported_reason(job, ops, key)):
            raise ConfigError(f"train.{key}: method {job.method['name']} {reason}; remove the key")
    train = job.train
    if train.optimizer == "adamw":
        refuse_ineffective_keys(
            train, "train", ("momentum",), "adamw has built-in momentum; only optimizer: sgd reads it"
        )
    if train.local_epochs is not UNSET and "local_steps" in job.method:
        raise ConfigError(
            "train.local_epochs: method.local_steps also sets the length of a round; remove one of the two"
        )
    if train.dtype == "float64":
        refuse_ineffective_keys(train, "train", ("precision",), "a model in float64 (train.dtype) computes in float64")
    if job.regression:
        refuse_ineffective_keys(
            train, "train", ("class_weights", "label_smoothing"), "`loss: mse` is for regression, which has no classes"
        )
    if job.evaluation.where == "none":
        refuse_ineffective_keys(job.evaluation, "evaluation", ("batch_size",), "nothing is evaluated with where: none")
    if isinstance(train.class_weights, tuple):
        dataset_shape = known_shape(job.data.name)
        classes = job.model.get("classes")
        if not classes and dataset_shape:
            _, classes = dataset_shape
        if isinstance(classes, int) and classes:
            check_class_weights(train.class_weights, classes)
    _check_schedule(job)


def ineffective_keys_of_one_step(job: JobFile, local_steps: int) -> Iterator[IneffectiveKeys]:
    """Yield the keys that have no effect if a round is a single step, which starts with a fresh optimiser.

    Nothing is yielded if examples arrive during the job, or if the user supplies the training code (`job.learner`).
    """
    if local_steps == 1 and job.data.arrive is None and job.learner is UNSET:
        yield IneffectiveKeys(
            "method", ("prox_mu",), "the proximal term is 0 in the first step of a round", "raise method.local_steps"
        )
        yield IneffectiveKeys(
            "train",
            ("momentum",),
            "a node begins each round with a fresh optimiser, and takes one step",
            "raise method.local_steps",
        )


def check_class_weights(weights: tuple[float, ...], classes: int) -> None:
    """Raise ConfigError unless there is one weight for each class."""
    if len(weights) != classes:
        raise ConfigError(
            f"train.class_weights: {len(weights)} weights for {classes} classes; "
            "give one for each class, or use balanced"
        )


def _unsupported_reason(job: JobFile, ops: tuple[Op, ...], key: str) -> str | None:
    """Return why the job's training ops do not support the key, or None if they do."""
    # An op trains if it counts optimiser steps. Its function is named as "package.module:function".
    modules = {op.function.partition(":")[0].removeprefix("fog_learning.") for op in ops if op.steps is not no_step}
    if job.data.arrive is not None and ROW_MOVEMENT_MODULE in modules:
        modules = {ROW_MOVEMENT_MODULE}
    else:
        modules.discard(ROW_MOVEMENT_MODULE)
    restrictions = [UNSUPPORTED_BY_MODULE.get(module, UNSUPPORTED_BY_DEFAULT) for module in sorted(modules)]
    return next((reason for keys, reason in restrictions or [UNSUPPORTED_BY_DEFAULT] if key in keys), None)


def _check_schedule(job: JobFile) -> None:
    train = job.train
    schedule = train.lr_schedule
    if schedule is None:
        return
    if schedule.kind != "cosine":
        refuse_ineffective_keys(
            schedule, "train.schedule", ("min_lr",), f"only kind: cosine reads it, this is {schedule.kind}"
        )
    if schedule.kind != "step":
        refuse_ineffective_keys(
            schedule, "train.schedule", ("every", "factor"), f"only kind: step reads it, this is {schedule.kind}"
        )
    elif schedule.every >= train.rounds:
        raise ConfigError(
            f"train.schedule: the learning rate would first fall after {schedule.every} rounds, "
            f"and the job has {train.rounds}; set `schedule: {{kind: step, every: N}}` with a smaller N"
        )
    if schedule.warmup_rounds >= train.rounds:
        raise ConfigError(
            f"train.schedule.warmup_rounds: expected less than train.rounds ({train.rounds}), "
            f"got {schedule.warmup_rounds:g}"
        )
    if schedule.min_lr >= train.lr:
        raise ConfigError(f"train.schedule.min_lr: expected less than train.lr ({train.lr:g}), got {schedule.min_lr:g}")


def _ineffective_keys(job: JobFile) -> Iterator[IneffectiveKeys]:
    if (schedule := job.train.lr_schedule) is not None and schedule.kind != "step":
        yield IneffectiveKeys(
            "train.schedule", ("every", "factor"), f"only kind: step reads it, this is {schedule.kind}"
        )


# Registers these checks with the validation of job files, which applies them to the section `train`.
FEATURE: Final = Feature(
    "train",
    "Options of the training loop",
    rules=(lambda job: check_train_options(job, method_of(job).ops),),
    ineffective_keys=_ineffective_keys,
)
