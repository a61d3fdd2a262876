"""`fogctl model pull`: a version of the registry as files."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, get_args

import typer

from fog_common.wire.serving import Precision
from fogctl.completion import model_names, node_names
from fogctl.session import Session

ModelArgument = Annotated[str, typer.Argument(metavar="MODEL", help="NAME:N, NAME:TAG, or NAME for its newest version.", autocompletion=model_names)]


def pull(
    session: Session,
    model: ModelArgument,
    out: Annotated[Path, typer.Option(metavar="DIR", help="Folder for the files; made if it is missing.")] = Path("."),
    onnx: Annotated[bool, typer.Option("--onnx", help="As ONNX, which takes raw rows. The next three options imply it.")] = False,
    precision: Annotated[str, typer.Option(metavar="|".join(get_args(Precision)), help="Of the weights (default: float32).")] = "",
    blocks: Annotated[bool, typer.Option("--blocks", help="One file for each block and side head.")] = False,
    node: Annotated[
        str, typer.Option("--node", metavar="NODE", help="Whose scale goes into the file (data.scale: per_node).", autocompletion=node_names)
    ] = "",
    project: Annotated[bool, typer.Option("--project", help="Also the project folder with which a Learner was trained.")] = False,
) -> None:
    """Fetch a version: the .safetensors that `fogctl predict` reads, ONNX, or a module's source."""
    from foglearn import registry
    from foglearn.result import check_folder

    check_folder(out := out.expanduser())
    with session.client() as client:
        version, paths = registry.pull(client, model, out, onnx, precision, blocks, node)
        if project:
            paths.append(registry.pull_project(client, version, out))
    session.out.result({"model": version, "files": [*map(str, paths)]}, map(str, paths), wrap=False)
