"""`fogctl model push`: a file becomes a version in the registry."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fog_common.errors import ConfigError
from fog_common.ids import checked_id, is_id
from fog_common.wire.api.verbs import PushModel, ReadPush
from fogctl.completion import model_names
from fogctl.session import Session


def push(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A .onnx file, or a .safetensors file of `fogctl job result` or `model pull`.")],
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="Of the model (default: that of the file).", autocompletion=model_names)] = "",
) -> None:
    """Add a file as the next version of a model, if it passes the coordinator's check."""
    from fogctl.files import upload
    from fogctl.following import poll

    file = file.expanduser()
    if file.suffix not in (".onnx", ".safetensors"):
        raise ConfigError(f"{file}: expected a .onnx or .safetensors file")
    if not file.is_file():
        raise ConfigError(f"{file}: no such file")
    name = _name(file, name)
    with session.client() as client:
        stored = upload(client, file)
        body = client.ask(PushModel(name, stored))
        if not body.model:
            session.out.note(f"the coordinator checks {file.name}")
            body = poll(client, ReadPush(name, stored), lambda pushed: bool(pushed.model))
    session.out.result(body, [f"{file.name} is {body.model}{' already' if body.repeated else ''}"])


def _name(file: Path, given: str) -> str:
    stem = file.name.partition(".")[0]
    if not given and not is_id(stem):
        raise ConfigError(f"{stem!r} cannot be the name of a model; say --name, with 1 to 32 of a-z, 0-9 and '-'")
    return checked_id(given or stem, "--name")
