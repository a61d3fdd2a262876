"""`fogctl validate`: checks a job file on the user's machine, without connecting to the coordinator.

For a valid file it prints one line that sums up the job. The command also takes a loop file, which describes how a
served model is retrained as labels arrive.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
from msgspec import UNSET

from fog_common.config import Document
from fog_learning.job.sections import JobFile, job_spec
from fogctl.jobfile import NameOption, SetOption, validate_job, with_overrides
from fogctl.session import Session, argument


def validate(
    session: Session,
    file: Path = argument("FILE", "The job file, or a loop file."),
    name: NameOption = None,
    sets: SetOption = None,
) -> None:
    """Check a job file, as far as that is possible without the nodes."""
    from fog_learning.core.registry import method_of
    from fog_learning.data.known import known_shape
    from fog_learning.models import model_name
    from fog_learning.validation.job_reader import missing_shape_keys, nodes_can_complete, rounds_of, stated_spec
    from foglearn.jobfile import read_document

    # `session` holds this command's settings and its output.
    session.allow_plugin_methods()
    document = read_document(file)
    is_loop_file = "job" in document.root and "method" not in document.root
    if is_loop_file and not (name or sets):
        _validate_loop(session, document)
        return
    document = with_overrides(document, name, sets)
    job, warnings = validate_job(document)
    # With `views`, each node sees different features of all examples. Otherwise each has a part of the examples.
    partition_text = f"{len(job.data.views)} views of" if job.data.views else f"{job.data.partition.kind} partition of"
    data_origin = "each node's own" if job.data.local else partition_text
    if "local" not in stated_spec(document, job)["data"] and known_shape(job.data.name) is None:
        data_origin = "the nodes'"
    # For a method that reads no data set, the line shows the model's shape instead.
    shape_text = f"{'x'.join(map(str, job.model.get('input_shape', ())))} inputs and {job.model.get('classes')} outputs"
    data_text = f"{data_origin} {job.data.name}" if method_of(job).reads_data else shape_text
    text = f"over {model_name(job.model)}, {data_text}, {rounds_of(job)} rounds"
    # A `project` is the folder with the user's code, which is sent to the nodes.
    if job.learner is not UNSET:
        installed = "not beside the job file, so the nodes must have it installed"
        code_location = f"in {job.learner.project}" if job.learner.project else installed
        text = f"over {job.learner.reference} ({code_location}), {rounds_of(job)} rounds"
    if job.strategy is not UNSET:
        installed = "the node that aggregates must have it installed"
        code_location = f"in {job.strategy.project}" if job.strategy.project else installed
        text += f", strategy {job.strategy.title} ({code_location})"
    if "registry" in job.model:
        text = f"{job.model['registry']}; `fogctl plan` also asks the registry and the nodes"
    lines = [f"{file}: ok: {job.name}, {job.method['name']} {text}"]
    if nodes_can_complete(job) and (keys := missing_shape_keys(job)):
        lines.append(f"The nodes will give {' and '.join(keys)}; `fogctl plan` asks them.")
    session.out.result({"file": str(file), "job": job_spec(job), "warnings": warnings}, lines)


def _validate_loop(session: Session, document: Document) -> None:
    from foglearn.loops import read_loop

    warnings: list[str] = []
    loop = read_loop(document, warnings.append)
    lines = [
        *(f"warning: {text}" for text in warnings),
        f"{document.source}: ok: a loop that retrains {loop.model} with {loop.job['method']['name']}",
    ]
    job = job_spec(msgspec.convert(loop.job, JobFile))  # with the defaults of the keys that the nodes may fill in
    session.out.result({"file": document.source, "job": job, "warnings": warnings}, lines)
