"""`fogctl model push`: a file becomes a version in the registry."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fog_common.errors import ConfigError
from fog_common.wire.text import printable
from fogctl.completion import model_names
from fogctl.session import Session
from fogctl.verbs.key import KeyOption
from fogctl.verbs.supplied import ModelOption, ScaleOption, TrainedOnOption, supplied


def push(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A .onnx file, or a .safetensors file with a result or pretrained weights.")],
    name: Annotated[
        str, typer.Option("--name", metavar="NAME", help="Name of the model (default: the name of the file).", autocompletion=model_names)
    ] = "",
    module: Annotated[
        bool, typer.Option("--module", help="Treat FILE as Python code for jobs (model.module). It is signed, but not run on this machine.")
    ] = False,
    factory: Annotated[str, typer.Option(metavar="NAME", help="Class or function in the module that builds the model.")] = "",
    key: KeyOption = None,
    unsigned: Annotated[bool, typer.Option("--unsigned", help="Do not sign the module. It then runs only on nodes that trust its digest.")] = False,
    trained_on: TrainedOnOption = "",
    scale: ScaleOption = "",
    model: ModelOption = "",
    weights: Annotated[bool, typer.Option("--weights", help="Treat FILE as pretrained weights for jobs, even if it looks like a result.")] = False,
) -> None:
    """Upload a file as the next version of a model or module.

    The coordinator checks a model before it accepts it.
    """
    from foglearn import registry

    file = file.expanduser()
    if (trained_on or scale or model) and (module or file.suffix != ".safetensors"):
        raise ConfigError("--trained-on, --scale and --model describe a .safetensors file of format version 1; leave them out")
    if weights and (module or trained_on or scale or model):
        raise ConfigError("--weights takes the file as it is; leave out --module, --trained-on, --scale and --model")
    if module:
        _push_module(session, file, registry.model_name(file, name), factory, key, unsigned)
        return
    if factory or key or unsigned or file.suffix == ".py":
        raise ConfigError("code is pushed as `fogctl model push --module FILE.py --factory NAME`; other files take no --factory, --key or --unsigned")
    if weights or (not (trained_on or scale or model) and registry.is_base(file)):
        _push_weights(session, file, registry.model_name(file, name))
        return
    source = registry.model_source(file, supplied(trained_on, scale, model) if file.suffix == ".safetensors" else None, session.out.note)
    name = registry.model_name(file, name)
    with session.client() as client:
        body = registry.push_model(client, name, source, lambda: session.out.note(f"the coordinator is checking {file.name}"))
    notes = [printable(text, 500) for text in body.notes or ()]
    session.out.result(body, [f"{file.name} is {body.model}{' already' if body.repeated else ''}", *notes])


def _push_weights(session: Session, file: Path, name: str) -> None:
    from foglearn.registry import check_base, push_weights

    check_base(file)
    with session.client() as client:
        body = push_weights(client, name, file)
    again = " already" if body.repeated else ""
    session.out.result(body, [f"{file.name} is {body.model}{again}, as weights without a model; use it in a job with `weights: {body.model}`"])


def _push_module(session: Session, file: Path, name: str, factory: str, key: Path | None, unsigned: bool) -> None:
    from foglearn.keys import key_path
    from foglearn.registry import push_module, signed_module

    if not (key or unsigned):
        key = key_path(session.settings().signing_key)
    module, source = signed_module(file, name, factory, key, unsigned)
    with session.client() as client:
        body = push_module(client, module, source)
    lines = [
        f"{file.name} is {body.model}{' already' if body.repeated else ''}; use it in a job with `model: {{module: {body.model}}}`",
        f"it runs on the nodes that list this under policy.modules.{'digests' if unsigned else 'keys'}:",
        module.key or module.file.digest,
    ]
    session.out.result(body, lines)
