"""`fogctl model pull`: a version of the registry as files."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, get_args

import typer

from fog_common.wire.serving.deployment import Precision
from fogctl.completion import model_names, node_names
from fogctl.session import Session

ModelArgument = Annotated[str, typer.Argument(metavar="MODEL", help="NAME:N, NAME:TAG, or NAME for the latest version.", autocompletion=model_names)]


def pull(
    session: Session,
    model: ModelArgument,
    out: Annotated[Path, typer.Option(metavar="DIR", help="Folder for the files. It is created if needed.")] = Path("."),
    onnx: Annotated[
        bool, typer.Option("--onnx", help="Download the ONNX export, which takes raw samples. --precision, --blocks and --node imply this.")
    ] = False,
    precision: Annotated[str, typer.Option(metavar="|".join(get_args(Precision)), help="Precision of the weights (default: float32).")] = "",
    blocks: Annotated[bool, typer.Option("--blocks", help="Write one file for each block and side head.")] = False,
    node: Annotated[
        str,
        typer.Option(
            "--node", metavar="NODE", help="Build this node's input scaling into the file (data.scale: per_node).", autocompletion=node_names
        ),
    ] = "",
    project: Annotated[bool, typer.Option("--project", help="Also download the project folder with which a Learner was trained.")] = False,
) -> None:
    """Download a version: the .safetensors file for `fogctl predict`, its ONNX export, or a module's source."""
    from foglearn import registry
    from foglearn.result import check_folder

    check_folder(out := out.expanduser())
    with session.client() as client:
        version, paths = registry.pull(client, model, out, onnx, precision, blocks, node)
        if project:
            paths.append(registry.pull_project(client, version, out))
    session.out.result({"model": version, "files": [*map(str, paths)]}, map(str, paths), wrap=False)
