"""Validates a job that trains the model `detector`, and fills in the keys that follow from it."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.core.method import DETECTOR_METHODS
from fog_learning.features.basics import refuse_in_other_sections
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature, conflict_unless_default
from fog_learning.job.detector import DEFAULT_SOURCE, TRAIN_DEFAULTS, is_detector
from fog_learning.job.model_traits import DETECTOR
from fog_learning.job.sections import JobFile, Train

DOCS_HINT: Final = "see `fogctl docs train-a-detector`"
_OWN_LOOP: Final = "a detector has its own loss and optimiser; remove the key"
_ONE_MODEL: Final = "a detector is one model for all nodes, trained afresh; remove the key"
_STAY_ON_NODE: Final = "a detector trains on the photos that each node has at the start; remove the key"


def check_other_models(job: JobFile) -> None:
    """Refuse `loss: boxes` without a detector, and a detector for a group of nodes or for one source of data."""
    if is_detector(job.model):
        return
    refuse_in_other_sections(job, is_detector, DETECTOR)
    if job.finds_objects and "registry" not in job.model:
        raise ConfigError(f"loss: boxes needs `model: {{name: {DETECTOR}}}`; {DOCS_HINT}")


def _with_implied_keys(job: JobFile) -> JobFile:
    return replace(job, model={**job.model, "source": job.model.get("source", DEFAULT_SOURCE)}, loss="boxes")


FEATURE: Final = Feature(
    f"model.name: {DETECTOR}",
    "Detectors",
    error_template=f"{ERROR_AT_CONFLICTING_KEY}; {DOCS_HINT}",
    rules=(
        Conflict(
            "method.name",
            "$method does not train a detector; use fedavg or fog",
            lambda job: job.method.get("name") not in DETECTOR_METHODS,
        ),
        Conflict(
            "loss", "a detector learns boxes; remove the key", lambda job: job.loss not in ("cross_entropy", "boxes")
        ),
        Conflict("privacy.dp", "a detector's training and its mAP get no noise; use secure aggregation"),
        *(
            conflict_unless_default(f"train.{key}", _OWN_LOOP)
            for key in Train.__struct_fields__
            if key not in TRAIN_DEFAULTS
        ),
        Conflict("method.local_steps", "train.local_epochs sets the length of a detector's round; remove the key"),
        Conflict("method.prox_mu", _OWN_LOOP),
        *(
            Conflict(f"method.{key}", "all nodes average the whole head each round; remove the key")
            for key in ("period", "deep")
        ),
        *(Conflict(key, _ONE_MODEL) for key in ("method.layers", "adaptation", "models", "model.weights", "retrain")),
        Conflict("model.exits", "a detector has only one output; remove the key"),
        *(Conflict(key, _STAY_ON_NODE) for key in ("data.shared", "data.arrive", "method.movement")),
        Conflict("data.image.augment", "the features of each photo are computed once; remove the key"),
        *(
            Conflict(f"data.{key}", "a detector reads photos and their boxes, and no table; remove the key")
            for key in ("label", "features", "ignore", "columns", "id", "kinds", "format", "missing")
        ),
        Conflict("evaluation.metrics", "a detector is judged by its mAP; remove the key"),
        Conflict("evaluation.batch_size", "a detector evaluates a few photos at a time; remove the key"),
        Conflict("contributions", "they are valued by a classifier's or a regression's loss; remove the key"),
        Conflict("nodes.device: cuda", "the nodes' providers of ONNX Runtime choose the device; remove the key"),
        _with_implied_keys,
    ),
)
