"""`fogctl model export`: let a node write the ONNX files that need rows or torch."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final, get_args

import typer
from msgspec import UNSET

from fog_common.errors import ConfigError, JobFailed, Refused, TimedOut
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.states import ENDED, FINISHED, ONLINE
from fog_common.wire.api.verbs import ListNodes, PlanJob, ReadJob, ReadModel, SubmitJob
from fog_common.wire.serving import Precision
from fog_common.wire.text import gist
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
    from fog_learning.models import is_own
    from fog_learning.serving.export.plan import NO_INT8
    from fogctl.show.versions import version_lines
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
        own, heads = learner or is_own(version.card.model), bool(version.card.model.get("exits"))
        complete = [name for name, each in version.exports.items() if each.exit_table is not None or not heads]
        possible = [each for each in PRECISIONS if not (learner and each == "int8")]
        wanted = [each for each in possible if (each in precision if precision else each not in complete)]
        specs = {each: _spec(client, version, each, on or (), sets or ()) for each in wanted if own or heads or each != "float32"}
        if not own:  # the coordinator writes it, or says why no node can
            poll(client, ReadModel(version.ref, "float32"), lambda details: "float32" in details.version.exports)
        for each, spec in specs.items():
            _run(session, client, spec, at_most)
            checked = poll(client, ReadModel(version.ref), lambda details: not details.pending).version
            if each in checked.failed:
                raise Refused(f"the coordinator refuses the {each} export of {version.ref}: {checked.failed[each]}")
            session.out.note(f"{version.ref}: {each} is ready")
        body = client.ask(ReadModel(version.ref))
    session.out.result(body, version_lines(body))


def _spec(client: Client, version: ModelVersion, precision: Precision, on: Sequence[str], sets: Sequence[str]) -> dict[str, Any]:
    """The job file for one precision, with the data of the job that has trained the version. ConfigError names the option."""
    from fog_common import config
    from fog_learning.job.sections import job_spec
    from fogctl.jobfile import changed_job

    card, suffix = version.card, f"-v{version.number}-{precision}"
    assert card is not None
    file: dict[str, Any] = {
        "name": version.name[: 32 - len(suffix)] + suffix,
        "method": {"name": VERB},
        "model": {"registry": version.ref, "precision": precision},
        "nodes": {"count": 1},
    }
    nodes = list(card.scales) or _training_nodes(client, version)
    if version.data_keys:
        file |= {"data": dict(version.data_keys), "seed": version.seed}
        file["method"]["views"] = file["data"].pop("views", {})
    elif version.data or any(text.startswith(("data.name=", "data=")) for text in sets):
        file["data"] = {"name": version.data, "label": card.label, "features": list(card.inputs.features if card.inputs else ())}
    elif card.learner is UNSET and (precision != "float32" or card.model.get("exits")):
        lack = "was trained without a data set" if version.job else "was pushed, so its data is unknown"
        plain = "" if card.model.get("exits") else "; `--precision float32` needs none"
        raise ConfigError(f"{version.ref} {lack}; name a data set of the nodes: --set data.name=NAME{plain}")
    if not on and (online := sorted({node.node for node in client.ask(ListNodes()).nodes if node.state == ONLINE}.intersection(nodes))):
        on = [f"node={online[0]}"]
    return job_spec(changed_job(with_selection(config.Document(file, ""), on), sets=sets))


def _training_nodes(client: Client, version: ModelVersion) -> list[str]:
    """Empty for a pushed version, and once the job is removed."""
    from foglearn.following import brief

    try:
        status = brief(client, version.job) if version.job else None
    except ConfigError:
        return []
    return [task.node for task in status.tasks if task.slot >= 0] if status is not None and status.version == version.ref else []


def _run(session: Session, client: Client, spec: dict[str, Any], at_most_s: float | None) -> None:
    """Submit the job and wait for its end. JobFailed with its reason, TimedOut."""
    from foglearn.following import poll

    client.ask(PlanJob(spec))  # refused if no node could take it now
    job, began, said = client.ask(SubmitJob(spec, secrets.token_hex(16))).job, time.monotonic(), set()
    goes_on = f"{job} keeps running; `fogctl job watch {job}` shows it"

    def ended(status: JobStatus) -> bool:
        if status.state in ENDED:
            return True
        if at_most_s is not None and time.monotonic() - began >= at_most_s:
            raise TimedOut(f"no export after {at_most_s:g} s ({status.line}); {goes_on}")
        if (text := gist(status.line)) not in said:
            said.add(text)
            session.out.note(f"{job}: {status.line}")
        return False

    try:
        end = poll(client, ReadJob(job), ended)
    except KeyboardInterrupt:
        raise KeyboardInterrupt(goes_on) from None
    if end.state != FINISHED:
        raise JobFailed(f"{job}: {end.why or '; '.join(end.problems) or end.state}")
