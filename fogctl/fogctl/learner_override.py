"""Builds the `learner` section for exporting a trained model to ONNX with other code or arguments than in training.

A Learner's `reference` is `module:Class`, and its code is either in a local folder (`project`) or in a signed archive
that has been uploaded (`shipped`). A "result" is the model that a job has trained.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from fog_common import config
from fog_common.errors import ConfigError
from fog_learning.job.learner import LearnerSection


def override_learner(
    result_name: str, trained_section: Mapping[str, Any] | UnsetType, project: Path | None, overrides: Sequence[str]
) -> dict[str, Any]:
    """Apply the options of `fogctl model export` to a result's `learner` section.

    Args:
        result_name: The name of the result, for error messages.
        trained_section: The section with which the result was trained.
        project: The folder with the code, or a job file. None keeps the original code.
        overrides: `learner.KEY=VALUE` assignments, which are applied last.

    Returns:
        The section. It has the key `project` if its code still has to be uploaded.

    Raises:
        ConfigError: The result has no Learner, a key cannot be changed, or the folder lacks the Learner's module.
    """
    from fog_learning.job.export_job import CODE_KEYS

    if trained_section is UNSET:
        raise ConfigError(f"{result_name} is not the result of a Learner; leave out --project and --set learner.…")
    # CODE_KEYS are the keys that say which code runs and how, such as `import`, `arguments` and `timeout_s`.
    section = {key: value for key, value in trained_section.items() if key in CODE_KEYS}
    folder = project.expanduser() if project is not None else None
    if folder is not None and folder.is_file():
        section = _read_learner_section(folder)
        folder = Path(section.get("project") or folder.parent)
    document = config.Document({"learner": section}, "")
    changeable_keys = [f"learner.{key}" for key in CODE_KEYS if key != "shipped"]
    for text in overrides:
        key, value = config.parse_assignment(text, "--set")
        outer_key = ".".join(key.split(".")[:2])  # learner.arguments.lr becomes learner.arguments
        if outer_key not in changeable_keys:
            raise ConfigError(f"--set: {key}: an export can change only {', '.join(changeable_keys)}")
        document = document.with_override("--set", key, value)
    section = {key: value for key, value in document.root["learner"].items() if key in CODE_KEYS}
    learner_section = config.convert(section, LearnerSection, key="learner")
    if folder is None:
        shipped = learner_section.shipped
        # The signed entry point is a keyword and the reference, as in 'import module:Class'.
        if shipped is not None and shipped.entry.partition(" ")[2] != learner_section.reference:
            raise ConfigError(
                "--set: the project's signature covers the name of its Learner; give the folder again, with --project"
            )
        return section
    module = learner_section.reference.partition(":")[0].partition(".")[0]
    if not ((folder / f"{module}.py").is_file() or any((folder / module).glob("*.py"))):
        raise ConfigError(
            f"--project: {folder} has no module {module}, which holds the Learner {learner_section.reference}; "
            "give the job's folder"
        )
    section_without_archive = {key: value for key, value in section.items() if key != "shipped"}
    return section_without_archive | {"project": str(folder.resolve())}


def _read_learner_section(job_file: Path) -> dict[str, Any]:
    from fog_learning.validation.job_reader import load_job

    if (learner := load_job(job_file).learner) is UNSET:
        raise ConfigError(f"--project: {job_file} has no section `learner`")
    section: dict[str, Any] = msgspec.to_builtins(learner)
    return section
