"""`fogctl model` manages the coordinator's registry, which keeps numbered versions (NAME:N) of models.

The options --trained-on, --scale and --model supply what results of format version 1 did not store.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_args

import typer

from fog_common.config import parse_assignment
from fog_common.errors import ConfigError
from fog_common.system.text_encoding import decode_text
from fog_common.wire.api.models import LATEST, ModelPushed
from fog_common.wire.api.requests import ListModels, ReadModel, RemoveModel
from fog_common.wire.serving.deployment import Precision
from fog_common.wire.text import format_list, printable
from fogctl.batch import DryRunOption
from fogctl.commands.exporting import COMMAND_NAME, export
from fogctl.commands.key import KeyOption, key_
from fogctl.commands.v1_result_options import ModelOption, ScaleOption, TrainedOnOption, parse_v1_options
from fogctl.completion import model_names, node_names
from fogctl.removals import remove_versions
from fogctl.selection import is_one_name
from fogctl.session import Session, argument, command, option, switch
from fogctl.show.output import write_wrapped
from fogctl.show.versions import VERSION_COLUMNS, version_cells, version_lines

if TYPE_CHECKING:
    from foglearn.declaration import Declaration

app = typer.Typer(
    no_args_is_help=True,
    help="Manage the versions of trained models in the registry. For architectures, see `fogctl architectures`.",
)
ModelArgument = Annotated[
    str,
    typer.Argument(
        metavar="MODEL", help="NAME:N, NAME:TAG, or NAME for the latest version.", autocompletion=model_names
    ),
]


def pull(
    session: Session,
    model: ModelArgument,
    out: Path = option(Path("."), "Folder for the files. It is created if needed.", "DIR"),
    onnx: bool = switch(
        "Download the ONNX export, which takes raw samples. --precision, --blocks and --node imply this."
    ),
    precision: str = option("", "Precision of the weights (default: float32).", "|".join(get_args(Precision))),
    blocks: bool = switch("Write one file for each block and side head."),
    node: str = option(
        "", "Build this node's input scaling into the file (data.scale: per_node).", "NODE", autocompletion=node_names
    ),
    project: bool = switch("Also download the project folder with which a Learner was trained.", flag="--with-project"),
) -> None:
    """Download a version: the .safetensors file for `fogctl predict`, its ONNX export, or a module's source."""
    from foglearn import registry
    from foglearn.result import check_folder

    out = out.expanduser()
    check_folder(out)
    with session.client() as client:
        version, paths = registry.pull(client, model, out, onnx, precision, blocks, node)
        if project:
            paths.append(registry.pull_project(client, version, out))
    session.out.result({"model": version, "files": [*map(str, paths)]}, map(str, paths), wrap=False)


def push(
    session: Session,
    file: Path = argument("FILE", "A .onnx file, or a .safetensors file with a result or pretrained weights."),
    name: str = option("", "Name of the model (default: the name of the file).", "NAME", autocompletion=model_names),
    module: bool = switch(
        "Treat FILE as Python code for jobs (model.module). It is signed, but not run on this machine."
    ),
    factory: str = option("", "Class or function in the module that builds the model.", "NAME"),
    key: KeyOption = None,
    unsigned: bool = switch("Do not sign the module. It then runs only on nodes that trust its digest."),
    trained_on: TrainedOnOption = "",
    scale: ScaleOption = "",
    model: ModelOption = "",
    weights: bool = switch("Treat FILE as pretrained weights for jobs, even if it looks like a result."),
    image: list[str] | None = option(
        None, "Let an ONNX model take JPEG and PNG files, as in --image scale=0,1 --image fit=stretch.", "KEY=VALUE"
    ),
    sound: list[str] | None = option(None, "Let an ONNX model take WAV files, as in --sound rate=16000.", "KEY=VALUE"),
    classes: str = option(
        "",
        "The classes of an ONNX model, and if it has several outputs, the one with their scores. "
        "A .txt or .names file may hold them, one a line.",
        "[OUTPUT=]A,B,…",
    ),
    boxes: list[str] | None = option(
        None,
        "Say how to read an ONNX detector, as in --boxes yolo --boxes min_score=0.4. "
        "The usual forms are recognised without it.",
        "FORM|KEY=VALUE",
    ),
) -> None:
    """Upload a file as the next version of a model or module.

    The coordinator checks a model before it accepts it.
    """
    from foglearn import registry

    file = file.expanduser()
    declaration = parse_declaration(image, sound, classes, boxes)
    declaration.check_file(file)
    has_v1_options = bool(trained_on or scale or model)
    if has_v1_options and (module or file.suffix != ".safetensors"):
        raise ConfigError(
            "--trained-on, --scale and --model describe a .safetensors file of format version 1; leave them out"
        )
    if weights and (module or has_v1_options):
        raise ConfigError("--weights takes the file as it is; leave out --module, --trained-on, --scale and --model")
    if module:
        _push_module(session, file, registry.model_name(file, name), factory, key, unsigned)
        return
    if factory or key or unsigned or file.suffix == ".py":
        raise ConfigError(
            "code is pushed as `fogctl model push --module FILE.py --factory NAME`; "
            "other files take no --factory, --key or --unsigned"
        )
    if weights or (not has_v1_options and registry.is_plain_weights(file)):
        _push_weights(session, file, registry.model_name(file, name))
        return
    v1_metadata = parse_v1_options(trained_on, scale, model) if file.suffix == ".safetensors" else None
    upload = registry.model_source(file, v1_metadata, session.out.note)
    name = registry.model_name(file, name)
    upload = declaration.apply_to(file, upload)  # records the declaration in the ONNX metadata
    with session.client() as client:
        reply = registry.push_model(
            client, name, upload, lambda: session.out.note(f"the coordinator is checking {file.name}")
        )
    notes = [printable(text, 500) for text in reply.notes or ()]
    session.out.result(reply, [_pushed_text(file, reply), *notes])


def parse_declaration(
    image: list[str] | None, sound: list[str] | None, classes: str, boxes: list[str] | None
) -> Declaration:
    """Parse the options that describe an ONNX file."""
    from foglearn.declaration import Declaration

    boxes_settings = [setting if "=" in setting else f"form={setting}" for setting in boxes or ()]
    boxes_keys = _parse_key_values("--boxes", boxes_settings)
    for key, _, name in (setting.partition("=") for setting in boxes_settings):
        if boxes_keys and key.endswith(("_input", "_output")):  # exporters often name tensors by numbers
            boxes_keys[key] = name
    return Declaration(
        _parse_key_values("--image", image), _parse_key_values("--sound", sound), _parse_classes(classes), boxes_keys
    )


def _parse_key_values(option: str, settings: list[str] | None) -> dict[str, Any] | None:
    """Parse a repeated KEY=VALUE option. Lists need no brackets, which a shell might expand as a pattern."""
    if not settings:
        return None
    values = {}
    for setting in settings:
        key, _, value = setting.partition("=")
        if "=" in value:
            raise ConfigError(f"{option}: give one KEY=VALUE at a time, as in {option} {key}=… {option} …")
        if not value:
            raise ConfigError(
                f"{option}: expected KEY=VALUE, got {printable(setting, 60)!r}; "
                f"`fogctl docs {'detectors' if option == '--boxes' else 'photos-and-sound'}` lists the keys"
            )
        assignment = f"{key}=[{value.strip('[]()')}]" if "," in value else setting
        _, values[key] = parse_assignment(assignment, option)
    return values


def _parse_classes(text: str) -> list[str] | dict[str, list[str]] | None:
    """Parse 'A,B' into a list of class names, and 'OUTPUT=A,B' into that list under the name of the model's output."""
    if not text:
        return None
    if "," not in text and text.lower().endswith((".txt", ".names")):
        return _read_class_names(Path(text).expanduser())
    output, class_list = text.split("=", 1) if "=" in text.partition(",")[0] else ("", text)
    names = [name.strip() for name in class_list.split(",")]
    return {output: names} if output else names


def _read_class_names(file: Path) -> list[str]:
    """Read one name from each line. An empty line between two names stands for a number that is not used."""
    try:
        text = decode_text(file.read_bytes())
    except OSError as error:
        raise ConfigError(f"--classes: {file} cannot be read: {error.strerror}") from None
    return [line.strip() for line in text.rstrip().splitlines()]


def _push_weights(session: Session, file: Path, name: str) -> None:
    from foglearn.registry import check_weights_file, push_weights

    check_weights_file(file)
    with session.client() as client:
        reply = push_weights(client, name, file)
    usage = f"use it in a job with `weights: {reply.model}`"
    session.out.result(reply, [f"{_pushed_text(file, reply)}, as weights without a model; {usage}"])


def _pushed_text(file: Path, reply: ModelPushed) -> str:
    return f"{file.name} is {reply.model}{' already' if reply.repeated else ''}"


def _push_module(session: Session, file: Path, name: str, factory: str, key: Path | None, unsigned: bool) -> None:
    from foglearn.keys import key_path
    from foglearn.registry import push_module, signed_module

    if not (key or unsigned):
        key = key_path(session.settings().signing_key)
    module, source_code = signed_module(file, name, factory, key, unsigned)
    with session.client() as client:
        reply = push_module(client, module, source_code)
    lines = [
        f"{_pushed_text(file, reply)}; use it in a job with `model: {{module: {reply.model}}}`",
        f"it runs on the nodes that list this under policy.modules.{'digests' if unsigned else 'keys'}:",
        module.key or module.file.digest,
    ]
    session.out.result(reply, lines)


@command(app, "list")
def list_(
    session: Session,
    name: str = argument("[NAME]", "List only the versions of this model.", default="", autocompletion=model_names),
) -> None:
    """List all versions, newest first for each model."""
    reply = session.ask(ListModels(name))
    empty_text = "no versions: a finished job adds one, or `fogctl model push FILE`"
    session.out.table(
        reply, VERSION_COLUMNS, [*map(version_cells, reply.versions)], empty_text, ("digest", "size", "exports", "from")
    )
    set_aside = [f"{row.model} ({row.set_aside})" for row in reply.versions if row.set_aside]
    if set_aside and not session.out.json:
        write_wrapped(f"set aside, so used only by number or tag: {format_list(set_aside)}")


@command(app, "show")
def show(session: Session, model: ModelArgument) -> None:
    """Show a version's origin, its exports, and where it is deployed."""
    reply = session.ask(ReadModel(model))
    session.out.result(reply, version_lines(reply))


command(app, "pull")(pull)
command(app, "push")(push)
command(app, "key", connects=False)(key_)  # creates or shows the key that signs modules
command(app, COMMAND_NAME)(export)


@command(app, "tag")
def tag_(
    session: Session,
    model: ModelArgument,
    tag: str = argument("TAG", "A tag such as stable, for NAME:TAG. With latest, NAME alone means this version."),
    remove: bool = switch("Remove the tag."),
) -> None:
    """Tag a version, or move an existing tag to it. A tagged version is never deleted."""
    from foglearn.registry import set_tag

    with session.client() as client:
        reply = set_tag(client, model, tag, remove)
    tags = f"is tagged {', '.join(reply.tags)}" if reply.tags else "has no tag"
    tags = "is what its name alone means" if tag == LATEST else tags
    moved_remark = f"; {tag} was on {reply.moved_from}" if reply.moved_from else ""
    session.out.result(reply, [f"{reply.model} {tags}{moved_remark}"])


@command(app, "rm")
def remove_(
    session: Session,
    models: list[str] | None = argument(
        "[NAME:N]...",
        "Versions by their number, or quoted patterns such as 'digits:*'. "
        "With --keep-newest or --older-than, NAME means all versions of that model, and no name means all models.",
        default=None,
        autocompletion=model_names,
    ),
    keep: int | None = option(
        None, "Select all but the newest N versions of each model.", "N", flag="--keep-newest", min=1
    ),
    older_than: str | None = option(None, "Select the versions made this long ago, such as 12h or 30d.", "TIME"),
    dry_run: DryRunOption = False,
    yes: bool = switch("Do not ask. Without a terminal, a selector needs this option."),
) -> None:
    """Delete versions and their exports, unless they are tagged or still in use."""
    models = models or []
    if not is_one_name(models) or keep is not None or older_than is not None or dry_run:
        remove_versions(session, models, keep, older_than, dry_run, yes)
        return
    (model,) = models
    if not yes and session.out.can_ask:
        typer.confirm(f"Delete {model} from the registry?", abort=True, err=True)
    reply = session.ask(RemoveModel(model))
    session.out.result(reply, [f"{reply.model} is removed"])
