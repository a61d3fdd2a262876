"""Tracks which projects (archives of a user's code) and base weights (pretrained files) jobs and results need.

The coordinator stores these files so that they can be shipped to the nodes, and never opens them (ADR 31). They are
named in a job's spec (its job file as plain data), under `model` or under `learner`, the section for the user's own
training code. A result is a trained version in the registry, whose model card repeats those sections. This module does
no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.files.projects import LearnerFiles, job_learner_files, job_projects
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.files.stored_files import StoredFiles
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.state.jobs.job_table import JobTable
from fog_learning.job.base_weights import pinned_base_files
from fog_learning.job.pretrained import is_pretrained


def check_files(spec: Mapping[str, Any], files: StoredFiles) -> None:
    """Raise ConfigError unless the coordinator has the projects and the base weights of a new job."""
    for section, project in job_projects(spec).items():
        if project.shipped and not files.has(project.shipped.file):
            raise ConfigError(
                f"{section}: the coordinator does not have project {project.shipped.title}; "
                "submit a job file from the project's folder"
            )
    if missing := next((name for name, file in job_base_weights(spec).items() if not files.has(file)), ""):
        raise ConfigError(f"weights: the coordinator does not have the file of {missing}; push it again")


def project_digests(job_table: JobTable, models: ModelRegistry) -> Iterator[str]:
    """Yield the digests of the project archives that must be kept.

    Results and their ONNX exports keep theirs. So does a job until it is removed, so that a retry uploads nothing.
    """
    # `exported_with` has the `learner` section of each export that used other code or arguments than the card names.
    export_specs = ({"learner": section} for version in models for section in (version.exported_with or {}).values())
    specs = (*(job.spec for job in job_table.jobs), *export_specs)
    projects = (
        *(project for spec in specs for project in _job_projects_or_empty(spec).values()),
        *map(_result_learner_files, models),
    )
    return (project.shipped.file.digest for project in projects if project.shipped)


def job_base_weights(spec: Mapping[str, Any]) -> dict[str, StoredFile]:
    """Return the base weights that a submitted job reads, by `NAME:N`."""
    try:
        return pinned_base_files(spec.get("model", {})) | job_learner_files(spec).weight_files
    except ConfigError:
        return {}


def result_base_weights(version: ModelVersion) -> list[str]:
    """List `NAME:N` of the base weights that a result needs, because it holds only what was trained."""
    card = version.card
    base_references: list[str] = []
    # A card has a seed if the frozen layers were left out of the result and must be built again. `weights_file` means
    # that they were loaded from the registry version in `weights`.
    if card and card.seed is not UNSET and "weights_file" in card.model:
        base_references.append(str(card.model.get("weights")))
    if card and is_pretrained(card.model):
        base_references.append(str(card.model.get("source")))
    return [name for name in (*base_references, *_result_learner_files(version).weight_files) if name != version.ref]


def _result_learner_files(version: ModelVersion) -> LearnerFiles:
    learner_section = version.card.learner if version.card else None
    return _job_projects_or_empty({"learner": learner_section}).get("learner", LearnerFiles())


def _job_projects_or_empty(spec: Mapping[str, Any]) -> dict[str, LearnerFiles]:
    """Return the stored files that the sections `learner` and `strategy` name, by section."""
    try:
        return job_projects(spec)
    except ConfigError:  # the card of an uploaded model, or a job recovered from a node, may be malformed
        return {}
