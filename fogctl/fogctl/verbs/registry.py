"""`fogctl model`: the versions of trained models that the coordinator keeps."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from fog_common.wire.api.verbs import ListModels, ReadModel, RemoveModel
from fogctl.completion import model_names
from fogctl.session import Session, command
from fogctl.show.versions import COLUMNS, version_cells, version_lines
from fogctl.verbs.exporting import VERB, export
from fogctl.verbs.key import key_
from fogctl.verbs.pull import ModelArgument, pull
from fogctl.verbs.push import push

app = typer.Typer(no_args_is_help=True, help="Manage the versions of trained models in the registry. For architectures, see `fogctl models`.")


@command(app, "list")
def list_(
    session: Session,
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="List only the versions of this model.", autocompletion=model_names)] = "",
) -> None:
    """List all versions, newest first for each model."""
    with session.client() as client:
        body = client.ask(ListModels(name))
    empty = "no versions: a finished job adds one, or `fogctl model push FILE`"
    session.out.table(body, COLUMNS, [*map(version_cells, body.versions)], empty, ("digest", "size", "exports", "from"))


@command(app, "show")
def show(session: Session, model: ModelArgument) -> None:
    """Show a version's origin, its exports, and where it is deployed."""
    with session.client() as client:
        body = client.ask(ReadModel(model))
    session.out.result(body, version_lines(body))


command(app, "pull")(pull)
command(app, "push")(push)
command(app, "key", connects=False)(key_)
command(app, VERB)(export)


@command(app, "tag")
def tag_(
    session: Session,
    model: ModelArgument,
    tag: Annotated[str, typer.Argument(metavar="TAG", help="A tag such as stable. NAME:TAG then refers to this version.")],
    remove: Annotated[bool, typer.Option("--remove", help="Remove the tag.")] = False,
) -> None:
    """Tag a version, or move an existing tag to it. A tagged version is never deleted."""
    from foglearn.registry import set_tag

    with session.client() as client:
        body = set_tag(client, model, tag, remove)
    tags = f"is tagged {', '.join(body.tags)}" if body.tags else "has no tag"
    session.out.result(body, [f"{body.model} {tags}" + (f"; {tag} was on {body.moved_from}" if body.moved_from else "")])


@command(app, "rm")
def remove_(
    session: Session,
    model: Annotated[str, typer.Argument(metavar="NAME:N", help="The version to delete, given by its number.", autocompletion=model_names)],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete a version and its exports, unless it is tagged or still in use."""
    if not yes and not session.out.json and sys.stdin.isatty():
        typer.confirm(f"Delete {model} from the registry?", abort=True, err=True)
    with session.client() as client:
        body = client.ask(RemoveModel(model))
    session.out.result(body, [f"{body.model} is removed"])
