"""`fogctl model export`: let a node write the ONNX files that need rows or torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final, get_args

import typer
from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.verbs import ReadModel
from fog_common.wire.serving import Precision
from fogctl.jobfile import SetOption
from fogctl.session import Session
from fogctl.verbs.jobs import AtMost
from fogctl.verbs.pull import ModelArgument
from fogctl.verbs.serving import with_selection

if TYPE_CHECKING:
    from foglearn.client import Client

VERB: Final = "export"
"""Also the name of the method whose job file the command writes."""
PRECISIONS: Final[tuple[Precision, ...]] = get_args(Precision)


def export(
    session: Session,
    model: ModelArgument,
    precision: Annotated[
        list[str] | None,
        typer.Option(metavar="|".join(PRECISIONS), help="Precision of the weights. Repeatable (default: all that have not been exported yet)."),
    ] = None,
    on: Annotated[
        list[str] | None,
        typer.Option(
            "--on", metavar="KEY=VALUE", help="Where to export: tier=edge, site=hall-2 or node=pi-1 (default: a node that trained the model)."
        ),
    ] = None,
    sets: SetOption = None,
    at_most: AtMost = None,
) -> None:
    """Export a version to ONNX, and measure what lower precision and early exits cost in accuracy.

    The export runs on a node that has the model's data.
    """
    from fog_common.config import suggest
    from fog_learning.models import needs_node
    from fog_learning.serving.export.plan import NO_INT8
    from fogctl.show.versions import version_lines
    from foglearn.exporting import run_export
    from foglearn.following import poll

    if unknown := [each for each in precision or () if each not in PRECISIONS]:
        raise ConfigError(f"--precision: {unknown[0]!r}: {suggest(unknown[0], list(PRECISIONS), 'precision')}")
    with session.client() as client:
        version = client.ask(ReadModel(model)).version
        if version.card is None:
            raise ConfigError(f"{version.ref} is not the result of a job, so it has no other precisions")
        learner = version.card.learner is not UNSET
        if learner and "int8" in (precision or ()):
            raise ConfigError(f"--precision: {NO_INT8}")
        own, heads = learner or needs_node(version.card.model), bool(version.card.model.get("exits"))
        complete = [name for name, each in version.exports.items() if each.exit_table is not None or not heads]
        possible = [each for each in PRECISIONS if not (learner and each == "int8")]
        wanted = [each for each in possible if (each in precision if precision else each not in complete)]
        specs = {each: _spec(client, version, each, on or (), sets or ()) for each in wanted if own or heads or each != "float32"}
        if not own:  # the coordinator writes it, or says why no node can
            poll(client, ReadModel(version.ref, "float32"), lambda details: "float32" in details.version.exports)
        for spec in specs.values():
            run_export(client, spec, session.out.note, at_most)
        body = client.ask(ReadModel(version.ref))
    session.out.result(body, version_lines(body))


def _spec(client: Client, version: ModelVersion, precision: Precision, on: Sequence[str], sets: Sequence[str]) -> dict[str, Any]:
    """The job file for one precision. ConfigError names the option."""
    from fog_common import config
    from fog_learning.job.sections import job_spec
    from fogctl.jobfile import changed_job
    from foglearn.exporting import export_job

    file = export_job(client, version, precision, not on, any(text.startswith(("data.name=", "data=")) for text in sets))
    return job_spec(changed_job(with_selection(config.Document(file, ""), on), sets=sets))
