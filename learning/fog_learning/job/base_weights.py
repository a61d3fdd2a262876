"""Handles the job file's references to the weights that a job starts from, in `model.weights` and, for a user's own
training code, in `learner.weights`.

`NAME:N` (a version number) or `NAME:TAG` refers to the coordinator's model registry. When the job is submitted, the
coordinator pins such a reference: it records the exact file in `weights_file` or `weight_files`. A name alone refers to
a local file on each node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.pretrained import front_of, pretrained_of


def is_registry_reference(reference: str) -> bool:
    return ":" in reference


def local_name(reference: str) -> str:
    return reference.partition(":")[0]


def pinned_base_files(model: Mapping[str, Any]) -> dict[str, StoredFile]:
    """Return the registry files that a submitted `model` section needs, by their reference `NAME:N`.

    These are its initial weights, and its base: the pretrained network that `model.source` names, with its
    frozen front if it has one.

    A job that exports a trained model has that model's description in `card`. If the trained file leaves out the frozen
    weights, the export also needs the weights from which the training started. The card has a `seed` only in that case.

    Raises:
        ConfigError: The section is malformed.
    """
    sections = (pretrained_of(model), front_of(model))
    files = {each.source: each.base.file for each in sections if each and each.base and each.in_registry}
    card = model.get("card") or {}
    if "seed" in card:
        model = card["model"]
    if "weights_file" not in model:
        return files
    try:
        return files | {str(model.get("weights")): msgspec.convert(model["weights_file"], StoredFile)}
    except msgspec.ValidationError:
        raise ConfigError(
            "model.weights_file is set by the coordinator; remove the key, and set `weights: NAME:N`"
        ) from None


def with_local_weights(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's settings with the node's own file NAME in place of each `NAME:N`, to run without a registry."""
    local_spec = dict(spec)
    for key in ("model", "learner"):
        if references := local_spec.get(key, {}).get("weights"):
            section = {
                section_key: value
                for section_key, value in local_spec[key].items()
                if section_key not in ("weights_file", "weight_files")
            }
            local_spec[key] = {
                **section,
                "weights": local_name(references) if isinstance(references, str) else [*map(local_name, references)],
            }
    return local_spec
