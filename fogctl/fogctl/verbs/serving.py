"""`fogctl serve`: let nodes answer requests with a model of the registry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from fog_common.errors import ConfigError
from fogctl.jobfile import SetOption
from fogctl.session import Session, command
from fogctl.verbs.jobs import AtMost, show_answering

if TYPE_CHECKING:
    from fog_common.config import Document

VERB: Final = "serve"
"""Also the name of the method whose job file the command writes."""
SELECTORS: Final = {"tier": "tier", "site": "site", "node": "names"}
"""Key of --on -> key of `nodes.select`."""


def register(app: typer.Typer) -> None:
    command(app, VERB)(serve)


def serve(
    session: Session,
    model: Annotated[str, typer.Argument(metavar="NAME[:N]", help="A version that `fogctl model list` shows. NAME alone means the latest.")],
    on: Annotated[
        list[str] | None,
        typer.Option(
            "--on",
            metavar="KEY=VALUE",
            help="Nodes that serve: tier=edge, site=hall-2, node=pi-1,pi-2 or label.line=3. "
            "If repeated, all conditions must hold (default: tier=thing,edge).",
        ),
    ] = None,
    precision: Annotated[str, typer.Option(help="Precision of the weights: float32, float16 or int8.")] = "float32",
    cut: Annotated[
        str | None,
        typer.Option(
            metavar="BLOCKS",
            help="Split the model across nodes: auto, none (default), or up to three blocks to cut after, such as c1,f1. `input` cuts "
            "before the first block.",
        ),
    ] = None,
    via: Annotated[
        list[str] | None,
        typer.Option(
            "--via", metavar="KEY=VALUE", help="Nodes that run the blocks after a cut, selected as with --on (default: nodes of higher tiers)."
        ),
    ] = None,
    objective: Annotated[str | None, typer.Option(help="What the choice of cuts minimises: latency (default), energy or bytes.")] = None,
    activations: Annotated[
        str | None, typer.Option(help="Encoding of activations between nodes: float32 (default), float16, int8, or a codec such as quantize=4.")
    ] = None,
    exits: Annotated[
        str | None, typer.Option(metavar="BLOCKS", help="Early exits: all, none (default), or the blocks whose side heads may answer.")
    ] = None,
    exit_loss: Annotated[
        float | None, typer.Option(metavar="POINTS", help="Percentage points of accuracy that early exits may cost (default: 0.5).")
    ] = None,
    name: Annotated[str | None, typer.Option("--name", metavar="NAME", help=f"Name of the job (default: {VERB}-NAME).")] = None,
    sets: SetOption = None,
    at_most: AtMost = None,
) -> None:
    """Serve a model on nodes until `fogctl job stop` ends the job.

    The command exports the model if it has to, waits until the nodes are ready, and then prints how to send requests.
    """
    from foglearn.submission import start_serving

    keys: dict[str, Any] = {"cut": cut, "activations": activations, "exits": exits, "exit_loss": exit_loss}
    spec = serving_spec(model, on or (), precision, name, sets or (), via=via or (), objective=objective, **keys)
    with session.client() as client:
        show_answering(session, client, start_serving(client, spec, session.out.note, at_most).job, at_most)


def serving_spec(
    model: str,
    on: Sequence[str],
    precision: str,
    name: str | None,
    sets: Sequence[str],
    *,
    via: Sequence[str] = (),
    objective: str | None = None,
    **keys: Any,
) -> dict[str, Any]:
    """The job file that the options stand for. keys: of the method, named like their options. ConfigError names the option."""
    from fog_common import config
    from fog_learning.job.sections import job_spec
    from fogctl.jobfile import changed_job
    from foglearn.submission import serving_job

    document = config.Document(serving_job(model), "")
    document = document.overridden("--precision", "model.precision", precision)
    for key, value in keys.items():
        if value is not None:
            document = document.overridden(f"--{key.replace('_', '-')}", f"method.{key}", value)
    if "=" in (codec := keys.get("activations") or ""):
        name_of_codec, amount = config.assignment(codec, "--activations")
        document = document.overridden("--activations", "method.activations", {name_of_codec: amount})
    if objective is not None:
        document = document.overridden("--objective", "placement.objective", objective)
    return job_spec(changed_job(with_selection(with_selection(document, on), via, "--via", "placement"), name=name, sets=sets))


def with_selection(document: Document, on: Sequence[str], option: str = "--on", section: str = "nodes.select") -> Document:
    """The job file with the nodes of the options --on, or of another such option. ConfigError for a wrong one."""
    select: dict[str, Any] = {}
    for text in on:
        key, _, values = text.partition("=")
        if not values or not (key in SELECTORS or key.startswith("label.")):
            raise ConfigError(f"{option}: expected tier=…, site=…, node=… or label.KEY=…, got {text!r}")
        if key in SELECTORS:
            select.setdefault(SELECTORS[key], []).extend(values.split(","))
        elif select.setdefault("labels", {}).setdefault(key.removeprefix("label."), values) != values:
            raise ConfigError(f"{option}: {key} is given twice, and a node has one value for it; leave one out")
    if {"tier", "names"} <= select.keys():
        raise ConfigError(f"{option}: node= names the nodes, whatever their tier; leave tier= out")
    for key, chosen in select.items():
        document = document.overridden(option, f"{section}.{key}", chosen)
    return document
