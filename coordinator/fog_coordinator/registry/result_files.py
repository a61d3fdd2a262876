"""Picks out the parts of a job's result that go into the coordinator's file store. Does no I/O.

A node sends the result when the job ends. Its `refs` map names to blobs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct

from fog_common.errors import WireError
from fog_common.runtime.effects import Result
from fog_common.runtime.machine import Blob
from fog_common.wire.api.models import files_of
from fog_common.wire.control.personalised_models import MissingModelReason
from fog_common.wire.serving.deployment import Export, StoredFile
from fog_learning.core.method import EXPORTS, Method

MAX_DESCRIPTION_BYTES: Final = 4_000_000
"""The maximum size of the JSON that describes a model card or a list of exports."""


class ResultFiles(Struct, frozen=True):
    """The files of one result: a trained model, ONNX exports, or the nodes' personalised models."""

    model: StoredFile | None = None
    exports: tuple[Export, ...] = ()
    """The exports as the node describes them. They have not been checked yet."""
    personalised: dict[int, Blob | MissingModelReason] = {}
    """For each slot (a node's numbered part of the data), the personalised model or the reason why there is none."""

    @property
    def digests(self) -> list[str]:
        personalised_digests = {model.digest for model in self.personalised.values() if isinstance(model, Blob)}
        export_digests = {file.digest for export in self.exports for file in files_of(export)}
        model_digests = {self.model.digest} if self.model else set()
        return sorted(export_digests | model_digests | personalised_digests)


def result_files(method: Method, result: Result, weights: str, contents: Mapping[str, memoryview]) -> ResultFiles:
    """Return the files to store from a job's result.

    Args:
        weights: The digest of the result's model, or an empty string.
        contents: The bytes that came with the result, by digest.

    Raises:
        WireError: The result is malformed, and must be refused.
    """
    # Blobs that were never hashed have a temporary name, which starts with "~".
    if any(blob.digest.startswith("~") for blob in result.refs.values()):
        raise WireError("one of its files has no digest")
    if result.reason:  # why the job has failed
        return ResultFiles()
    if method.gives_exports:
        return ResultFiles(exports=_decode_exports(result, contents))
    if method.gives_model and weights in contents:
        return ResultFiles(model=StoredFile(weights, len(contents[weights])))
    return ResultFiles()


def _decode_exports(result: Result, contents: Mapping[str, memoryview]) -> tuple[Export, ...]:
    if not result.refs:  # the job was stopped before it had made any export
        return ()
    export_list = contents.get(result.refs[EXPORTS].digest) if EXPORTS in result.refs else None
    if export_list is None or len(export_list) > MAX_DESCRIPTION_BYTES:
        raise WireError(f"its list of exports is missing, or longer than {MAX_DESCRIPTION_BYTES} B")
    try:
        exports = msgspec.json.decode(export_list, type=tuple[Export, ...])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"its list of exports cannot be read: {str(error)[:200]}") from None
    if len({export.precision for export in exports}) < len(exports):
        raise WireError("it has two exports of one precision")
    for file in (file for export in exports for file in files_of(export)):
        # Without this check, a node could name the file of another model.
        if file.digest not in contents or len(contents[file.digest]) != file.size_bytes:
            raise WireError(f"file {file.digest[:12]} of an export did not come with it")
    return exports
