"""Merges an ONNX file and its external weight files into one, before a user uploads it to the model registry.

A served model must be a single file, because nodes do not let it read from their disks. All errors are ConfigError.
"""

from __future__ import annotations

from pathlib import Path

from onnx import ModelProto, TensorProto

from fog_common.errors import ConfigError
from fog_common.wire.api.files import MAX_ONNX_BYTES
from fog_common.wire.text import printable
from fog_learning.serving.export.graph import model_bytes, walk_messages


def inline_external_data(file: Path) -> tuple[bytes, list[str]] | None:
    """Return the model with its external data inlined, and the names of the files that held it.

    Returns None if the file has no external data or is not a model.
    """
    try:
        model = ModelProto.FromString(file.read_bytes())
    except Exception:  # the upload or the coordinator's check says what is wrong
        return None
    tensors = [
        protobuf_message
        for protobuf_message in walk_messages(model)
        if isinstance(protobuf_message, TensorProto) and protobuf_message.data_location == TensorProto.EXTERNAL
    ]
    if not tensors:
        return None
    try:
        locations = [_locate_tensor_data(file, tensor) for tensor in tensors]
        size = file.stat().st_size + sum(length for *_, length in locations)
        if size >= MAX_ONNX_BYTES:
            raise ConfigError(
                f"{file} has {size >> 20} MiB with its external data; a model can have {MAX_ONNX_BYTES >> 20} MiB"
            )
        for tensor, (path, offset, length) in zip(tensors, locations, strict=True):
            with path.open("rb") as stream:
                stream.seek(offset)
                tensor.raw_data = stream.read(length)
            tensor.ClearField("external_data")
            tensor.ClearField("data_location")
    except OSError as error:
        raise ConfigError(f"the external data of {file} cannot be read: {error.filename}: {error.strerror}") from None
    data_files = {str(path.relative_to(file.parent.resolve())) for path, *_ in locations}
    return model_bytes(model), sorted(data_files)


def _locate_tensor_data(file: Path, tensor: TensorProto) -> tuple[Path, int, int]:
    """Return the file, offset and length of a tensor's data.

    The path comes from the model file, which may be untrusted, and what is read gets uploaded. So only files that are
    inside the model's folder and not hidden may be read.
    """
    entries = {entry.key: str(entry.value) for entry in tensor.external_data}
    folder = file.parent.resolve()
    location = entries.get("location", "")
    prefix = f"{file} keeps its weights in {printable(location, 200)!r}"
    remedy = "or export the model as one file (torch.onnx.export: external_data=False)"
    # The model may come from Windows, and a NUL character would make `resolve` raise ValueError.
    path = (folder / location.replace("\\", "/").replace("\0", "")).resolve()
    if not path.is_relative_to(folder) or any(part.startswith(".") for part in path.relative_to(folder).parts):
        raise ConfigError(
            f"{prefix}, which is hidden or leads out of the model's folder; "
            f"copy the model and its data into one folder, {remedy}"
        )
    if not path.is_file():
        raise ConfigError(f"{prefix}, and there is no such file; put it beside the model under that name, {remedy}")
    size = path.stat().st_size
    if not all(entries.get(key, "0").isdecimal() for key in ("offset", "length")):
        raise ConfigError(f"{prefix}, at an offset or with a length that is not a number; export the model again")
    offset = int(entries.get("offset", 0))
    length = int(entries.get("length", max(size - offset, 0)))
    if offset + length > size:
        raise ConfigError(
            f"{prefix}, which has {size} bytes where {offset + length} are needed; copy it again, {remedy}"
        )
    return path, offset, length
