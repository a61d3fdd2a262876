"""`fogctl model push`: a file becomes a version in the registry."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fog_common.errors import ConfigError, WireError
from fog_common.ids import checked_id, is_id
from fog_common.signing import signed
from fog_common.wire.api.verbs import PushModel, PushModule, ReadPush
from fog_common.wire.modules import ShippedModule
from fogctl.completion import model_names
from fogctl.session import Session
from fogctl.verbs.key import KeyOption
from fogctl.verbs.supplied import ModelOption, ScaleOption, TrainedOnOption, supplied

if TYPE_CHECKING:
    from fog_learning.models.result_file import Supplied


def push(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A .onnx file, or a .safetensors file of `fogctl job result` or `model pull`.")],
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="Of the model (default: that of the file).", autocompletion=model_names)] = "",
    module: Annotated[bool, typer.Option("--module", help="FILE is Python code for jobs (model.module). It is signed, and not run here.")] = False,
    factory: Annotated[str, typer.Option(metavar="NAME", help="The module's class or function that makes the model.")] = "",
    key: KeyOption = None,
    unsigned: Annotated[bool, typer.Option("--unsigned", help="Do not sign the module: it runs only where its digest is trusted.")] = False,
    trained_on: TrainedOnOption = "",
    scale: ScaleOption = "",
    model: ModelOption = "",
) -> None:
    """Add a file as the next version of a model, if it passes the coordinator's check, or of a module."""
    from foglearn.files import upload
    from foglearn.following import poll

    file = file.expanduser()
    if (trained_on or scale or model) and (module or file.suffix != ".safetensors"):
        raise ConfigError("--trained-on, --scale and --model describe a .safetensors file of format version 1; leave them out")
    if module:
        _push_module(session, file, _name(file, name), factory, key, unsigned)
        return
    if factory or key or unsigned or file.suffix == ".py":
        raise ConfigError("code is pushed as `fogctl model push --module FILE.py --factory NAME`; other files take no --factory, --key or --unsigned")
    if file.suffix not in (".onnx", ".safetensors"):
        raise ConfigError(f"{file}: expected a .onnx or .safetensors file")
    if not file.is_file():
        raise ConfigError(f"{file}: no such file")
    name = _name(file, name)
    source = _described(session, file, supplied(trained_on, scale, model)) if file.suffix == ".safetensors" else file
    with session.client() as client:
        stored = upload(client, source)
        body = client.ask(PushModel(name, stored))
        if not body.model:
            session.out.note(f"the coordinator checks {file.name}")
            body = poll(client, ReadPush(name, stored), lambda pushed: bool(pushed.model))
    session.out.result(body, [f"{file.name} is {body.model}{' already' if body.repeated else ''}"])


def _described(session: Session, file: Path, given: Supplied) -> Path | bytes:
    """The file itself if it describes its model; otherwise its weights with the card that they lack. Errors as of `file_card`."""
    from fog_common.wire import tensors
    from fog_learning.models.card import stored_card
    from fog_learning.models.result_file import assumptions, file_card, mapped
    from foglearn.result import described

    try:
        content = mapped(file)
        tensors.metadata(content)
    except (OSError, WireError):  # the upload or the coordinator's check says what is wrong
        return file
    card = file_card(file, content, given)
    for text in assumptions(card):
        session.out.note(text)
    return file if card == stored_card(str(file), content) else b"".join(described(content, card))


def _push_module(session: Session, file: Path, name: str, factory: str, key: Path | None, unsigned: bool) -> None:
    from fog_common.files.store import stored_file
    from foglearn.files import upload
    from foglearn.keys import read_key
    from foglearn.module_source import read_source

    if key and unsigned:
        raise ConfigError("--unsigned and --key exclude each other")
    source = read_source(file, factory)
    module = ShippedModule(name=name, factory=factory, file=stored_file(source))
    if not unsigned:
        module = signed(module, read_key(key))
    with session.client() as client:
        upload(client, source)
        body = client.ask(PushModule(name, module))
    lines = [
        f"{file.name} is {body.model}{' already' if body.repeated else ''}; a job says `model: {{module: {body.model}}}`",
        f"it runs on the nodes whose policy.modules.{'digests' if unsigned else 'keys'} has",
        module.key or module.file.digest,
    ]
    session.out.result(body, lines)


def _name(file: Path, given: str) -> str:
    stem = file.name.partition(".")[0].replace("_", "-")
    if not given and not is_id(stem):
        raise ConfigError(f"{stem!r} cannot be the name of a model; say --name, with 1 to 32 of a-z, 0-9 and '-'")
    return checked_id(given or stem, "--name")
