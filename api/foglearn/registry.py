"""The client side of the coordinator's model registry, which pushes (uploads), pulls (downloads) and tags versions.

A version has a `ref` of the form NAME:N. It is a job's result, an ONNX file, pretrained weights, or a module (a Python
file that builds a model). Its exports are its conversions to ONNX, one for each precision.
"""

from __future__ import annotations

import ast
import mmap
import os
import re
import symtable
import tempfile
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.util import decode_source, find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from fog_common import config
from fog_common.config import unknown_name_message
from fog_common.crypto.code_signing import sign_code
from fog_common.errors import ConfigError, TooLarge, WireError, explain_os_error
from fog_common.files.project_archive import unpack
from fog_common.files.store import stored_file
from fog_common.ids import is_id, validate_id
from fog_common.wire import tensors
from fog_common.wire.api.models import LATEST, ModelPushed, ModelRow, ModelTagged, ModelVersion
from fog_common.wire.api.requests import (
    ListModels,
    PushModel,
    PushModule,
    PushWeights,
    ReadModel,
    ReadPush,
    RemoveModel,
    TagModel,
)
from fog_common.wire.data.inputs import Scale
from fog_common.wire.files.modules import FACTORY_PATTERN, MAX_MODULE_BYTES, ShippedModule
from fog_common.wire.files.projects import pinned_project
from fog_common.wire.serving.deployment import Export, Precision
from foglearn.client import Client
from foglearn.declaration import Declaration
from foglearn.files import check_upload, download, upload
from foglearn.job_polling import poll
from foglearn.keys import read_key
from foglearn.long_work import Log
from foglearn.result import check_folder, with_model_card, write_atomically

if TYPE_CHECKING:
    import builtins

    from fog_learning.serving.results.result_file import SuppliedDetails


def read_source(path: Path, factory: str) -> bytes:
    """Read a module's source. Raise ConfigError unless it is Python, defines `factory` and has no relative import."""
    if not re.fullmatch(FACTORY_PATTERN, factory):
        raise ConfigError(f"--factory: name the class or function in {path.name} that builds the model")
    with explain_os_error(str(path)), path.open("rb") as file:
        source = file.read(MAX_MODULE_BYTES + 1)
    if len(source) > MAX_MODULE_BYTES:
        raise ConfigError(f"{path}: a module has at most {MAX_MODULE_BYTES} B; weights belong in model.weights")
    try:
        text = decode_source(source)
        tree = ast.parse(text, path.name)
        symbols = symtable.symtable(text, path.name, "exec").get_symbols()
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        raise ConfigError(f"{path} is not Python: {error}") from None
    relative_imports = (node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and node.level)
    if line := next((node.lineno for node in relative_imports), 0):
        raise ConfigError(
            f"{path}:{line}: only this file is shipped, so it cannot import its neighbours; copy what it needs into it"
        )
    defined = [symbol.get_name() for symbol in symbols if symbol.is_assigned()]
    if factory not in defined:
        hint = f": {unknown_name_message(factory, defined, 'name')}" if defined else ""
        raise ConfigError(f"--factory: {path.name} does not define {factory}{hint}")
    return source


class Registry:
    """The model versions of a fleet, available as `Fleet.models`.

    A version is named NAME:N, NAME:TAG, or NAME for the newest that is not set aside.
    """

    def __init__(self, client: Client) -> None:
        self._client = client

    def list(self, name: str = "") -> builtins.list[ModelRow]:
        """List the versions, the newest of each model first.

        Args:
            name: Only the versions of this model.
        """
        return list(self._client.ask(ListModels(name)).versions)

    def show(self, model: str) -> ModelVersion:
        """Return a version's report, origin, metrics, tags and exports.

        Raises:
            ConfigError: There is no such version.
        """
        details = self._client.ask(ReadModel(model))
        return replace(details.version, report=details.report)

    def push(
        self,
        file: str | os.PathLike[str],
        name: str = "",
        *,
        weights: bool = False,
        image: Mapping[str, Any] | None = None,
        sound: Mapping[str, Any] | None = None,
        classes: Sequence[str] | Mapping[str, Sequence[str]] | None = None,
        boxes: str | Mapping[str, Any] | None = None,
    ) -> str:
        """Add a file as the next version of a model, and wait for the coordinator's check.

        Args:
            file: A .onnx file, or a .safetensors file: a result, or pretrained weights that jobs name as `weights:
                NAME:N`.
            name: The model's name; by default that of the file.
            weights: Take it as pretrained weights even if it looks like a result.
            image: How a photo becomes the input of an ONNX model, such as `{"scale": (0, 1), "fit": "stretch"}`. It
                then takes JPEG and PNG files.
            sound: The same for WAV files, such as `{"rate": 16000}`.
            classes: The names of an ONNX model's classes; if it has several outputs, as `{OUTPUT: names}`.
            boxes: The form of a detector that is not recognised, such as `"yolo"`, or a dict that may also have keys
                such as `min_score`. `fogctl docs detectors` lists them.

        Returns:
            NAME:N. A file that is a version of this model already keeps its number.

        Raises:
            ConfigError: The file cannot be read, is too large, or fails the check.
        """
        path = Path(file).expanduser()
        # What the user declares about an ONNX model's inputs and classes is written into the upload.
        declaration = Declaration(image, sound, classes, boxes)
        declaration.check_file(path)
        if weights or is_plain_weights(path):
            check_weights_file(path)
            return push_weights(self._client, model_name(path, name), path).model
        source = declaration.apply_to(path, model_source(path))
        pushed = push_model(self._client, model_name(path, name), source)
        for text in pushed.notes or ():
            warnings.warn(text, stacklevel=2)
        return pushed.model

    def push_module(
        self,
        file: str | os.PathLike[str],
        factory: str,
        name: str = "",
        *,
        key: str | os.PathLike[str] | None = None,
        unsigned: bool = False,
    ) -> str:
        """Sign a Python file and add it as a version, for the job key `model.module`. The file is not run here.

        Args:
            file: The source.
            factory: Its class or function that makes the model.
            name: The module's name in the registry; by default that of the file.
            key: The private key; by default the `signing_key` in the client's settings.
            unsigned: Do not sign it. It then runs only on nodes that are configured to trust its hash.

        Returns:
            NAME:N.

        Raises:
            ConfigError: The file is not Python or lacks the factory, or the key cannot be read.
        """
        path = Path(file).expanduser()
        key_file = key or ("" if unsigned else self._client.settings.signing_key)
        module, source = signed_module(
            path, model_name(path, name), factory, Path(key_file) if key_file else None, unsigned
        )
        return push_module(self._client, module, source).model

    def pull(
        self,
        model: str,
        folder: str | os.PathLike[str] = ".",
        *,
        onnx: bool = False,
        precision: str = "",
        blocks: bool = False,
        node: str = "",
    ) -> builtins.list[Path]:
        """Download a version.

        Args:
            model: The version.
            folder: Gets the files. It is made if it is missing.
            onnx: As ONNX, which takes raw samples. The next three arguments imply it.
            precision: float32 (the default), float16 or int8.
            blocks: One file for each block (a group of consecutive layers) and each early-exit head.
            node: The node whose input scaling goes into the file, for `data.scale: per_node`.

        Returns:
            The files that were written.

        Raises:
            ConfigError: There is no such version or export, or the folder cannot be written.
        """
        out = Path(folder).expanduser()
        check_folder(out)
        _, files = pull(self._client, model, out, onnx, precision, blocks, node)
        return files

    def pull_project(self, model: str, folder: str | os.PathLike[str] = ".") -> Path:
        """Download a version's project, the folder with the user's own training code (the Learner) that produced it.

        `foglearn.load(project=)` takes that folder. None of its code runs here.

        Args:
            model: The version.
            folder: Gets the subfolder NAME.vN.project.

        Returns:
            That subfolder.

        Raises:
            ConfigError: There is no such version, it has no project, or the subfolder exists.
            Refused: The project cannot be unpacked.
        """
        out = Path(folder).expanduser()
        check_folder(out)
        return pull_project(self._client, model, out)

    def tag(self, model: str, tag: str, *, remove: bool = False) -> tuple[str, ...]:
        """Give a version a tag, or move the tag to it. A tagged version is never deleted.

        Args:
            model: The version.
            tag: Such as "stable". With "latest", the model's name alone means this version, until a newer one comes.
            remove: Take the tag away instead.

        Returns:
            The version's tags.

        Raises:
            ConfigError: There is no such version, or the tag is not a valid name.
        """
        return set_tag(self._client, model, tag, remove).tags

    def remove(self, model: str) -> None:
        """Delete the version NAME:N with its exports.

        Raises:
            Refused: It is tagged, or a job needs it.
        """
        self._client.ask(RemoveModel(model))


def set_tag(client: Client, model: str, tag: str, remove: bool) -> ModelTagged:
    if tag == LATEST and ":" not in model:
        raise ConfigError(
            f"{model} means its newest version that is not set aside; give the number of the one you want"
        )
    # Resolve the version to its number first, so that a resent request refers to the same version.
    version = client.ask(ReadModel(model)).version
    return client.ask(TagModel(version.ref, tag, remove))


def model_name(file: Path, requested_name: str) -> str:
    """Return the requested name, or else one derived from the file's. Raise ConfigError if it is not a valid id."""
    stem = file.name.partition(".")[0].replace("_", "-")
    if not requested_name and not is_id(stem):
        raise ConfigError(f"{stem!r} cannot be the name of a model; pass --name with 1 to 32 of a-z, 0-9 and '-'")
    return validate_id(requested_name or stem, "--name")


def model_source(file: Path, supplied: SuppliedDetails | None = None, log: Log | None = None) -> Path | bytes:
    """Return what to upload for a model file.

    A file that describes its model is uploaded as it is. Otherwise the missing model card is added to the weights. An
    ONNX file is merged with its external data.

    `supplied` has the details that the user gave for the card. `log` receives a message about such a merge, and about
    anything that had to be assumed for the card. Without `log`, the assumptions become warnings. Raises ConfigError for
    an unknown suffix, and the errors of `check_upload`, `inline_external_data` and `read_result_card`.
    """
    if file.suffix not in (".onnx", ".safetensors"):
        raise ConfigError(f"{file}: expected a .onnx or .safetensors file")
    check_upload(file, is_served=True)  # applies the size limit of models that can be served
    if file.suffix == ".onnx":
        return _self_contained_onnx(file, log)
    from fog_learning.core.model_card import stored_card
    from fog_learning.serving.results.result_file import SuppliedDetails, assumptions, map_result_file, read_result_card

    try:
        content = map_result_file(file)
        tensors.metadata(content)
    except (OSError, WireError):  # the upload or the coordinator's check says what is wrong
        return file
    card = read_result_card(file, content, supplied or SuppliedDetails())
    warn = log or warnings.warn
    for text in assumptions(card):
        warn(text)
    if card == stored_card(str(file), content):
        return file
    return b"".join(with_model_card(content, card))


def _self_contained_onnx(file: Path, log: Log | None) -> Path | bytes:
    """Merge an ONNX file with its external data, if it has any.

    Without the package onnx, the file is returned unchanged. The coordinator then refuses it and names the remedy.
    """
    try:
        with file.open("rb") as stream, mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ) as content:
            # This is the protobuf encoding of the key "location", by which a tensor names its external file.
            if content.find(b"\n\x08location") < 0 or not find_spec("onnx"):
                return file
    except (OSError, ValueError):  # the upload or the check says what is wrong
        return file
    from fog_learning.serving.export.external import inline_external_data

    if (inlined := inline_external_data(file)) is None:
        return file
    merged_model, data_files = inlined
    if log is not None:
        ellipsis = ", …" if len(data_files) > 5 else ""
        log(f"{file.name} is joined with its external data: {', '.join(data_files[:5])}{ellipsis}")
    return merged_model


def push_model(
    client: Client, name: str, source: Path | bytes, on_check: Callable[[], None] = lambda: None
) -> ModelPushed:
    """Upload a model and wait until it has a version. `on_check` is called if the coordinator's check takes a while."""
    stored = upload(client, source)
    reply = client.ask(PushModel(name, stored))
    if reply.model:
        return reply
    on_check()
    return poll(client, ReadPush(name, stored), lambda pushed: bool(pushed.model))


def is_plain_weights(file: Path) -> bool:
    """Whether a file is bare safetensors, whose model cannot be told from a card, its shapes or a JSON file beside it.

    Raises FormatError for a result in a newer format.
    """
    if file.suffix != ".safetensors" or file.with_suffix(".json").exists():
        return False
    from fog_learning.core.model_card import stored_card, tensor_shapes
    from fog_learning.core.model_card_v1 import infer_card_from_shapes
    from fog_learning.serving.results.result_file import map_result_file

    try:
        content = map_result_file(file)
        tensors.unpack(content)
    except TooLarge:
        return True  # so that check_weights_file names the limit
    except (OSError, WireError):
        return False
    return stored_card(str(file), content) is None and infer_card_from_shapes("", tensor_shapes(content)) is None


def check_weights_file(file: Path) -> None:
    """Raise ConfigError unless this is a complete safetensors file within the limits. Only its header is read."""
    from fog_learning.serving.results.result_file import map_result_file

    check_upload(file)
    try:
        if not tensors.unpack(map_result_file(file)):
            raise ConfigError(f"{file} holds no tensor")
    except OSError as error:
        raise ConfigError(f"{file}: {error.strerror}") from None
    except WireError as error:
        raise ConfigError(f"{file} cannot be pushed as weights: {error}; expected a whole .safetensors file") from None


def push_weights(client: Client, name: str, file: Path) -> ModelPushed:
    """Upload weights as the next version of `name`, with their origin and licence if the file records them."""
    from fog_learning.models.pretrained.base_file import read_description

    request = PushWeights(name, upload(client, file))
    with suppress(ConfigError):  # the file is plain weights
        request = replace(request, provenance=read_description(file, name).provenance)
    return client.ask(request)


def signed_module(file: Path, name: str, factory: str, key: Path | None, unsigned: bool) -> tuple[ShippedModule, bytes]:
    """Return a module's description, signed unless `unsigned`, and its source.

    Raises ConfigError if the file or the key is invalid.
    """
    if key and unsigned:
        raise ConfigError("--unsigned and --key exclude each other")
    source = read_source(file, factory)
    # The description identifies the source by its digest and size. Nodes fetch the source itself separately.
    module = ShippedModule(name=name, factory=factory, file=stored_file(source))
    if not unsigned:
        module = sign_code(module, read_key(key))
    return module, source


def push_module(client: Client, module: ShippedModule, source: bytes) -> ModelPushed:
    upload(client, source)
    return client.ask(PushModule(module.name, module))


def pull(
    client: Client, model: str, out: Path, onnx: bool, precision: str, blocks: bool, node: str
) -> tuple[str, list[Path]]:
    """Download a version, and return its NAME:N and the written files. See `Registry.pull` for the arguments."""
    precision_type: Any = Precision
    export_precision: Precision = config.convert(precision or "float32", precision_type, key="--precision")
    version = client.ask(ReadModel(model)).version
    stem = f"{version.name}.v{version.number}"
    if not (onnx or precision or blocks or node):
        return version.ref, [_pull_source(client, version, out / f"{stem}.{version.format}")]
    scale = _node_scale(version, node)
    if blocks or export_precision not in version.exports:  # a stored export may get its blocks only now
        request = ReadModel(version.ref, export_precision)
        version = poll(client, request, lambda details: export_precision not in details.pending).version
    stem = ".".join(filter(None, (stem, precision, node)))
    return version.ref, _pull_export(client, version.exports[export_precision], out / stem, blocks, scale)


def pull_project(client: Client, model: str, out: Path) -> Path:
    """Download the project with which a Learner's result was trained, and return its new folder.

    None of its code runs. Raises the errors of `Registry.pull_project`.
    """
    version = client.ask(ReadModel(model)).version
    section = version.card.learner if version.card is not None else None
    # The card's `learner` section names the exact archive of the project, unless the code was installed on the nodes.
    if not section or (project := pinned_project(section)) is None:
        raise ConfigError(f"{version.ref} has no project: it is not the result of a Learner whose folder was shipped")
    folder = out / f"{version.name}.v{version.number}.project"
    if folder.exists():
        raise ConfigError(f"{folder} exists already; remove it, or choose another folder")
    with tempfile.TemporaryDirectory() as scratch:
        archive = Path(scratch, "project.zip")
        download(client, project.file, archive)
        unpack(project, archive, folder)
    return folder


def _node_scale(version: ModelVersion, node: str) -> Scale | None:
    """Return the node's input scaling, which has to be embedded in the downloaded export.

    Returns None if the export already contains its scaling, as it always does for a model that combines the features
    of several data sources (`card.sources`).
    """
    card = version.card
    if card is None or card.scale != "per_node" or card.sources:
        if node:
            raise ConfigError(f"--node: {version.ref} is the same for all nodes; leave the option out")
        return None
    if not card.scales:
        return None  # the export fails, and says why
    if not node:
        raise ConfigError(
            f"each node of {version.ref} has its own input scaling (data.scale: per_node); "
            f"name one, as in --node {min(card.scales)}"
        )
    if node not in card.scales:
        raise ConfigError(
            f"--node: {version.ref} has no input scaling for {node!r}: "
            f"{unknown_name_message(node, sorted(card.scales), 'node')}"
        )
    if find_spec("onnx") is None:
        raise ConfigError("--node needs the package onnx here: pip install 'foglearn[export]'")
    return card.scales[node]


def _pull_source(client: Client, version: ModelVersion, path: Path) -> Path:
    """Download a version's original file. A job's weights get their model card, and a pushed file is unchanged."""
    from fog_learning.serving.results.result_file import check_replaceable, map_result_file

    check_replaceable(path)
    download(client, version.source, path)
    if version.job:
        write_atomically(path, *with_model_card(map_result_file(path), version.card))
    return path


def _pull_export(client: Client, export: Export, stem: Path, blocks: bool, scale: Scale | None) -> list[Path]:
    """Download an export as one file or, with `blocks`, in parts. `scale` is embedded in the first file."""
    if blocks and export.blocks:
        files = {
            Path(f"{stem}.{position:02}-{_sanitised(name)}.onnx"): file
            for position, (name, file) in enumerate(export.blocks.items(), 1)
        }
        files |= {Path(f"{stem}.exit-{_sanitised(name)}.onnx"): head.file for name, head in export.exits.items()}
    else:
        files = {Path(f"{stem}.onnx"): export.whole}
    for path, file in files.items():
        download(client, file, path)
    if scale is not None:
        from fog_learning.serving.export.scale import embed_scale

        first_file = next(iter(files))
        write_atomically(first_file, embed_scale(first_file.read_bytes(), scale))
    return list(files)


def _sanitised(block_name: str) -> str:
    """Make a block's name safe for use in a file name, since it may come from a node."""
    return re.sub(r"[^A-Za-z0-9_-]", "_", block_name)
