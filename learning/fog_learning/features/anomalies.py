"""Validates a job file that asks for anomaly detection with `loss: reconstruction`.

Such a job trains `autoencoder` or `kmeans` without labels, and reports an example as an anomaly if its reconstruction
error exceeds a threshold, which `evaluation.false_alarms` tunes. Without a test, any job that has the setting is
refused.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature, conflict_unless_default
from fog_learning.features.personalisation import has_personalised_blocks
from fog_learning.job.model_traits import AUTOENCODER, models_where, traits_of
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import model_sections

DOCS_HINT: Final = "see `fogctl docs anomalies`"
_ANOMALY_MODELS: Final = models_where(lambda traits: traits.finds_anomalies, "`model: {{name: {}}}`")
_ONE_MODEL_REASON: Final = "one threshold needs one model for all nodes"


def check_anomaly_keys_unused(job: JobFile) -> None:
    """Refuse the keys of anomaly detection in a job with another loss."""
    if job.finds_anomalies:
        return
    if any(model.get("name") == AUTOENCODER for model in model_sections(job).values()):
        raise ConfigError(
            f"loss: model {AUTOENCODER} learns to reproduce its input; set `loss: reconstruction`, {DOCS_HINT}"
        )
    if job.evaluation.false_alarms is not UNSET:
        raise ConfigError(
            "evaluation.false_alarms: only a job with `loss: reconstruction` has a threshold; remove the key"
        )


FEATURE: Final = Feature(
    "loss: reconstruction",
    "Anomaly detection",
    name="anomalies",
    error_template=f"{ERROR_AT_CONFLICTING_KEY}; {DOCS_HINT}",  # gives "KEY: REASON; see ..."
    rules=(
        Conflict(
            "method.name",
            "$method does not train with `loss: reconstruction`; use fedavg, fog, gossip or centralized",
            lambda job: not method_of(job).autoencoders,  # a flag of the methods that support this loss
        ),
        Conflict(
            "model",
            f"`loss: reconstruction` needs {_ANOMALY_MODELS}",
            lambda job: not traits_of(job.model.get("name")).finds_anomalies,
        ),
        Conflict(
            "model.classes",
            "a model that finds anomalies has no classes; remove the key",
            lambda job: "classes" in job.model,
        ),
        Conflict("model.exits", "early exit needs class probabilities; remove the key"),
        Conflict("method.layers", f"{_ONE_MODEL_REASON}; remove the key", has_personalised_blocks),
        Conflict("adaptation", f"{_ONE_MODEL_REASON}; remove the section"),
        Conflict(
            "evaluation.where: none",
            "the threshold comes from held-out examples; set federated or central",
            lambda job: job.evaluation.where == "none" and not job.learns_machines,
        ),
        # The only value of this key is `as_written`, which takes all columns but the label in the order of the file.
        Conflict("data.columns", "as_written needs a label; give the order of the columns in data.features"),
        *(
            Conflict(f"data.partition.kind: {kind}", f"{kind} needs labels, and this job reads none; use iid")
            for kind in ("dirichlet", "shards", "labels")
        ),
        conflict_unless_default("train.class_weights", "`loss: reconstruction` has no classes; remove the key"),
        conflict_unless_default("train.label_smoothing", "`loss: reconstruction` has no classes; remove the key"),
    ),
)
