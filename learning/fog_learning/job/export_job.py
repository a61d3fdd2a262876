"""Builds the job in which one node exports a model version from the coordinator's registry to ONNX.

The job is returned as a spec, which is the content of a job file as a dict. Lower precisions and early exits need data
to be calibrated and evaluated. The version's card (its stored description) says how it was trained. A version that was
pushed is one that a user uploaded, and `learner` is the section for a user's own training code.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving.deployment import Precision
from fog_learning.job.pretrained import is_numpy_model

EXPORT: Final = "export"
CODE_KEYS: Final = ("import", "flower", "arguments", "shipped", "timeout_s")
"""The keys of a version's `learner` section that an export may replace."""


def check_precision(card: ModelCard, precision: Precision) -> None:
    """Raise ConfigError if the model cannot be exported in this precision."""
    if is_numpy_model(card.model) and precision != "float32":
        raise ConfigError(
            f"{card.model['name']} is served in float32 only, because {precision} would change the answers on which it "
            "was rated; for a smaller pretrained base, train it again with `model.precision: int8`"
        )


def export_job_spec(version: ModelVersion, precision: Precision, caller_names_data: bool = False) -> dict[str, Any]:
    """Return the spec of the job that exports a version, using the data set on which it was trained.

    `caller_names_data` says that the caller will put a data set into the spec.

    Raises:
        ConfigError: The export needs data, but the version's data set is unknown or protected by differential privacy.
            Or the model has no such precision.
    """
    card = version.card
    suffix = f"-v{version.number}-{precision}"
    assert card is not None
    check_precision(card, precision)
    spec: dict[str, Any] = {
        "name": version.name[: 32 - len(suffix)] + suffix,  # a job's name has at most 32 characters
        "method": {"name": EXPORT},
        "model": {"registry": version.ref, "precision": precision},
        "nodes": {"count": 1},
    }
    # The export must not use rows that differential privacy protects, because its measurements get no noise.
    # `privacy.data` names the protected data set, and `version.data` the one on which the version was trained.
    if card.privacy and card.privacy.data and not caller_names_data:
        if precision != "float32":
            raise ConfigError(
                f"{version.ref} protects the rows of {version.data}, so {precision} needs public ones: "
                "--set data.name=NAME"
            )
    elif version.data_keys:  # the `data` section of the job that trained the version
        spec |= {"data": dict(version.data_keys), "seed": version.seed}
        # The views say which part of an example each source of the model sees. An export takes them in `method`.
        spec["method"]["views"] = spec["data"].pop("views", {})
    elif version.data or caller_names_data:
        spec["data"] = {
            "name": version.data,
            "label": card.label,
            "features": list(card.inputs.features if card.inputs else ()),
        }
    elif card.learner is UNSET and (precision != "float32" or card.model.get("exits")):
        # `job` names the job that produced the version, and is empty for a pushed one.
        reason = "was trained without a data set" if version.job else "was pushed, so its data is unknown"
        float32_hint = "" if card.model.get("exits") else "; `--precision float32` needs none"
        raise ConfigError(f"{version.ref} {reason}; name a data set of the nodes: --set data.name=NAME{float32_hint}")
    return spec
