"""Describes a project: the folder of a user's code, which is shipped (sent) to the nodes as one archive (ADR 31).

The code is a Learner or a Strategy. The job file names it in its section `learner` or `strategy`, either by an import
path or as an app of the Flower framework. The coordinator stores the archive, and the functions here find out from a
submitted job file (`spec`) which stored files the nodes must fetch.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Any, Final

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct

from fog_common.errors import ConfigError
from fog_common.wire.files.modules import PUBLIC_KEY_PATTERN
from fog_common.wire.serving.deployment import StoredFile
from fog_common.wire.types import StrictStruct

MAX_PROJECT_BYTES: Final = 20_000_000
MAX_PROJECT_FILES: Final = 2000
MAX_NAME_BYTES: Final = 250
"""The length limit of a file's path inside the project."""
MAX_ARCHIVE_BYTES: Final = MAX_PROJECT_BYTES + MAX_PROJECT_FILES * (2 * MAX_NAME_BYTES + 100)
"""A zip file has two headers for each file, both with its name."""
STRATEGY_NOT_ALLOWED: Final = "the job's strategy may not run on this node"
"""The start of the refusal of a node that lacks or distrusts the code. The coordinator then tries another node."""


class ShippedProject(StrictStruct, kw_only=True):
    """The value of `learner.shipped` or `strategy.shipped` in a submitted job.

    The model card, the metadata stored with the job's trained model, has it too.
    """

    file: StoredFile
    """The archive."""
    entry: Annotated[str, Meta(pattern=r"^(import|flower|strategy) [\w.:]+\Z")]
    """The entry point, as `entry_point` gives it."""
    key: Annotated[str, Meta(pattern=rf"^({PUBLIC_KEY_PATTERN})?\Z")] = ""
    """The signer's public key. It is empty if the project is unsigned."""
    signature: Annotated[str, Meta(pattern=r"^([0-9a-f]{128})?\Z")] = ""
    """The Ed25519 signature of `signed_bytes`."""

    def __post_init__(self) -> None:
        if self.file.size_bytes > MAX_ARCHIVE_BYTES:
            raise ValueError(f"the archive of a project has at most {MAX_ARCHIVE_BYTES} B")
        if bool(self.key) != bool(self.signature):
            raise ValueError("a key and a signature come together")

    @property
    def signed_bytes(self) -> bytes:
        """The bytes that are signed. Their first line keeps a signature for another purpose from counting here."""
        return f"foglearn project v1\n{self.file.digest}\n{self.entry}\n".encode()

    @property
    def digest(self) -> str:
        """The digest by which a node can allow the project.

        It covers the entry point too, which could otherwise name any installed function.
        """
        return str(blake3(self.signed_bytes).hexdigest())

    @property
    def title(self) -> str:
        """A name for display, such as 'train:Mine (3b1f09c2a7de)'."""
        _, _, import_path = self.entry.partition(" ")
        return f"{import_path} ({self.digest[:12]})"


class LearnerFiles(Struct, frozen=True):
    """The keys of a submitted `learner` or `strategy` section that name stored files."""

    shipped: ShippedProject | None = None
    weight_files: dict[str, StoredFile] = {}
    """The files of the weights that the code loads, by their version in the model registry (`NAME:N`)."""
    roles: tuple[str, ...] = ()
    """Only nodes with one of these roles in the job, such as `trainer`, need the files. If it is empty, all nodes do.
    """

    @property
    def files(self) -> tuple[StoredFile, ...]:
        archives = [self.shipped.file] if self.shipped else []
        return (*archives, *self.weight_files.values())

    def is_needed_by(self, roles: Collection[str]) -> bool:
        return not self.roles or any(role in self.roles for role in roles)


def entry_point(section: Mapping[str, Any], name: str = "learner") -> str:
    """Return the entry point of a job's `learner` or `strategy` section, as `name` says.

    Examples are 'import train:Mine', 'flower app.client:app' and 'strategy mine:FedAdagrad'.
    """
    if name == "strategy":
        return f"strategy {section.get('import')}"
    return " ".join(f"{key} {section[key]}" for key in ("import", "flower") if section.get(key))


def learner_files(section: Mapping[str, Any], name: str = "learner") -> LearnerFiles:
    """Read the stored files of the job's section of that name.

    Raises:
        ConfigError: They are malformed, or the section runs another entry point than its project was shipped with.
    """
    try:
        files = msgspec.convert(section, LearnerFiles)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{name}: {error}; submit the job file again") from None
    if files.shipped is not None and files.shipped.entry != entry_point(section, name):
        raise ConfigError(
            f"{name}: project {files.shipped.title} was shipped with another entry point; submit the job file again"
        )
    return files


def pinned_project(section: Mapping[str, Any]) -> ShippedProject | None:
    """Return the exact archive to which a `learner` section is pinned, or None if its code is installed on the nodes.

    Raise ConfigError in the same cases as `learner_files`.
    """
    return learner_files(section).shipped


def job_learner_files(spec: Mapping[str, Any]) -> LearnerFiles:
    """Return the stored files of a job's Learner.

    A job that exports a trained model has no Learner of its own, and needs the one that the model card names. Raise
    ConfigError in the same cases as `learner_files`.
    """
    if isinstance(learner_section := spec.get("learner"), dict):
        return learner_files(learner_section)
    model = spec.get("model")
    card = model.get("card") if isinstance(model, dict) else None
    section = card.get("learner") if isinstance(card, dict) else None
    # The card's roles are those of the training job. Without any, all nodes of the export job get the files.
    return learner_files({**section, "roles": ()}) if isinstance(section, dict) else LearnerFiles()


def job_strategy_files(spec: Mapping[str, Any]) -> LearnerFiles:
    """Return the stored files of a job's Strategy. Raise ConfigError in the same cases as `learner_files`."""
    section = spec.get("strategy")
    return learner_files(section, "strategy") if isinstance(section, dict) else LearnerFiles()


def job_projects(spec: Mapping[str, Any]) -> dict[str, LearnerFiles]:
    """Return the stored files of all user code in a job, by section. Raise ConfigError as `learner_files` does."""
    return {"learner": job_learner_files(spec), "strategy": job_strategy_files(spec)}
