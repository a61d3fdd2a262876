"""`fogctl model pull`: a version of the registry as files."""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, get_args

import typer

from fog_common.errors import ConfigError
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.verbs import ReadModel
from fog_common.wire.inputs import Scale
from fog_common.wire.serving import Export, Precision
from fogctl.completion import model_names, node_names
from fogctl.session import Session

if TYPE_CHECKING:
    from foglearn.client import Client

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
) -> None:
    """Fetch a version: the .safetensors that `fogctl predict` reads, ONNX, or a module's source."""
    from fog_common import config
    from foglearn.following import poll
    from foglearn.result import check_folder

    wanted: Precision = config.convert(precision or "float32", Precision, key="--precision")  # type: ignore[arg-type]
    check_folder(out := out.expanduser())
    with session.client() as client:
        version = client.ask(ReadModel(model)).version
        stem = f"{version.name}.v{version.number}"
        if onnx or precision or blocks or node or version.format == "onnx":
            scale = _scale(version, node)
            if wanted not in version.exports:
                version = poll(client, ReadModel(version.ref, wanted), lambda details: wanted in details.version.exports).version
            stem = ".".join(filter(None, (stem, precision, node)))
            paths = _pull_export(client, version.exports[wanted], out / stem, blocks, scale)
        else:
            paths = [_pull_source(client, version, out / f"{stem}.{version.format}")]
    session.out.result({"model": version.ref, "files": [*map(str, paths)]}, map(str, paths), wrap=False)


def _scale(version: ModelVersion, node: str) -> Scale | None:
    """None if the export has its scale inside, as that of a model over several sources always has."""
    from fog_common.config import suggest

    card = version.card
    if card is None or card.scale != "per_node" or card.sources:
        if node:
            raise ConfigError(f"--node: {version.ref} is the same for all nodes; leave the option out")
        return None
    if not card.scales:
        return None  # the export fails, and says why
    if not node:
        raise ConfigError(f"each node of {version.ref} has its own scale (data.scale: per_node); name one, as in --node {min(card.scales)}")
    if node not in card.scales:
        raise ConfigError(f"--node: {version.ref} has no scale of {node!r}: {suggest(node, sorted(card.scales), 'node')}")
    if find_spec("onnx") is None:
        raise ConfigError("--node needs the package onnx here: pip install 'foglearn[export]'")
    return card.scales[node]


def _pull_source(client: Client, version: ModelVersion, path: Path) -> Path:
    """The weights of a job get their card; a pushed file stays as it is."""
    from fog_learning.models.result_file import check_replaceable
    from foglearn.files import download
    from foglearn.result import described, write_whole

    check_replaceable(path)
    download(client, version.source, path)
    if version.job:
        write_whole(path, *described(memoryview(path.read_bytes()), version.card))
    return path


def _pull_export(client: Client, export: Export, stem: Path, blocks: bool, scale: Scale | None) -> list[Path]:
    from foglearn.files import download
    from foglearn.result import write_whole

    if blocks and not export.blocks:
        raise ConfigError("--blocks: this model is one file without blocks; leave the option out")
    files = {Path(f"{stem}.onnx"): export.whole}
    if blocks:  # a node may have chosen their names
        files = {
            Path(f"{stem}.{at:02}-{re.sub(r'[^A-Za-z0-9_-]', '_', name)}.onnx"): file for at, (name, file) in enumerate(export.blocks.items(), 1)
        }
        files |= {Path(f"{stem}.exit-{re.sub(r'[^A-Za-z0-9_-]', '_', name)}.onnx"): head.file for name, head in export.exits.items()}
    for path, file in files.items():
        download(client, file, path)
    if scale is not None:
        from fog_learning.export.scale import bake_scale

        first = next(iter(files))
        write_whole(first, bake_scale(first.read_bytes(), scale))
    return list(files)
