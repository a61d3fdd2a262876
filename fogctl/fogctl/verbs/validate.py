"""`fogctl validate`: check a job file, without a connection."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from msgspec import UNSET

from fogctl.jobfile import NameOption, SetOption, job_and_warnings
from fogctl.session import Session, command


def register(app: typer.Typer) -> None:
    command(app, "validate", connects=False)(validate)


def validate(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The job file.")],
    name: NameOption = None,
    sets: SetOption = None,
) -> None:
    """Check a job file, as far as that is possible without the nodes."""
    from fog_learning.core.registry import method_of, rounds_of
    from fog_learning.job.sections import job_spec
    from fog_learning.models import model_name
    from foglearn.jobfile import read_document

    session.allow_methods()
    job, warnings = job_and_warnings(read_document(file), name=name, sets=sets)
    shares = f"{len(job.data.views)} views of" if job.data.views else f"{job.data.partition.kind} partition of"
    where = "each node's own" if job.data.local else shares
    sizes = f"{'x'.join(map(str, job.model.get('input_shape', ())))} inputs and {job.model.get('classes')} outputs"
    subject = f"{where} {job.data.name}" if method_of(job).reads_data else sizes
    line = f"{file}: ok: {job.name}, {job.method['name']} over {model_name(job.model)}, {subject}, {rounds_of(job)} rounds"
    if job.learner is not UNSET:
        code = f"in {job.learner.project}" if job.learner.project else "not beside the job file, so the nodes must have it installed"
        line = f"{file}: ok: {job.name}, {job.method['name']} over {job.learner.reference} ({code}), {rounds_of(job)} rounds"
    if job.strategy is not UNSET:
        code = f"in {job.strategy.project}" if job.strategy.project else "the node that aggregates must have it installed"
        line += f", strategy {job.strategy.title} ({code})"
    if "registry" in job.model:
        line = f"{file}: ok: {job.name}, {job.method['name']} {job.model['registry']}; `fogctl plan` also asks the registry and the nodes"
    session.out.result({"file": str(file), "job": job_spec(job), "warnings": warnings}, [line])
