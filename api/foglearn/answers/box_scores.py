"""Gets the boxes below a served detector's own least score, for `fogctl infer --min-score`.

A node answers a photo only with the boxes from that score on, but it answers a tensor with all that the graph gives.
So the photo is sent as a tensor, and its boxes are decoded here.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from fog_common.errors import WireError
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.boxes import named_boxes, with_min_score
from fog_learning.serving.inference.detections import decode_detections, photo_feed
from fog_learning.serving.inference.media import decode_files
from fog_learning.serving.inference.messages import InferAnswer, InferTensor, unpack_bytes
from fog_learning.serving.inference.photo_answers import pack_boxes
from foglearn.prediction import ServedModel


class DetectorFromScore:
    """A ServedModel that takes photos, and whose answers have at least the boxes from `min_score` on."""

    def __init__(self, model: ServedModel, min_score: float) -> None:
        self._model, self._min_score = model, min_score
        self.route, self.signature, self.signature_of = model.route, model.signature, model.signature_of
        self.request_bytes = model.request_bytes

    def infer(
        self, inputs: Sequence[InferTensor], id: str = "", deadline_s: float = 10.0, version: int = 0
    ) -> tuple[str, InferAnswer]:
        """Without a `version`, the photos may be sent twice, since only an answer shows which one a rollout picks."""
        if not (version and self._leaves_out_boxes(version)):
            node, answer = self._model.infer(inputs, id, deadline_s, version)
            version = answer.version
            if not self._leaves_out_boxes(version):
                return node, answer
        return self._infer_as_tensors(inputs[0], id, deadline_s, version)

    def _leaves_out_boxes(self, version: int) -> bool:
        detector = self.signature_of(version).detector
        return bool(detector and detector.min_score > self._min_score)

    def _infer_as_tensors(
        self, files: InferTensor, id: str, deadline_s: float, version: int
    ) -> tuple[str, InferAnswer]:
        signature = with_min_score(self.signature_of(version), self._min_score)
        assert signature.detector
        rows, framings, _ = decode_files([*unpack_bytes(files.data, files.shape[0])], signature)
        feed = photo_feed(signature, rows)
        tensors = [array_tensor(spec, feed[spec.name]) for spec in signature.inputs]
        node, answer = self._model.infer(tensors, id, deadline_s, version)
        with suppress(ValueError, IndexError, TypeError):  # the outputs may have a wrong number or length
            if all(
                (tensor.name, tensor.datatype) == (spec.name, spec.datatype) and shape_matches(tensor.shape, spec.shape)
                for tensor, spec in zip(answer.outputs, signature.outputs, strict=True)
            ):
                found = decode_detections(signature, {tensor.name: tensor_array(tensor) for tensor in answer.outputs})
                classes = signature.detector.classes
                photos = [named_boxes(row, framing, classes) for row, framing in zip(found, framings, strict=True)]
                return node, replace(answer, outputs=pack_boxes(photos))
        raise WireError(f"the answer of {node} does not have the model's outputs; ask another node with --node")
