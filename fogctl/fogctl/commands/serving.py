"""`fogctl serve` starts a job in which nodes answer requests with a model from the coordinator's registry."""

from __future__ import annotations

import re
import sys
from typing import Final

import typer

from fog_common.errors import Refused
from fog_common.wire.api.plans import PROPOSED_CHAIN
from fog_common.wire.api.requests import ReadModel
from fog_common.wire.api.serving import ServingInfo
from fogctl.commands.jobs import AtMostOption, show_serving_progress
from fogctl.commands.jobs import stop as stop_job
from fogctl.jobfile import SetOption
from fogctl.serving_job import serving_spec
from fogctl.session import Session, argument, option, switch
from fogctl.show.output import write_note, write_warning, write_wrapped
from foglearn.job_polling import RequestClient, brief_status
from foglearn.serving_jobs import find_serving_job

COMMAND_NAME: Final = "serve"
"""The name of the command, and also of the method in the job that it submits."""


def serve(
    session: Session,
    model: str = argument(
        "NAME[:N]",
        "A version that `fogctl model list` shows. NAME alone is the newest that was not cancelled or rejected.",
    ),
    on: list[str] | None = option(
        None,
        "Nodes that serve: tier=edge, site=hall-2 or label.line=3. "
        "If repeated, all conditions must hold (default: tier=thing,edge, or all nodes that have a --source).",
        "KEY=VALUE",
    ),
    source: list[str] | None = option(
        None,
        "A camera or sensor that feeds the model, by its name under `sources` in agent.yaml. "
        "Repeat it, or use commas, for several.",
        "NAME",
    ),
    events: str | None = option(
        None, "Publish the answers for the sources on this broker, by its name under `brokers` in agent.yaml.", "BROKER"
    ),
    hold: float | None = option(
        None, "Publish only changes that have lasted for this long (default: every answer).", "SECONDS"
    ),
    alarm: list[str] | None = option(
        None, "The classes that are not good, such as rusty,bent. They raise alarms, as anomalies always do.", "CLASS"
    ),
    count: list[str] | None = option(
        None, "The classes that a detector reports for the sources, such as person,car (default: all).", "CLASS"
    ),
    min_score: float | None = option(
        None, "The score from which a detector's box counts for the sources, up to 1 (default: the model's).", "SCORE"
    ),
    precision: str = option("float32", "Precision of the weights: float32, float16 or int8."),
    cut: str | None = option(
        None,
        "Split any model across nodes: auto, none (default), or up to eight blocks to cut after, "
        "which `fogctl model show` names. `input` has another node run the whole model.",
        "BLOCKS",
    ),
    via: list[str] | None = option(
        None,
        "Nodes that run the blocks after a cut, as with --on, or node=fog-1 "
        "(default: nodes of higher tiers, and for a model that is too large also those of the same tier and site).",
        "KEY=VALUE",
    ),
    objective: str | None = option(None, "What the choice of cuts minimises: latency (default), energy or bytes."),
    activations: str | None = option(
        None, "Encoding of activations between nodes: float32 (default), float16, int8, or a codec such as quantize=4."
    ),
    exits: str | None = option(
        None, "Early exits: all, none (default), or the blocks whose side heads may answer.", "BLOCKS"
    ),
    exit_loss: float | None = option(
        None, "Percentage points of accuracy that early exits may cost (default: 0.5).", "POINTS"
    ),
    name: str | None = option(None, f"Name of the job (default: {COMMAND_NAME}-NAME).", "NAME"),
    stop: bool = switch("Stop serving the model, whatever its job is called."),
    sets: SetOption = None,
    at_most: AtMostOption = None,
) -> None:
    """Serve a model on nodes until `fogctl serve --stop NAME`.

    The command exports the model if it has to, waits until the nodes are ready, and then prints how to send requests.
    With --source, the nodes read a camera or a sensor themselves, and the command prints where the events appear.
    """
    from foglearn.submission import start_serving

    if stop:
        with session.client() as client:
            job = find_serving_job(client, model).job
        stop_job(session, job, at_most)
        return
    spec = serving_spec(
        model,
        on or (),
        precision,
        name,
        sets or (),
        via=via or (),
        objective=objective,
        sources=source or (),
        events=events,
        hold=hold,
        count_classes=count or (),
        alarm_classes=alarm or (),
        min_score=min_score,
        cut=cut,
        activations=activations,
        exits=exits,
        exit_loss=exit_loss,
    )
    with session.client() as client:
        try:
            reply = start_serving(client, spec, session.out.note, at_most)
        except Refused as refusal:
            proposal = re.search(PROPOSED_CHAIN.partition(",")[0].format(nodes=r"(\S+)", cut=r"(\S+)"), str(refusal))
            if proposal is None or not (session.out.can_ask and sys.stderr.isatty()):
                raise
            write_note(str(refusal)[: proposal.start()].strip())
            question = f"Serve it that way, with --node {proposal[1]} --cut {proposal[2]}?"
            typer.confirm(question, default=True, abort=True, err=True)
            spec["nodes"] |= {"select": {"names": proposal[1].split(",")}, "count": None}
            spec["method"]["cut"] = proposal[2]
            reply = start_serving(client, spec, session.out.note, at_most)
        if reply.note:
            write_warning(reply.note)
        show_serving_progress(session, client, reply.job, at_most)
        if not session.out.json and (serving := brief_status(client, reply.job).serving) is not None:
            write_wrapped(_next_step(client, serving))


def _next_step(client: RequestClient, serving: ServingInfo) -> str:
    from fog_learning.serving.inference.checks import labelling_problem

    if serving.signature is not None and serving.signature.baselines and any(each.sources for each in serving.nodes):
        return (
            "Next: `fogctl alarms` lists its alarms. Close a wrong one with --normal, and the model learns from that."
        )
    can_label = serving.signature is not None and labelling_problem(serving.signature) is None
    version = client.ask(ReadModel(f"{serving.model}:{serving.version}")).version if can_label else None
    if version is not None and version.job and not (version.card and version.card.sources):  # a loop takes no views
        return (
            f"Next: `fogctl loop start {serving.model}` improves it as you label its answers, "
            "and `fogctl status` shows what needs attention."
        )
    return "Next: `fogctl status` shows what needs attention."
