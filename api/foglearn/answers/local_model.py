"""A model on this machine that answers requests like a served one. `opening.py` makes it of a file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final

from fog_common.errors import ConfigError, JobFailed, OpError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferRequest, InferTensor, WarnedOutputs
from fog_learning.serving.local_session import THREADS, LocalSession
from fog_learning.serving.runtime.model_ops import run_requests

if TYPE_CHECKING:
    from fog_common.wire.data.inputs import Inputs
    from fog_learning.core.arrays import Array
    from fog_learning.data.images.pixels import Framing
    from fog_learning.serving.export.files import ExportFiles
    from fog_learning.serving.inference.photo_answers import Box


class LocalModel:
    """A `ServedModel` that answers from a session in this process. Its only version has the number 1."""

    request_bytes: Final = 8 << 20
    sources: Mapping[str, Inputs] = {}
    """What each source was trained on, if the model takes a file for each."""

    def __init__(
        self, name: str, session: LocalSession, card: ModelCard | None = None, notes: Sequence[str] = ()
    ) -> None:
        self.name, self.route = name, SimpleNamespace(model=name)
        self.card = card
        """Tells more about the training data than the signature does, such as its words and its label's column."""
        self.notes = notes
        self._session = session

    @staticmethod
    def of_export(name: str, files: ExportFiles) -> LocalModel:
        from fog_learning.serving.inference.onnx_sessions import CpuGraph, runtime_session

        graph = CpuGraph(runtime_session(files.full_model_bytes, THREADS))
        return LocalModel(name, LocalSession(graph, files.export.signature), notes=files.export.notes or ())

    @property
    def signature(self) -> Signature:
        return self._session.signature

    def signature_of(self, version: int) -> Signature:
        return self.signature

    def for_files(self, file_args: Sequence[str]) -> LocalModel:
        """Return the model with the inputs that these arguments fill."""
        return self

    def set_min_score(self, min_score: float | None) -> None:
        """Let a detector leave out the boxes below this score, in place of its own. Any other model ignores it."""
        from fog_learning.serving.inference.boxes import with_min_score

        if min_score is not None and self.signature.detector:
            self._session.signature = with_min_score(self.signature, min_score)

    def find_boxes(self, rows: Array, framings: Sequence[Framing]) -> list[list[Box]]:
        """Run a detector on photos that are fitted already, such as the frames of a video. Raises JobFailed."""
        from fog_learning.serving.inference.detections import photo_feed

        try:
            return self._session.find_boxes(photo_feed(self.signature, rows), framings)
        except OpError as error:
            raise JobFailed(f"the model failed on this frame: {error}") from None

    def infer(
        self, inputs: Sequence[InferTensor], id: str = "", deadline_s: float = 0.0, version: int = 0
    ) -> tuple[str, InferAnswer]:
        """Run the model, and return the name of the answering node (empty here) with the answer.

        Raises ConfigError for inputs that the model does not take, and JobFailed if it fails on them.
        """
        if problem := request_problem(InferRequest(tuple(inputs)), self.signature):
            raise ConfigError(problem)
        (outputs,) = run_requests(self._session, [tuple(inputs)], self._session.graph.options())
        if isinstance(outputs, InferRefusal):
            raise (JobFailed if outputs.reason == "failed" else ConfigError)(outputs.detail)
        if isinstance(outputs, WarnedOutputs):
            return "", InferAnswer(outputs.outputs, 1, warnings=outputs.warnings)
        return "", InferAnswer(outputs, 1)
