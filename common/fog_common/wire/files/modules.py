"""Describes a *module*: the Python file of a custom model, which is shipped (sent) to the nodes of a job (ADR 31).

The coordinator's model registry stores the file, and its author may sign it. A job file refers to it by name. On
submission that name is pinned, which means that it is replaced by a `ShippedModule` with the exact file.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from fog_common.errors import ConfigError
from fog_common.ids import Id
from fog_common.wire.serving.deployment import StoredFile
from fog_common.wire.types import NonNegativeInt

MAX_MODULE_BYTES: Final = 1_000_000
PUBLIC_KEY_PATTERN: Final = r"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI[A-Za-z0-9+/]{43}"
"""Pattern of an Ed25519 key as OpenSSH writes it, without a comment."""
FACTORY_PATTERN: Final = r"[A-Za-z_][A-Za-z0-9_]{0,63}"


class ShippedModule(Struct, frozen=True, kw_only=True):
    """The value of `model.module` in a job that was submitted, and in the model card of its result."""

    name: Id
    version: NonNegativeInt = 0
    """The registry assigns the version, so the signature does not cover it."""
    factory: Annotated[str, Meta(pattern=rf"^{FACTORY_PATTERN}\Z")]
    """The class or function in the file that makes the model."""
    file: StoredFile
    key: Annotated[str, Meta(pattern=rf"^({PUBLIC_KEY_PATTERN})?\Z")] = ""
    """The signer's public key. It is empty if the module is unsigned."""
    signature: Annotated[str, Meta(pattern=r"^([0-9a-f]{128})?\Z")] = ""
    """The Ed25519 signature of `signed_bytes`."""

    def __post_init__(self) -> None:
        if self.file.size_bytes > MAX_MODULE_BYTES:
            raise ValueError(f"a module has at most {MAX_MODULE_BYTES} B")
        if bool(self.key) != bool(self.signature):
            raise ValueError("a key and a signature come together")

    @property
    def signed_bytes(self) -> bytes:
        """The bytes that are signed. Their first line keeps a signature for another purpose from counting here."""
        return f"foglearn module v1\n{self.file.digest}\n{self.name}\n{self.factory}\n".encode()

    @property
    def code_identity(self) -> tuple[str, str]:
        """The (digest, factory), which is equal for modules that build the same model."""
        return self.file.digest, self.factory

    @property
    def reference(self) -> str:
        return f"{self.name}:{self.version}"

    @property
    def title(self) -> str:
        """A name for display, such as 'gait:2 (Net, 3b1f09c2a7de)'."""
        return f"{self.reference} ({self.factory}, {self.file.digest[:12]})"


def pinned_module(model: Mapping[str, Any]) -> ShippedModule | None:
    """Return the exact module that a `model` section was pinned to, or None if it has none or only a name.

    Raises:
        ConfigError: The value of `module` is malformed.
    """
    value = model.get("module", "")
    if isinstance(value, str):
        return None
    try:
        return msgspec.convert(value, ShippedModule)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"model.module must be NAME, NAME:N or NAME:TAG of a module in the registry: {error}"
        ) from None


def pinned_modules(spec: Mapping[str, Any]) -> dict[str, ShippedModule]:
    """Return the shipped modules of a submitted job file, by their key in its `models` section.

    That section gives groups of nodes other architectures. The module of the main `model` has the empty string as its
    key. Raise ConfigError if a module is malformed.
    """
    groups = spec.get("models")
    parent_sections = {**(groups if isinstance(groups, dict) else {}), "": spec}
    model_sections = {
        name: parent_section.get("model")
        for name, parent_section in parent_sections.items()
        if isinstance(parent_section, Mapping)
    }
    return {
        name: module
        for name, model in model_sections.items()
        if isinstance(model, dict) and (module := pinned_module(model)) is not None
    }
