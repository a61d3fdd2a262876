"""Checks and runs an ONNX model on this machine for `fogctl predict`, in the way that a serving node would.

The model is an ONNX file, or the result (the weights file) of a job with a model from sums, a detector or a Learner,
the user's own training code. Each is first turned into an export: the ONNX graph together with its signature, which
describes the inputs and outputs.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fog_common.errors import ConfigError, JobFailed, OpError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH, Release, Signature
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferRequest, InferTensor, WarnedOutputs

if TYPE_CHECKING:
    from fog_learning.core.arrays import Array
    from fog_learning.data.images.pixels import Framing
    from fog_learning.serving.export.files import ExportFiles
    from fog_learning.serving.inference.photo_answers import Box
    from foglearn.declaration import Declaration


class _Route(NamedTuple):
    """Holds the model's name, which is all that callers read from `InferenceClient.route`."""

    model: str


class LocalModel:
    """A stand-in for InferenceClient, the client of a served model, that answers from an ONNX session in this process.

    It has a single version of the model, which it numbers 1.
    """

    def __init__(self, name: str, files: ExportFiles, label: str | None = None) -> None:
        from fog_learning.data.tokens import TextTokenizer
        from fog_learning.serving.inference.input_review import TRAINING_TABLE_KEY, InputReview
        from fog_learning.serving.inference.onnx_sessions import CpuGraph, runtime_session
        from fog_learning.serving.inference.session import ModelSession

        self.route = _Route(name)
        self.signature = files.export.signature
        self.notes = files.export.notes or ()  # remarks on the file, for the user
        self.label = label
        """The column with the true answers in the model's training data, if it is known."""
        graph = CpuGraph(runtime_session(files.full_model_bytes))
        # A Release is one version of a model, as a node runs it.
        release = Release(version=1, export=files.export)
        self._session = ModelSession(graph, release, DEFAULT_MAX_BATCH)
        self._session.review = InputReview(graph.metadata(TRAINING_TABLE_KEY), release)
        if text := self.signature.text:
            self._session.tokenizer = TextTokenizer(graph.metadata("tokenizer"), text.max_tokens)

    def set_min_score(self, min_score: float | None) -> None:
        """Let a detector leave out the boxes below this score, in place of its own. Any other model ignores it."""
        from fog_learning.serving.inference.boxes import with_min_score

        if min_score is not None and self.signature.detector:
            self.signature = self._session.signature = with_min_score(self.signature, min_score)

    def find_boxes(self, rows: Array, framings: Sequence[Framing]) -> list[list[Box]]:
        """Run a detector on photos that are fitted already, such as the frames of a video. Raises JobFailed."""
        from fog_learning.serving.inference.detections import photo_feed

        try:
            return self._session.find_boxes(photo_feed(self.signature, rows), framings)
        except OpError as error:
            raise JobFailed(f"the model failed on this frame: {error}") from None

    def signature_of(self, version: int) -> Signature:
        return self.signature

    def infer(
        self, inputs: Sequence[InferTensor], id: str = "", deadline_s: float = 0.0, version: int = 0
    ) -> tuple[str, InferAnswer]:
        """Run the model, and return the name of the answering node (empty here) with the answer.

        Raises ConfigError for inputs that the model does not take, and JobFailed if it fails on them.
        """
        from fog_learning.serving.runtime.model_ops import run_requests

        if problem := request_problem(InferRequest(tuple(inputs)), self.signature):
            raise ConfigError(problem)
        # `begin_batch` takes any number that identifies the batch, and returns its run options.
        outputs = run_requests(self._session, [tuple(inputs)], self._session.begin_batch(1))[0]
        if isinstance(outputs, InferRefusal):
            if outputs.reason == "failed":
                raise JobFailed(outputs.detail)
            raise ConfigError(outputs.detail)
        if isinstance(outputs, WarnedOutputs):
            return "", InferAnswer(outputs.outputs, 1, warnings=outputs.warnings)
        return "", InferAnswer(outputs, 1)


def load_onnx_model(file: Path, declaration: Declaration | None = None) -> LocalModel:
    """Load an ONNX file as it would be pushed. Raises ConfigError if it cannot be read or served."""
    _require_onnx()
    from fog_learning.serving.export.source import export_source
    from foglearn.declaration import Declaration
    from foglearn.registry import model_source

    try:
        source = (declaration or Declaration()).apply_to(file, model_source(file))
        return LocalModel(str(file), export_source(source if isinstance(source, bytes) else source.read_bytes()))
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror}") from None


def load_numpy_model(result: Path, card: ModelCard) -> LocalModel:
    """Export the result of `ridge`, `kmeans` or `detector` without torch. Raises ConfigError if it cannot be served."""
    _require_onnx()
    from fog_learning.serving.export.result import ERROR_SUBJECT
    from fog_learning.serving.export.source import export_source

    try:
        return LocalModel(str(result), export_source(result.read_bytes(), card), card.label)
    except ConfigError as error:
        raise ConfigError(re.sub(f"^{ERROR_SUBJECT}", lambda _: str(result), str(error))) from None


def load_learner_model(result: Path, card: ModelCard, project: Path | None, allow_models: Sequence[str]) -> LocalModel:
    """Export a result to ONNX with its Learner's code, which runs in a separate process, and load the export.

    `card` is the description of the model that the result holds. `project` is the folder with the Learner's code, and
    `allow_models` lists the Python modules that may be imported. Raises ConfigError if the export fails, and Refused if
    the code is not allowed to run.
    """
    _require_onnx()
    from fog_learning.core.arrays import Arrays
    from fog_learning.core.model_card import check_base_digest
    from fog_learning.job.registry_model import card_learner
    from fog_learning.serving.export.learner import write_and_check_export, write_in_process
    from fog_learning.training.process.parent import LearnerProcess

    learner_section = card_learner(card)
    assert learner_section is not None
    if project is not None and not project.is_dir():
        raise ConfigError(
            f"--project: {project} is not a folder; give the one that holds the code of {learner_section.reference}"
        )
    with closing(
        LearnerProcess(
            learner_section, project=project and project.resolve(), allow_models=allow_models, seed=card.seed or 0
        )
    ) as process:
        try:
            # The result leaves out the frozen base weights, so the Learner must have the same ones as in training.
            _, description = process.call_function("fog_learning.training.learner:describe", {})
            check_base_digest(str(result), card, description["base"])
            files = write_and_check_export(partial(write_in_process, process, Arrays.decode(result.read_bytes())))
            return LocalModel(str(result), files)
        except OpError as error:
            raise ConfigError(f"{result}: {error}") from None


def _require_onnx() -> None:
    if not (find_spec("onnx") and find_spec("onnxruntime")):
        raise ConfigError("running this model needs onnx and onnxruntime: pip install 'foglearn[export]'")
