"""The `learner` section with which a finished result is exported, if the user gives other code or arguments than it was trained with."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from fog_common import config
from fog_common.errors import ConfigError
from fog_learning.job.learner import LearnerSection


def mended_learner(result: str, trained: Mapping[str, Any] | UnsetType, project: Path | None, sets: Sequence[str]) -> dict[str, Any]:
    """Apply the options of `fogctl model export` to a section.

    Args:
        result: Its name, for errors.
        trained: The section of the result.
        project: The folder with the code, or a job file; None keeps the code.
        sets: `learner.KEY=VALUE`, applied last.

    Returns:
        The section, with the key `project` if its code is still to be shipped.

    Raises:
        ConfigError: The result has no Learner, a key cannot be changed, or the folder lacks the Learner's module.
    """
    from fog_learning.job.export_job import CODE_KEYS

    if trained is UNSET:
        raise ConfigError(f"{result} is not the result of a Learner; leave out --project and --set learner.…")
    section, folder = {key: value for key, value in trained.items() if key in CODE_KEYS}, project and project.expanduser()
    if folder is not None and folder.is_file():
        section = _section_of(folder)
        folder = Path(section.get("project") or folder.parent)
    document, changeable = config.Document({"learner": section}, ""), [f"learner.{key}" for key in CODE_KEYS if key != "shipped"]
    for key, value in (config.assignment(text, "--set") for text in sets):
        if ".".join(key.split(".")[:2]) not in changeable:
            raise ConfigError(f"--set: {key}: an export can change only {', '.join(changeable)}")
        document = document.overridden("--set", key, value)
    section = {key: value for key, value in document.root["learner"].items() if key in CODE_KEYS}
    checked = config.convert(section, LearnerSection, key="learner")
    if folder is None:
        if checked.shipped is not None and checked.shipped.entry.partition(" ")[2] != checked.reference:
            raise ConfigError("--set: the project's signature covers the name of its Learner; give the folder again, with --project")
        return section
    module = checked.reference.partition(":")[0].partition(".")[0]
    if not ((folder / f"{module}.py").is_file() or any((folder / module).glob("*.py"))):
        raise ConfigError(f"--project: {folder} has no module {module}, which holds the Learner {checked.reference}; give the job's folder")
    return {key: value for key, value in section.items() if key != "shipped"} | {"project": str(folder.resolve())}


def _section_of(job_file: Path) -> dict[str, Any]:
    from fog_learning.validation.job_reader import load_job

    if (learner := load_job(job_file).learner) is UNSET:
        raise ConfigError(f"--project: {job_file} has no section `learner`")
    section: dict[str, Any] = msgspec.to_builtins(learner)
    return section
