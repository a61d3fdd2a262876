"""Turn the `model.source` of a job into a base: download it once, and put it into the registry (ADR 64)."""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.requests import ReadModel
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.images import ImageSection
from fog_learning.job.pretrained import PinnedBase, is_pretrained, pretrained_of
from fog_learning.models.pretrained.base_file import base_cache, holds, read_description
from foglearn.client import Client
from foglearn.files import fetch_into
from foglearn.registry import push_weights


def with_base(
    spec: dict[str, Any], client: Client | None = None, *, push: bool = False, note: Callable[[str], None] = lambda text: None
) -> dict[str, Any]:
    """Return a checked job with `model.base`, whose file is then in this machine's cache. A job with another model is returned as it is.

    Args:
        spec: The job.
        client: Of the fleet whose registry `NAME:N` refers to.
        push: Put the base into that registry, and name it in `model.source`.
        note: Is told of downloads and uploads.

    Raises:
        ConfigError: The source does not exist, or cannot be used.
        FogError: The hub cannot be reached, or a transfer failed.
    """
    if not is_pretrained(model := spec.get("model", {})) or (section := pretrained_of(model)) is None:
        return spec
    try:
        source, file = _pulled(section.source, client) if section.in_registry else _packed(section.source, push, note)
        description = read_description(base_cache().path(file.digest), source)
    except ConfigError as error:
        raise ConfigError(f"model.source: {error}") from None
    wanted, image = spec.get("data", {}).get("image"), None
    if description.preprocessing is not None:
        if "max_tokens" in model:
            raise ConfigError(f"model.max_tokens: {source} takes images; remove the key")
        image = _as_wanted(description.preprocessing.image, msgspec.convert(wanted or {}, ImageSection))
    elif wanted:
        raise ConfigError(f"data.image: {source} takes text; remove the section")
    if push and client is not None and not section.in_registry:
        name = re.sub(r"[^a-z0-9]+", "-", f"base-{source.partition('@')[0].rpartition('/')[2].lower()}")[:32].rstrip("-")
        named, source = source, push_weights(client, name, base_cache().path(file.digest)).model
        licence = "" if description.provenance is UNSET else f" (licence: {description.provenance.licence_text})"
        note(f"{named} is in the registry as {source}{licence}")
    base = msgspec.json.decode(msgspec.json.encode(PinnedBase(file, description.width, image)))
    return {**spec, "model": {**model, "source": source, "base": base}}


def _packed(source: str, for_registry: bool, note: Callable[[str], None]) -> tuple[str, StoredFile]:
    """(the source without any path of this machine, its base)."""
    if not all(map(find_spec, ("torch", "transformers"))):
        raise ConfigError(f"to fetch {source}, this machine needs transformers and torch: pip install 'foglearn[models]'")
    from fog_learning.models.pretrained.hub import Checkpoint

    checkpoint = Checkpoint(source, note)  # before the slow imports, so that a wrong name fails at once
    from fog_learning.models.pretrained.packing import pack

    file = pack(checkpoint, source, checkpoint.provenance() if for_registry else UNSET)
    return Path(source).resolve().name.replace(":", "-") if Path(source).is_dir() else source, file


def _pulled(source: str, client: Client | None) -> tuple[str, StoredFile]:
    if client is None:
        raise ConfigError(f"a simulation has no registry with {source}; give the model's name on the hub, or its folder")
    version, cache = client.ask(ReadModel(source)).version, base_cache()
    if not holds(cache.path(version.source.digest), version.source):
        cache.delete(version.source.digest)
        fetch_into(client, version.source.digest, cache)
    return version.ref, version.source


def _as_wanted(own: ImageInput, wanted: ImageSection) -> ImageInput:
    """Another size keeps the model's margin, and a `fit` does without it."""
    size = wanted.sides or own.size
    if wanted.fit or own.resize is None:
        return replace(own, size=size, fit=wanted.fit or own.fit, resize=None)
    return replace(own, size=size, resize=(size[0] * own.resize[0] // own.size[0], size[1] * own.resize[1] // own.size[1]))
