"""Prepares the pretrained model that a job names in `model.source`, before the job is submitted or simulated.

The source is a model on the Hugging Face Hub, a local folder, or a version NAME:N in the fleet's model registry. It is
packed into a base, a single file with the weights, the configuration and the preprocessing. The base is cached on this
machine, and put into the registry for the nodes to fetch. The job's `model.base` then pins that file by its hash.

The base of a detector or a model from sums is frozen, and holds an ONNX graph in place of the weights (`frozen_base`).
A job with a frozen front pins a second file, with the graph of the blocks before its cut.
"""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.requests import ReadModel
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.images import ImageSection
from fog_learning.job.pretrained import (
    PinnedBase,
    PinnedFront,
    is_numpy_model,
    is_pretrained,
    may_export_front,
    pretrained_of,
)
from fog_learning.models.pretrained.base_file import base_cache, file_matches, read_description
from foglearn.client import Client
from foglearn.files import fetch_into
from foglearn.frozen_base import default_image_settings, export_base, export_front, pin_frozen_base
from foglearn.long_work import Log
from foglearn.registry import push_weights


def with_pretrained_base(
    spec: dict[str, Any],
    client: Client | None = None,
    *,
    push: bool = False,
    log: Log = lambda text: None,
) -> dict[str, Any]:
    """Return the job with `model.base` filled in, and make sure that this machine's cache has the base's file.

    A job without a pretrained model is returned unchanged.

    Args:
        spec: A validated job.
        client: The connection to the fleet whose registry a source `NAME:N` refers to.
        push: Whether to put the base into that registry, and name the new version in `model.source`.
        log: Receives messages about downloads and uploads.

    Raises:
        ConfigError: The source does not exist, or cannot be used.
        FogError: The hub cannot be reached, or a transfer failed.
    """
    model = spec.get("model", {})
    section = pretrained_of(model) if is_pretrained(model) else None
    if section is None:
        return spec
    overrides = spec.get("data", {}).get("image")
    image_settings = msgspec.convert(overrides or {}, ImageSection)
    is_frozen = is_numpy_model(model)
    try:
        if section.in_registry:
            source, file = _pull_from_registry(section.source, client)
        elif is_frozen:
            source, file = _public_name(section.source), export_base(model, image_settings, log)
        else:
            source, file = _pack_from_source(section.source, push, log)
        description = read_description(base_cache().path(file.digest), source)
    except ConfigError as error:
        raise ConfigError(f"model.source: {error}") from None
    if is_frozen != bool(description.graph):
        made_for = "ridge, kmeans or detector" if description.graph else "the model pretrained"
        raise ConfigError(
            f"model.source: {source} is a base for {made_for}, and {model['name']} needs it in another form; "
            "give the model's name on the hub, or its folder"
        )
    image = None
    if description.preprocessing is not None:
        if "max_tokens" in model:
            raise ConfigError(f"model.max_tokens: {source} takes images; remove the key")
        if is_frozen:
            image_settings = default_image_settings(description, image_settings)
        image = _apply_image_overrides(description.preprocessing.image, image_settings)
    elif overrides:
        raise ConfigError(f"data.image: {source} takes text; remove the section")
    if is_frozen:
        pinned_keys = pin_frozen_base(model, source, file, description, image)
    else:
        base = PinnedBase(file, description.width, image)
        # A simulation has torch anyway, and a job that retrains a model starts from other weights than the base's.
        if client is not None and may_export_front(spec.get("method", {}), model) and not spec.get("retrain"):
            front_file = export_front(_with_model_keys(spec, source=source, base=base), log)
            pushed = _push(client, "front", source, front_file) if push else ""
            base = replace(base, front=PinnedFront(front_file, spec["method"].get("cut", 1), pushed))
        pinned_keys = {"base": base}
    if push and client is not None and not section.in_registry:
        original_source, source = source, _push(client, "base", source, file)
        licence = "" if description.provenance is UNSET else f" (licence: {description.provenance.licence_text})"
        log(f"{original_source} is in the registry as {source}{licence}")
    return _with_model_keys(spec, source=source, **pinned_keys)


def _with_model_keys(spec: dict[str, Any], **keys: Any) -> dict[str, Any]:
    return {**spec, "model": {**spec["model"], **msgspec.json.decode(msgspec.json.encode(keys))}}


def _push(client: Client, kind: str, source: str, file: StoredFile) -> str:
    """Put a cached file into the registry, under a name made of `kind` and the source's. Return its NAME:N."""
    short_name = re.split("[@:]", source)[0].rpartition("/")[2].lower()  # the NAME of OWNER/NAME@REVISION
    name = re.sub(r"[^a-z0-9]+", "-", f"{kind}-{short_name}")[:32].rstrip("-")
    path = base_cache().path(file.digest)
    try:
        return push_weights(client, name, path).model
    except Refused:  # the name belongs to an operator who has packed this model in another way
        return push_weights(client, f"{name[:23]}-{file.digest[:8]}", path).model


def _pack_from_source(source: str, for_registry: bool, log: Log) -> tuple[str, StoredFile]:
    """Pack a model from the hub or a folder. Return its name, without any local path, and the base's file."""
    if not all(map(find_spec, ("torch", "transformers"))):
        raise ConfigError(
            f"to fetch {source}, this machine needs transformers and torch: pip install 'foglearn[models]'"
        )
    from fog_learning.models.pretrained.hub import HubCheckpoint

    checkpoint = HubCheckpoint(source, log)  # before the slow imports, so that a wrong name fails at once
    from fog_learning.models.pretrained.packing import pack_base

    file = pack_base(checkpoint, source, checkpoint.provenance() if for_registry else UNSET)
    return _public_name(source), file


def _public_name(source: str) -> str:
    """Return the name of a model on the hub or in a folder, without any local path."""
    return Path(source).resolve().name.replace(":", "-") if Path(source).is_dir() else source


def _pull_from_registry(source: str, client: Client | None) -> tuple[str, StoredFile]:
    """Download a version into the cache, unless it is there already. Return its NAME:N and the base's file."""
    if client is None:
        raise ConfigError(
            f"a simulation has no registry with {source}; give the model's name on the hub, or its folder"
        )
    version = client.ask(ReadModel(source)).version
    cache = base_cache()
    file = version.source  # the file that was pushed to the registry
    if not file_matches(cache.path(file.digest), file):
        cache.delete(file.digest)
        fetch_into(client, file.digest, cache)
    return version.ref, file


def _apply_image_overrides(model_image: ImageInput, overrides: ImageSection) -> ImageInput:
    """Apply the job's `data.image` to the model's preprocessing.

    Most models were trained on the centre of a photo, where a defect need not be. So they too get all of it by default.
    """
    size = overrides.height_and_width or model_image.size
    return replace(model_image, size=size, fit=overrides.fit or "stretch", resize=None)
