"""Simulates the child process in which the coordinator checks a model file and exports it to ONNX.

The real export code runs in this process. Tests often use stand-ins, files that hold no real tensors, and those get a
placeholder export. A check may come with a model card, which describes the architecture, and with `claimed_export`, an
export that a node has made and that only needs verifying. The verdict is "sound" (valid), "broken", or "unknown" if
this machine could not do the check.
"""

from __future__ import annotations

from typing import Final

from fog_common.errors import FogError, Refused, WireError
from fog_common.files.store import FileStore, load_file
from fog_common.wire import tensors
from fog_common.wire.serving.deployment import Export, Signature, TensorSpec
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.state.effects import CheckModel
from fog_learning.core.model_card import read_card

CHECK_S: Final = 0.5
STANDIN_PREFIX: Final = b"standin"
"""The first bytes of a file that stands in for an ONNX model."""
STANDIN_SIGNATURE: Final = Signature(
    (TensorSpec("input", "FP32", (-1, 4)),), (TensorSpec("output", "FP32", (-1, 3)),), ("a", "b", "c")
)


def run_check(check: CheckModel, store: FileStore) -> CheckOutcome:
    """Check a model, and put the files of its export into the store. No memory or time limit applies."""
    try:
        content = load_file(store, check.source)
        # A file is also a stand-in if it comes with a card but has no readable tensors.
        is_standin = content.startswith(STANDIN_PREFIX) or (check.card is not None and not _has_tensors(content))
        if is_standin:
            export = check.claimed_export or Export("float32", check.source, STANDIN_SIGNATURE)
            return CheckOutcome(check, "sound", export)
        return _export_or_verify(check, store, content)
    except FogError as error:
        return CheckOutcome(check, "broken", reason=str(error))
    except (ImportError, OSError) as error:
        return CheckOutcome(check, "unknown", reason=str(error))


def _export_or_verify(check: CheckModel, store: FileStore, content: bytes) -> CheckOutcome:
    from fog_learning.serving.export.source import export_source, is_result, verify_node_export

    if check.claimed_export is not None:
        return CheckOutcome(check, "sound", verify_node_export(check.claimed_export, store, content, check.card))
    # The result of a training job carries its card inside the file.
    card = read_card("the file", content)[0] if check.card is None and is_result(content) else None
    try:
        files = export_source(content, check.card, store=store)
    except Refused as error:  # it needs torch, which a simulated coordinator lacks
        return CheckOutcome(check, "unknown" if check.number else "sound", None, card, str(error))
    for file in files.contents.values():
        store.put(file)
    return CheckOutcome(check, "sound", files.export, card)


def _has_tensors(content: bytes) -> bool:
    try:
        return bool(tensors.unpack(content))
    except WireError:
        return False
