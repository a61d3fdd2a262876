"""`fogctl model export` converts a version of a model in the coordinator's registry to ONNX.

The coordinator can write the float32 export of most built-in models. An export that needs torch or training data is
submitted as a job and runs on a node. That includes models with side heads (classifiers for early exits), whose
accuracy has to be measured, and those trained by a Learner whose folder of code is its "project".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, get_args

import msgspec
from msgspec import UNSET, UnsetType

from fog_common import config
from fog_common.config import unknown_name_message
from fog_common.errors import ConfigError
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ListJobs, ReadModel
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.serving.deployment import Precision
from fog_common.wire.text import path_argument
from fog_learning.job.learner import LearnerSection
from fog_learning.job.pretrained import is_numpy_model
from fog_learning.job.sections import job_spec
from fogctl.commands.jobs import AtMostOption
from fogctl.commands.key import KeyOption
from fogctl.completion import model_names
from fogctl.jobfile import SetOption, validate_job
from fogctl.serving_job import with_node_selection
from fogctl.session import Session, argument, option, switch
from fogctl.show.output import write_note
from fogctl.show.versions import version_lines
from foglearn.job_polling import poll

if TYPE_CHECKING:
    from foglearn.client import Client

COMMAND_NAME: Final = "export"
"""The name of the command, and also of the method in the job that it submits."""
PRECISIONS: Final[tuple[Precision, ...]] = get_args(Precision)


def export(
    session: Session,
    model: str = argument(
        "MODEL",
        "NAME:N, NAME:TAG, or NAME for the latest version. "
        "Or the .safetensors file of a Learner's result, to export it on this machine.",
        autocompletion=model_names,
    ),
    precision: list[str] | None = option(
        None,
        "Precision of the weights. Repeatable (default: all that have not been exported yet).",
        "|".join(PRECISIONS),
    ),
    on: list[str] | None = option(
        None,
        "Where to export: tier=edge, site=hall-2 or label.line=3 (default: a node that trained the model).",
        "KEY=VALUE",
    ),
    sets: SetOption = None,
    at_most: AtMostOption = None,
    project: Path | None = option(
        None,
        "Export a Learner's result with the code in this folder, or with the code and the arguments of this job file.",
        "FOLDER|JOB.yaml",
    ),
    key: KeyOption = None,
    unsigned: bool = switch("Do not sign the project. It then runs only on nodes that trust its digest."),
) -> None:
    """Export a version to ONNX, and measure what lower precision and early exits cost in accuracy.

    The export runs on a node that has the model's data. For a Learner, --set also changes learner.import and learner.arguments.
    """
    from fog_learning.models import needs_torch_to_export
    from fog_learning.serving.export.plan import NO_INT8_MESSAGE
    from foglearn.exporting import coordinator_exports, run_export
    from foglearn.projects import ship_projects

    for name in precision or ():
        if name not in PRECISIONS:
            raise ConfigError(f"--precision: {name!r}: {unknown_name_message(name, list(PRECISIONS), 'precision')}")
    if model.endswith(".safetensors"):
        if on or key or unsigned:
            raise ConfigError("a file is exported on this machine; leave out --node, --on, --key and --unsigned")
        _export_file(session, Path(model).expanduser(), project, sets or (), precision or ["float32"])
        return
    learner_overrides = [text for text in sets or () if text.startswith(("learner.", "learner="))]
    sets = [text for text in sets or () if text not in learner_overrides]
    with session.client() as client:
        version = client.ask(ReadModel(model)).version
        if version.card is None:
            raise ConfigError(f"{version.ref} is not the result of a job, so it has no other precisions")
        has_learner = version.card.learner is not UNSET
        if has_learner and "int8" in (precision or ()):
            raise ConfigError(f"--precision: {NO_INT8_MESSAGE}")
        exported_on_node = has_learner or needs_torch_to_export(version.card.model)
        has_side_heads = bool(version.card.model.get("exits"))
        # With side heads, an export is complete only once a node has measured their accuracy (`exit_table`).
        already_exported = [
            name for name, existing in version.exports.items() if existing.exit_table is not None or not has_side_heads
        ]
        supported_precisions = [name for name in PRECISIONS if not (has_learner and name == "int8")]
        if precision:
            to_export = [name for name in supported_precisions if name in precision]
        elif is_numpy_model(version.card.model):  # it has no lower precision
            to_export = ["float32"]
        else:
            to_export = [name for name in supported_precisions if name not in already_exported]
        learner_override = None
        if project is not None or learner_overrides:
            # `exporting_learner` is the `learner` section of the latest export, or else that of the training job.
            # `ship_projects` signs and uploads the code folder, and makes the section refer to the upload.
            section = override_learner(version.ref, version.exporting_learner, project, learner_overrides)
            learner_override = ship_projects(client, {"learner": section}, key, unsigned, session.out.note)["learner"]
            if not precision:  # redo the existing exports too, so that all precisions come from the same code
                to_export = [name for name in supported_precisions if name == "float32" or name in version.exports]
        is_plain = "float32" in to_export and not (on or sets)
        if is_plain and coordinator_exports(client, version, session.out.note, at_most):
            to_export.remove("float32")
        specs = [
            _export_job_spec(client, version, name, on or (), sets, learner_override)
            for name in to_export
            if exported_on_node or has_side_heads or name != "float32"
        ]
        if not exported_on_node:  # the coordinator writes the float32 export, or says why it cannot
            poll(client, ReadModel(version.ref, "float32"), lambda details: "float32" in details.version.exports)
        for spec in specs:
            # Submit the job, and wait for it for up to `at_most` seconds.
            run_export(client, spec, session.out.note, at_most)
        reply = client.ask(ReadModel(version.ref))
        if learner_override is not None:
            _warn_about_serving_jobs(client, version)
    session.out.result(reply, version_lines(reply))


def _warn_about_serving_jobs(client: Client, version: ModelVersion) -> None:
    """Warn about each job that still serves the export of `version` that has just been replaced."""
    for job in client.ask(ListJobs()).jobs:
        if job.serving is None or job.state in ENDED_STATES:
            continue
        if (job.serving.model, job.serving.version) == (version.name, version.number):
            write_note(
                f"warning: {job.job} still serves the earlier file; "
                f"run `fogctl job stop {job.job}`, and `fogctl serve {version.ref}`"
            )


def _export_file(
    session: Session, path: Path, project: Path | None, overrides: Sequence[str], precisions: Sequence[str]
) -> None:
    """Export a Learner's result file on this machine, and write the ONNX files next to it."""
    from fog_learning.serving.export.plan import NO_INT8_MESSAGE
    from fog_learning.serving.results.result_file import read_learner_card
    from foglearn.result import write_atomically

    if not path.is_file():
        raise ConfigError(f"{path}: there is no such file")
    if (card := read_learner_card(path)) is None:
        raise ConfigError(f"{path} is not the result of a Learner; `fogctl model push` it, and export that version")
    if project is None:
        raise ConfigError("the export runs the Learner's code on this machine; name its folder with --project")
    if "int8" in precisions:
        raise ConfigError(f"--precision: {NO_INT8_MESSAGE}")
    if missing_packages := [name for name in ("onnx", "onnxruntime") if find_spec(name) is None]:
        raise ConfigError(
            f"the export needs {', '.join(missing_packages)}: pip install 'foglearn[export-torch]', or [export-sklearn]"
        )
    from fog_learning.serving.export.local import export_result

    section = config.convert(override_learner(str(path), card.learner, project, overrides), LearnerSection)
    written_files = []
    for precision in PRECISIONS:
        if precision not in precisions:
            continue
        files = export_result(path, section, precision)
        target = path.with_suffix(".onnx" if precision == "float32" else f".{precision}.onnx")
        written_files.append(target)
        write_atomically(target, files.full_model_bytes)
        for text in files.export.notes or ():
            session.out.note(f"warning: {text}")
    session.out.result(
        {"files": [*map(str, written_files)]},
        [f"wrote {file}; `fogctl model push {path_argument(file)}` adds it to the registry" for file in written_files],
    )


def _export_job_spec(
    client: Client,
    version: ModelVersion,
    precision: Precision,
    selectors: Sequence[str],
    overrides: Sequence[str],
    learner: dict[str, Any] | None,
) -> dict[str, Any]:
    """Build the job that exports a version at one precision.

    `learner`, if given, replaces the version's `learner` section. A ConfigError names the option that is wrong.
    """
    from foglearn.exporting import export_job

    has_named_data = any(text.startswith(("data.name=", "data=")) for text in overrides)
    job_file = export_job(client, version, precision, choose_node=not selectors, has_named_data=has_named_data)
    if learner is not None:
        job_file["model"]["learner"] = learner
    job, _ = validate_job(with_node_selection(config.Document(job_file, ""), selectors), overrides=overrides)
    return job_spec(job)


def override_learner(
    result_name: str, trained_section: Mapping[str, Any] | UnsetType, project: Path | None, overrides: Sequence[str]
) -> dict[str, Any]:
    """Apply the options of `fogctl model export` to a result's `learner` section.

    A Learner's `reference` is `module:Class`, and its code is either in a local folder (`project`) or in a signed
    archive that has been uploaded (`shipped`).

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
    section.pop("shipped", None)
    return section | {"project": str(folder.resolve())}


def _read_learner_section(job_file: Path) -> dict[str, Any]:
    from fog_learning.validation.job_reader import load_job

    if (learner := load_job(job_file).learner) is UNSET:
        raise ConfigError(f"--project: {job_file} has no section `learner`")
    section: dict[str, Any] = msgspec.to_builtins(learner)
    return section
