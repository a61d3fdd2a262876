"""Shipped modules in the registry. The coordinator neither reads their code nor judges their signatures: the nodes do (ADR 31). Pure."""

from __future__ import annotations

from fog_common.errors import ConfigError
from fog_common.wire.files.modules import ShippedModule
from fog_coordinator.registry.registry import ModelRegistry


def resolve_module(models: ModelRegistry, reference: str) -> ShippedModule:
    """The module that `NAME[:N|:TAG]` names now. ConfigError if there is none."""
    try:
        version = models.resolve(reference)
    except ConfigError as error:
        raise ConfigError(f"model.module: {error}") from None
    if version.module is None:
        raise ConfigError(f"model.module: {version.ref} is a trained model; `fogctl model push --module` adds a module")
    return version.module


def find_registered_module(models: ModelRegistry, requested: ShippedModule) -> ShippedModule:
    """The newest module of that name with the same code, which may have been signed again. ConfigError if there is none."""
    for version in reversed(models.versions(requested.name)):
        if version.module is not None and version.module.code_identity == requested.code_identity:
            return version.module
    raise ConfigError(
        f"module {requested.title} is not in the registry; add it: fogctl model push --module FILE.py --factory {requested.factory} --name {requested.name}"
    )


def check_model_name(models: ModelRegistry, name: str) -> None:
    """ConfigError if a trained model would become a version of a module: `NAME` would then mean now one, now the other."""
    if any(version.module is not None for version in models.versions(name)):
        raise ConfigError(
            f"name: {name!r} is a module in the registry, and a trained model needs a name of its own; choose another (--name)"
        )
