"""The files of one export, each checked before it counts."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

import msgspec
import psutil
from msgspec import Struct
from msgspec.structs import replace

from fog_common.compat.deprecation import keep_old_names
from fog_common.errors import ConfigError
from fog_common.files.folder import FileFolder
from fog_common.files.store import lack_of_room, stored_file
from fog_common.wire.serving.deployment import ExitHead, Export, Precision, Signature
from fog_learning.serving.export.blocks import block_models
from fog_learning.serving.export.cut_points import Chain
from fog_learning.serving.export.graph import BlockModel
from fog_learning.serving.export.heads import head_model
from fog_learning.serving.export.memory import session_memory
from fog_learning.serving.export.screening import check_strings, screen
from fog_learning.serving.export.trial_run import TrialSession, drawn_inputs, tried_signature
from fog_learning.serving.export.varying_outputs import selecting_everything
from fog_learning.serving.inference.checks import has_varying_cost

BATCH_ROWS: Final = 32
MEASURED_STEP_BYTES: Final = 64 << 20
"""Measured memory counts in such steps, so that the estimate for a usual model is the same each time."""


class ExportFiles(Struct, frozen=True):
    """An export with its bytes."""

    export: Export
    contents: dict[str, bytes]
    """Digest -> bytes of the whole model, of each block and of each side head."""

    @property
    def whole(self) -> bytes:
        return self.contents[self.export.whole.digest]

    def write(self, folder: Path) -> None:
        """Write each file as folder/DIGEST; a file of such a name is complete. OSError, also if they would use the disk's reserve."""
        store = FileFolder(folder)
        if why := lack_of_room(store, sum(map(len, self.contents.values()))):
            raise OSError(errno.ENOSPC, why)
        for content in self.contents.values():
            store.put(content)


def checked_file(content: bytes) -> ExportFiles:
    """Any ONNX file as an export without blocks. ConfigError if it may not be served."""
    constant_bytes, row_bytes = screen(content)
    before = psutil.Process().memory_info().rss
    session = TrialSession(content)
    if any(spec.datatype == "BYTES" for spec in session.inputs):
        check_strings(content)
    signature = tried_signature(session)
    _try_costliest(content, signature)
    grown = psutil.Process().memory_info().rss - before
    memory = session_memory(len(content), constant_bytes, row_bytes, signature, session.metadata["tokenizer"] if signature.text else "")
    memory = replace(memory, load_bytes=max(memory.load_bytes, grown - grown % MEASURED_STEP_BYTES))
    export = Export("float32", stored_file(content), signature, memory.for_batch(BATCH_ROWS if signature.batches else 1), memory=memory)
    try:
        msgspec.json.decode(msgspec.json.encode(export), type=Export)
    except msgspec.ValidationError as error:
        raise ConfigError(f"the model exceeds the limits for serving: {error}") from None
    return ExportFiles(export, {export.whole.digest: content})


def _try_costliest(content: bytes, signature: Signature) -> None:
    """Run a model that selects by masks as if they selected everything, within the limits of the trial."""
    if (costliest := selecting_everything(content)) is not None:
        if not has_varying_cost(signature):  # only then does a node limit the memory of a run
            raise ConfigError(
                "the values of a request decide how much the model computes after a mask, although its outputs have fixed sizes; "
                "use torch.where or a product in place of the selection"
            )
        try:
            session = TrialSession(costliest)
            session.run(drawn_inputs(session, 1, 0, signature.trial_length))
        except ConfigError as error:
            raise ConfigError(f"the model selects by a mask, and must also run if that selects everything: {error}") from None


def model_files(model: BlockModel, precision: Precision = "float32") -> ExportFiles:
    """The files of a model, its blocks and its side heads. ConfigError as of `checked_file`."""
    whole = checked_file(model.proto.SerializeToString(deterministic=True))
    blocks, contents = {}, dict(whole.contents)
    chain = Chain(whole.export.signature)
    for name, block in block_models(model):
        content = block.SerializeToString(deterministic=True) if len(model.borders) > 1 else whole.whole
        blocks[name] = stored_file(content)
        contents[blocks[name].digest] = content
        chain.add(name, TrialSession(content))
    borders = chain.borders(model.block_flops)
    exits = {}
    for name in (name for name in model.heads if name in borders):
        content = head_model(model, name).SerializeToString(deterministic=True)
        exits[name] = ExitHead(stored_file(content), float(model.heads[name].flops))
        contents[exits[name].file.digest] = content
    return ExportFiles(replace(whole.export, precision=precision, flops=float(model.flops), blocks=blocks, borders=borders, exits=exits), contents)


keep_old_names(__name__)
