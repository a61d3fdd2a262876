"""Checks of a job that finds anomalies (`loss: reconstruction`). Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import UNSET, Struct

from fog_common.errors import ConfigError
from fog_learning.job.sections import JobFile

if TYPE_CHECKING:
    from fog_learning.core.method import Method

AUTOENCODER: Final = "autoencoder"
SEE: Final = "see `fogctl docs anomalies`"


def check_anomalies(job: JobFile, method: Method, plan: Struct) -> None:
    """ConfigError, which begins with the key at fault, unless the job has none of the keys of anomaly detection, or ends with one model and its threshold."""
    autoencoder = job.model.get("name") == AUTOENCODER
    if not job.finds_anomalies:
        if autoencoder or any(group.model.get("name") == AUTOENCODER for group in (job.models or {}).values()):
            raise ConfigError(f"loss: model {AUTOENCODER} learns to reproduce its input; set `loss: reconstruction`, {SEE}")
        if job.evaluation.false_alarms is not UNSET:
            raise ConfigError("evaluation.false_alarms: only a job with `loss: reconstruction` has a threshold; remove the key")
        return
    one_model = "one threshold needs one model for all nodes"
    refusals = (
        (not method.autoencoders, f"method.name: {method.name} does not train with `loss: reconstruction`; use fedavg, fog, gossip or centralized"),
        (not autoencoder, f"model: `loss: reconstruction` needs `model: {{name: {AUTOENCODER}}}`"),
        ("classes" in job.model, "model.classes: an autoencoder has as many outputs as inputs; remove the key"),
        (bool(job.model.get("exits")), "model.exits: early exit needs class probabilities; remove the key"),
        (bool(method.shared(plan)), f"method.layers: {one_model}; remove the key"),
        (job.adaptation is not None, f"adaptation: {one_model}; remove the section"),
        (job.evaluation.where == "none", "evaluation.where: the threshold comes from held-out examples; set federated or central"),
        (job.data.label is not None, "data.label: `loss: reconstruction` learns without labels; to leave a column out, list it in data.ignore"),
        (job.data.columns is not UNSET, "data.columns: as_written needs a label; give the order of the columns in data.features"),
        (job.data.partition.kind != "iid", f"data.partition.kind: {job.data.partition.kind} needs labels, and this job reads none; use iid"),
        (job.train.class_weights is not UNSET, "train.class_weights: `loss: reconstruction` has no classes; remove the key"),
        (job.train.label_smoothing is not UNSET, "train.label_smoothing: `loss: reconstruction` has no classes; remove the key"),
    )
    if why := next((why for wrong, why in refusals if wrong), ""):
        raise ConfigError(f"{why}; {SEE}")
