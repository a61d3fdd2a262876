"""Builds and validates the ONNX files with which one version of a model is served.

A file is first screened (checked without running it), and then run on random inputs in a `ProbeSession`.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import UNSET, Struct
from msgspec.structs import replace
from onnx import ModelProto

from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import disk_space_error, stored_file
from fog_common.wire.serving.deployment import CutPoint, ExitHead, Export, Precision, Signature, TensorSpec
from fog_learning.serving.export import OUT_OF_MEMORY_MARKERS
from fog_learning.serving.export.blocks import cut_into_blocks
from fog_learning.serving.export.declarations import BOXES_KEY
from fog_learning.serving.export.detector_signature import describe_detector
from fog_learning.serving.export.graph import BlockModel, model_bytes, parse_model, serialize
from fog_learning.serving.export.heads import head_model
from fog_learning.serving.export.memory import estimate_session_memory
from fog_learning.serving.export.probe import ProbeSession, infer_signature, random_inputs
from fog_learning.serving.export.screening import check_strings, screen_model
from fog_learning.serving.export.suppression import has_suppression, with_every_box, with_no_box
from fog_learning.serving.export.varying_outputs import with_all_true_masks
from fog_learning.serving.inference.checks import has_varying_cost

BATCH_ROWS: Final = 32
"""The batch size for which memory is estimated, and in which exports are evaluated."""


class ExportFiles(Struct, frozen=True):
    """An export with the contents of its files."""

    export: Export
    contents: dict[str, bytes]
    """The bytes of the full model, of each block and of each side head, by digest."""

    @property
    def full_model_bytes(self) -> bytes:
        return self.contents[self.export.whole.digest]

    def write(self, folder: Path) -> None:
        """Write each file as folder/DIGEST. A file with such a name is always complete.

        Raises OSError if writing fails, or if the files would use the disk's reserved space.
        """
        store = FolderFileStore(folder)
        if reason := disk_space_error(store, sum(map(len, self.contents.values()))):
            raise OSError(errno.ENOSPC, reason)
        for content in self.contents.values():
            store.put(content)


def check_onnx_file(content: bytes) -> ExportFiles:
    """Validate any ONNX file, and return it as an export without blocks. Raises ConfigError if it may not be served."""
    constant_tensor_bytes, peak_bytes_per_row = screen_model(content)
    session = ProbeSession(content)
    if any(spec.datatype == "BYTES" for spec in session.inputs):
        check_strings(content)
    signature = infer_signature(session)
    notes: tuple[str, ...] = ()
    if BOXES_KEY in session.metadata:
        signature, notes = describe_detector(session, signature, has_suppression(parse_model(content)))
    del session  # the worst cases need sessions of their own
    if signature.detector and signature.detector.suppresses:
        _check_suppression(content, signature)
    else:
        _check_worst_case(content, signature)
    memory = estimate_session_memory(content, constant_tensor_bytes, peak_bytes_per_row, signature)
    export = Export(
        "float32",
        stored_file(content),
        signature,
        memory.for_batch(BATCH_ROWS if signature.batches else 1),
        notes=notes or UNSET,
        memory=memory,
    )
    # msgspec checks the limits on an Export's fields only when it decodes one.
    try:
        msgspec.json.decode(msgspec.json.encode(export), type=Export)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the model exceeds the limits for serving: {error}") from None
    return ExportFiles(export, {export.whole.digest: content})


def _check_worst_case(content: bytes, signature: Signature) -> None:
    """Check that a model with boolean masks (`x[mask]`) also runs within this process's limits if all are true.

    It runs on one random row, with a length that the model accepts (`trial_length`) for the other dynamic axes.
    """
    if (worst_case := with_all_true_masks(content)) is not None:
        # A node limits the memory of a run only if the signature shows that its size varies from request to request.
        if not has_varying_cost(signature):
            raise ConfigError(
                "the values of a request decide how much the model computes after a mask, "
                "although its outputs have fixed sizes; use torch.where or a product in place of the selection"
            )
        try:
            _run_once(worst_case, signature)
        except ConfigError as error:
            raise ConfigError(
                f"the model selects by a mask, and must also run if that selects everything: {error}"
            ) from None


def _check_suppression(content: bytes, signature: Signature) -> None:
    """Check that a detector with its own NMS runs if it finds nothing, and within the limits if it finds everything."""
    try:
        if emptied := with_no_box(content):
            _run_once(emptied, signature)
    except ConfigError as error:
        raise ConfigError(f"a detector must also run if it finds nothing: {error}") from None
    try:
        _run_once(with_every_box(content), signature)
    except ConfigError as error:
        # Masks that exclude each other are all true in that run, so an operator may fail as it would for no photo.
        if any(marker in str(error) for marker in OUT_OF_MEMORY_MARKERS):
            raise


def _run_once(content: bytes, signature: Signature) -> None:
    session = ProbeSession(content)
    session.run(random_inputs(session, 1, 0, signature.trial_length))


def with_blocks(files: ExportFiles, names: Mapping[str, str]) -> ExportFiles:
    """Cut a checked file. `names` has the output tensor of each block that has a name."""
    export, blocks = cut_into_blocks(files.export, files.full_model_bytes, names)
    return ExportFiles(export, files.contents | blocks)


def build_export_files(model: BlockModel, precision: Precision = "float32", cuts: bool = True) -> ExportFiles:
    """Return the files of a model, its blocks and its side heads. Raises ConfigError as `check_onnx_file` does.

    Without `cuts` there is only the whole file, and `borders` tells the coordinator's check the names of the blocks.
    """
    content = serialize(model.proto)
    if not model.heads:  # this frees the weights, unless the caller keeps them
        model = replace(model, proto=ModelProto())
    files = check_onnx_file(content)
    files = replace(files, export=replace(files.export, precision=precision, flops=float(model.flops)))
    names = {block: info.name for block, info in model.cut_points.items()}
    if not cuts:
        borders = {block: CutPoint(TensorSpec(tensor[:128], "FP32", ())) for block, tensor in names.items()}
        return replace(files, export=replace(files.export, borders=borders))
    files = with_blocks(files, names)
    heads = {
        name: model_bytes(head_model(model, name))
        for name, cut_point in files.export.borders.items()
        if name in model.heads and len(cut_point.crossing or ()) == 1
    }
    exits = {name: ExitHead(stored_file(content), float(model.heads[name].flops)) for name, content in heads.items()}
    contents = {exits[name].file.digest: content for name, content in heads.items()}
    return ExportFiles(replace(files.export, exits=exits), files.contents | contents)
