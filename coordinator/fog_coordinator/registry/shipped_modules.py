"""Looks up shipped modules: users' model code that is pushed to the registry and sent to the nodes. Does no I/O.

A module is stored like a trained model, as a numbered version under a name. Its factory is the function that builds the
model. The coordinator neither reads the code nor verifies its signatures. The nodes do that (ADR 31).
"""

from __future__ import annotations

from fog_common.errors import ConfigError
from fog_common.wire.files.modules import ShippedModule
from fog_coordinator.registry.registry import ModelRegistry


def resolve_module(models: ModelRegistry, reference: str) -> ShippedModule:
    """Return the module that `NAME[:N|:TAG]` names now, or raise ConfigError."""
    try:
        version = models.resolve(reference)
    except ConfigError as error:
        raise ConfigError(f"model.module: {error}") from None
    if version.module is None:
        raise ConfigError(f"model.module: {version.ref} is a trained model; `fogctl model push --module` adds a module")
    return version.module


def find_registered_module(models: ModelRegistry, requested: ShippedModule) -> ShippedModule:
    """Return the newest module with the same name, file and factory (`code_identity`), or raise ConfigError.

    Its signatures may differ from those of `requested`, because it may have been signed again.
    """
    for version in reversed(models.versions(requested.name)):
        if version.module is not None and version.module.code_identity == requested.code_identity:
            return version.module
    raise ConfigError(
        f"module {requested.title} is not in the registry; add it: "
        f"fogctl model push --module FILE.py --factory {requested.factory} --name {requested.name}"
    )


def check_model_name(models: ModelRegistry, name: str) -> None:
    """Raise ConfigError if `name` belongs to a module. A trained model of the same name would make it ambiguous."""
    if any(version.module is not None for version in models.versions(name)):
        raise ConfigError(
            f"name: {name!r} is a module in the registry, and a trained model needs a name of its own; "
            "choose another (--name)"
        )
