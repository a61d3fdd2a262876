"""Versions of models as the coordinator's model registry keeps them, and its replies about them.

A version is a job's result, or a file that a user has pushed (uploaded): weights, an ONNX model, or a *module*, which
is the Python file of a custom model. A version's *card* describes its architecture and its inputs.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.errors import ConfigError
from fog_common.ids import Id
from fog_common.wire.api.baselines import Baseline
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.reports import ModelReport
from fog_common.wire.files.modules import ShippedModule, pinned_module
from fog_common.wire.serving.deployment import Export, Precision, StoredFile
from fog_common.wire.types import Texts

_TAG: Final = r"[a-z][a-z0-9-]{0,31}"
_REFERENCE: Final = re.compile(rf"([a-z0-9][a-z0-9-]{{0,31}})(?::(?:([1-9][0-9]{{0,8}})|({_TAG})))?")
_REFERENCE_HELP: Final = "NAME, NAME:NUMBER or NAME:TAG, as in digits:3; names and tags are 1 to 32 of a-z, 0-9 and '-'"
LATEST: Final = "latest"
"""Stands for the newest version that is not set aside, as a name alone does."""

ModelReference = Annotated[str, Meta(pattern=rf"^{_REFERENCE.pattern}\Z", description=_REFERENCE_HELP)]
VersionTag = Annotated[
    str, Meta(pattern=rf"^{_TAG}\Z", description="1 to 32 of a-z, 0-9 and '-', beginning with a letter")
]
MAX_PROVENANCE_LENGTH: Final = 255
ProvenanceText = Annotated[str, Meta(max_length=MAX_PROVENANCE_LENGTH)]
ModelFormat = Literal["safetensors", "onnx", "py"]
UsePurpose = Literal["deployed", "candidate", "way_back", "input", "code"]
"""What a version is needed for. A rollout switches a serving job to a `candidate`, and keeps the previous version as
its `way_back`. An `input` is read by a job that does not serve it, or is the base weights of a trained model. `code` is
a module that builds a model.
"""
_PURPOSE_TEXTS: Final = {
    "deployed": "deployed by",
    "candidate": "in a rollout of",
    "way_back": "the rollback target of",
    "input": "read by",
    "code": "the code of",
}


def split_reference(text: str) -> tuple[str, int | str]:
    """Split `NAME[:N|:TAG]` into the name and the number or tag. A bare name gets the tag `LATEST`.

    Raises:
        ConfigError: The text has another form.
    """
    match = _REFERENCE.fullmatch(text)
    if match is None:
        raise ConfigError(f"model {text[:80]!r}: expected {_REFERENCE_HELP}")
    name, number, tag = match.groups()
    if number:
        return name, int(number)
    return name, tag or LATEST


class Provenance(Struct, frozen=True, kw_only=True):
    """Where pretrained weights come from, and the licence that their model card names.

    A field is '' if it is unknown.
    """

    repository: ProvenanceText = ""
    """Its name on the Hugging Face Hub."""
    commit: ProvenanceText = ""
    """The commit of that repository."""
    licence: ProvenanceText = ""
    """An identifier such as `apache-2.0`."""
    licence_link: ProvenanceText = ""
    """A URL, or a file of the repository."""

    @property
    def source_text(self) -> str:
        """The value of `model.source` that gives the same pretrained weights again. It is empty for a local folder."""
        return f"{self.repository}@{self.commit}" if self.repository else ""

    @property
    def licence_text(self) -> str:
        return ", ".join(filter(None, (self.licence, self.licence_link))) or "unknown"


class ModelVersion(Struct, frozen=True, kw_only=True):
    """One version of a model. Only its tags, its exports and `set_aside` ever change."""

    name: Id
    number: int = 0
    """Counts from 1. The registry never reuses a number."""
    source: StoredFile
    """The job's weights, or the file that was pushed."""
    format: ModelFormat = "safetensors"
    created_at: float = 0.0
    user: str = ""
    name_owner: str = ""
    """The operator to whom the model's name belongs. If no version says it, that is the `user` of the oldest."""
    job: str = ""
    """The job that produced the version. For a pushed file it is empty, as are `method` and `data`."""
    method: str = ""
    """The job's algorithm, such as `fedavg`."""
    data: str = ""
    """The name of the job's data set."""
    data_keys: dict[str, Any] = {}
    """The keys of the job's `data` section that determine how its samples are read. An export uses them with the job's
    `seed`.
    """
    seed: int = 0
    rounds: int = 0
    metrics: dict[str, float] = {}
    """The method's main metrics come first."""
    card: ModelCard | None = None
    """Architecture, classes and scaling; null for a pushed ONNX file and for plain pretrained weights."""
    module: ShippedModule | None = None
    """Set if the version is the code of a model, without weights."""
    tags: tuple[str, ...] = ()
    exports: dict[Precision, Export] = {}
    failed: dict[Precision, str] = {}
    """Why the last attempt at an export has failed."""
    is_base: bool = False
    """The version is plain pretrained weights, which jobs name as `weights`."""
    parent: str | UnsetType = UNSET
    """`NAME:N` of the version from which it was retrained."""
    reason: str | UnsetType = UNSET
    """Why the model was retrained."""
    provenance: Provenance | UnsetType = UNSET
    """The origin of pretrained weights, or of those from which the version was fine-tuned."""
    exported_with: dict[Precision, dict[str, Any]] | UnsetType = UNSET
    """The `learner` section (the part of a job file that names the user's training code) of each export that was made
    by other code or arguments than the card names.
    """
    baseline: Baseline | UnsetType = UNSET
    """How the job's model compared with trivial predictions."""
    set_aside: str | UnsetType = UNSET
    """Why the model's name alone skips the version, such as 'its job was cancelled'. It is empty if the version was
    rolled out, or tagged `latest`, after all.
    """
    report: ModelReport | UnsetType = UNSET
    """How good the model is. The coordinator's reply has it in `ModelDetails.report` instead."""
    nodes: tuple[str, ...] | UnsetType = UNSET
    """The nodes on whose data it or its `parent` was trained. It is absent if that is unknown, as for a pushed file."""

    @property
    def exporting_learner(self) -> dict[str, Any] | UnsetType:
        """The `learner` section for further exports: the newest one in `exported_with`, or else that of the card."""
        if self.exported_with:
            return next(reversed(self.exported_with.values()))
        return UNSET if self.card is None else self.card.learner

    @property
    def ref(self) -> str:
        return f"{self.name}:{self.number}"

    @property
    def trained_module(self) -> ShippedModule | None:
        """The module that builds the model to which these weights belong, or None if there is none."""
        try:
            return None if self.card is None else pinned_module(self.card.model)
        except ConfigError:  # the card of a pushed file may hold anything
            return None

    @property
    def files(self) -> list[StoredFile]:
        return [self.source, *(file for export in self.exports.values() for file in files_of(export))]


def files_of(export: Export) -> list[StoredFile]:
    """Return an export's files: the unsplit model, its blocks, and the classifiers for early exits after blocks."""
    parts = export.node_files if export.parts else ()
    return [export.whole, *parts, *export.blocks.values(), *(exit_head.file for exit_head in export.exits.values())]


class ModelUse(Struct, frozen=True, kw_only=True):
    """A reason why a version is needed: an active job uses it, or a trained model needs its module."""

    job: str = ""
    model: str = ""
    """The `NAME:N` of the trained model that needs the module."""
    purpose: UsePurpose
    nodes: tuple[str, ...] = ()
    """The nodes on which the version answers requests now."""

    @property
    def text(self) -> str:
        return f"{_PURPOSE_TEXTS[self.purpose]} {self.model or 'job ' + self.job}"


class ModelDetails(Struct, frozen=True, kw_only=True):
    now: float
    version: ModelVersion
    uses: tuple[ModelUse, ...] = ()
    pending: tuple[Precision, ...] = ()
    """Exports that the coordinator is writing or checking."""
    missing: tuple[str, ...] = ()
    """Digests of its files that the coordinator lacks, or has found damaged."""
    report: ModelReport | UnsetType = UNSET
    """How good the model is. It is absent for a module and for plain pretrained weights, which give no answers."""


class ModelRow(Struct, frozen=True, kw_only=True):
    """A version in a list; the fields are those of ModelVersion."""

    model: str
    """`NAME:N`."""
    source: StoredFile
    format: ModelFormat
    created_at: float
    job: str
    method: str
    metrics: dict[str, float]
    tags: tuple[str, ...]
    exports: tuple[Precision, ...]
    uses: tuple[ModelUse, ...]
    parent: str | UnsetType = UNSET
    is_base: bool = False
    set_aside: str | UnsetType = UNSET


class ModelList(Struct, frozen=True, kw_only=True):
    now: float
    versions: tuple[ModelRow, ...]
    """The versions, sorted by name and then from newest to oldest."""


class ModelPushed(Struct, frozen=True, kw_only=True):
    model: str
    """The `NAME:N` of the version. It is empty while the file is being checked."""
    repeated: bool = False
    """The registry already had this file as a version."""
    notes: Texts | UnsetType = UNSET
    """Notes on what is unused in the file, and on what a client must take care of."""


class ModelTagged(Struct, frozen=True, kw_only=True):
    model: str
    tags: tuple[str, ...]
    moved_from: str = ""
    """The version that had the tag before."""


class ModelRemoved(Struct, frozen=True, kw_only=True):
    model: str
