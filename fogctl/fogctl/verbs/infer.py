"""`fogctl infer`: ask a model that nodes serve, over the broker."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Annotated, Final

import typer

from fogctl.session import Session, command
from fogctl.show.answers import answer_lines

ID_LENGTH: Final = 100


def register(app: typer.Typer) -> None:
    command(app, "infer")(infer)


def infer(
    session: Session,
    model: Annotated[str, typer.Argument(metavar="NAME[:N]", help="A model that a job serves; without number or tag, the version that answers.")],
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help="Rows as they are stored: an image or a folder of images, npy, npz, CSV with or without a header, or JSON; - is standard input. "
            "A model with several inputs takes NAME=FILE for each.",
        ),
    ],
    node: Annotated[str, typer.Option("--node", metavar="NODE", help="Ask this node only (default: any, and the next if it fails).")] = "",
    id: Annotated[str, typer.Option("--id", metavar="ID", help="Of the request; a node gives a repeated request its first answer.")] = "",
    deadline: Annotated[
        float | None, typer.Option(min=0.001, max=86_400, metavar="SECONDS", help="For each request, with all its tries (default: --timeout).")
    ] = None,
) -> None:
    """Ask a model that nodes serve about the rows of a file."""
    from fog_common.errors import ConfigError

    if len(id) > ID_LENGTH or not id.isprintable():
        raise ConfigError(f"--id: expected at most {ID_LENGTH} printable characters")
    if find_spec("numpy") is None:
        raise ConfigError("reading rows needs numpy, and for images pillow: pip install numpy pillow")
    from fogctl.served_answers import served_answers
    from foglearn.inference import InferenceClient

    with session.client() as client:
        served = InferenceClient(client, model, node=node)
        if served.signature.own_scale and not node:
            raise ConfigError(f"{model} has a scale for each node (data.scale: per_node); say with --node whose rows these are")
        found = served_answers(served, files, id, deadline or session.timeout)
    session.out.result(found, [*answer_lines(found), f"answered by {found['model']}:{found['version']} on {', '.join(found['nodes'])}"])
