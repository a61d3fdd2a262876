"""The input format and class names that a user declares when pushing (uploading) an ONNX file to the model registry.

`image` and `sound` say how an image or audio file becomes the model's input tensor, so that the served model can take
such files. `boxes` says how to read a detector's outputs. The declaration is written into the ONNX file's metadata, so that it stays with the model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from fog_common.errors import ConfigError


class Declaration(NamedTuple):
    """The arguments `image`, `sound`, `classes` and `boxes` of `Registry.push`, not yet validated.

    The methods raise ConfigError for an invalid declaration.
    """

    image: Mapping[str, Any] | None = None
    sound: Mapping[str, Any] | None = None
    classes: Sequence[str] | Mapping[str, Sequence[str]] | None = None
    boxes: str | Mapping[str, Any] | None = None

    @property
    def is_empty(self) -> bool:
        return all(value is None for value in self)

    def check_file(self, file: Path) -> None:
        if not self.is_empty and file.suffix != ".onnx":
            keys = "image, sound and classes" if self.boxes is None else "boxes, image and classes"
            raise ConfigError(f"{keys} describe an ONNX file, which {file.name} is not; leave them out")

    def apply_to(self, file: Path, source: Path | bytes) -> Path | bytes:
        """Return the content to upload for `file`, which is `source` with the declaration added to its metadata.

        For a detector, that includes what the files of transformers beside it say.
        """
        from fog_learning.serving.export.transformers_config import config_beside

        config = config_beside(file) if file.suffix == ".onnx" else None
        if self.is_empty and (config is None or find_spec("onnx") is None):
            return source
        if find_spec("onnx") is None:
            raise ConfigError(
                "declaring an image, a sound, boxes or classes needs the package onnx here: pip install 'foglearn[export]'"
            )
        from onnx import ModelProto

        from fog_learning.serving.export.detector_file import add_config

        try:
            proto = ModelProto.FromString(source if isinstance(source, bytes) else source.read_bytes())
        except Exception:  # the error's type depends on the build of protobuf
            proto = ModelProto()
        if not proto.graph.output:
            raise ConfigError(f"{file} is not an ONNX model, or it is not complete")
        self._write_into(proto)
        has_config = config is not None and add_config(proto, config)
        return bytes(proto.SerializeToString(deterministic=True)) if has_config or not self.is_empty else source

    def _write_into(self, proto: Any) -> None:
        from fog_learning.serving.export.declarations import (
            BOXES_KEY,
            model_metadata,
            write_classes,
            write_media_declaration,
        )
        from fog_learning.serving.export.detector_file import declare_detector, looks_like_detector

        if self.boxes is not None or BOXES_KEY in model_metadata(proto):
            if self.sound is not None:
                raise ConfigError("sound: a detector takes photos; leave it out")
            declare_detector(proto, self.boxes, self.image, self.classes)
            return
        # What is not enough for any other model may be for a detector, such as a part of the keys of `image`.
        may_be_detector = self.sound is None and looks_like_detector(proto)
        try:
            write_media_declaration(proto, self.image, self.sound)
        except ConfigError:
            if not may_be_detector:
                raise
            declare_detector(proto, {}, self.image, self.classes)
            return
        try:
            if self.classes is not None:
                write_classes(proto, _checked_classes(self.classes, proto))
        except ConfigError:
            if not may_be_detector:
                raise
            declare_detector(proto, None, None, self.classes)


def _checked_classes(classes: Any, proto: Any) -> list[str] | dict[str, list[str]]:
    """Validate the class names against the model's outputs, and return them in the form that is stored.

    The check happens here because the coordinator would not refuse invalid names, but only ignore them.
    """
    from fog_learning.serving.export.class_output import find_class_output
    from fog_learning.serving.export.declarations import tensor_spec
    from fog_learning.serving.inference.declared import to_json_value

    outputs = [tensor_spec(info) for info in proto.graph.output]
    plain_classes = to_json_value(classes)
    try:
        # A plain list of names is taken to describe the first output, and a dict names its output.
        scores, names = find_class_output(plain_classes, outputs, first_has_scores=not isinstance(plain_classes, dict))
    except ValueError as error:
        raise ConfigError(f"classes: {error}") from None
    if not isinstance(names, list) or not names or "" in names or len(set(map(str, names))) < len(names):
        raise ConfigError("classes: expected a list of different names")
    # With several outputs, the coordinator works out which one has the scores, and adds a note if it is unsure.
    if len(outputs) > 1 and not isinstance(plain_classes, dict):
        return list(map(str, names))
    if len(scores.shape) > 1 and scores.shape[-1] not in (-1, len(names)):
        raise ConfigError(
            f"classes: there are {len(names)} names, but output {scores.name!r} has shape {list(scores.shape)}"
            + ("; if it is a detector, name its form, as in --boxes yolo" if len(scores.shape) == 3 else "")
        )
    return {scores.name: list(map(str, names))}
