"""Opens a result or an ONNX file on this machine, as a model that answers requests like a served one.

The model alone decides what runs it. ONNX Runtime runs ONNX files, the built-in models, and what a Learner exports.
torch runs the rest: custom modules, pretrained networks that were fine-tuned, and models over several sources.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from fog_common.cli.extras import require_extra
from fog_common.errors import ConfigError, JobFailed, OpError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.model_card import node_inputs
from fog_learning.job.model_traits import traits_of
from fog_learning.models import needs_torch_to_export
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferRequest, InferTensor, WarnedOutputs
from fog_learning.serving.local_session import THREADS, LocalSession, open_built_in, require_onnx
from fog_learning.serving.results.result_file import SuppliedDetails, assumptions, read_learner_card, read_result
from fog_learning.serving.runtime.model_ops import run_requests

if TYPE_CHECKING:
    from fog_common.wire.data.inputs import Inputs
    from fog_learning.core.arrays import Array
    from fog_learning.data.images.pixels import Framing
    from fog_learning.serving.export.files import ExportFiles
    from fog_learning.serving.inference.photo_answers import Box
    from foglearn.declaration import Declaration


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


def open_model(
    path: Path,
    node: str = "",
    allow_models: Sequence[str] = (),
    project: Path | None = None,
    supplied: SuppliedDetails = SuppliedDetails(),
    declaration: Declaration | None = None,
) -> LocalModel:
    """Open a result with the arguments of `foglearn.load`, or an ONNX file as it would be pushed with `declaration`.

    Raises ConfigError if the model cannot run here, and Refused if its code is not allowed to.
    """
    learner_card = None if path.suffix == ".onnx" else read_learner_card(path)
    if learner_card is None and project is not None:
        raise ConfigError(f"--project: {path} is not the result of a Learner; leave the option out")
    if learner_card is not None or path.suffix == ".onnx":
        if node or supplied != SuppliedDetails():
            raise ConfigError(
                "--node, --trained-on, --scale and --model do not apply to a Learner's result or an ONNX file; "
                "leave them out"
            )
        require_onnx()
        if learner_card is None:
            return LocalModel.of_export(str(path), _check_onnx_file(path, declaration))
        return LocalModel.of_export(str(path), _export_learner(path, learner_card, project, allow_models))
    file, content, card = read_result(path, node, supplied)
    if card.sources or needs_torch_to_export(card.model):
        require_extra("torch", "torch", purpose="running this model")
        from fog_learning.serving.results.loaded import load
        from foglearn.answers.torch_model import TorchModel

        return TorchModel(str(path), load(path, node, allow_models, supplied))
    if node and traits_of(card.model.get("name")).learns_machines:
        raise ConfigError("--node does not apply to the model `baseline`; choose a machine's baseline with --machine")
    assert card.inputs
    scaled = replace(card, scale="given", inputs=node_inputs(str(file), card, card.inputs, node))
    return LocalModel(str(path), open_built_in(file, content, scaled, {}), card, assumptions(card))


def _check_onnx_file(file: Path, declaration: Declaration | None) -> ExportFiles:
    from fog_learning.serving.export.source import check_source_file
    from foglearn.declaration import Declaration
    from foglearn.registry import model_source

    try:
        source = (declaration or Declaration()).apply_to(file, model_source(file))
        return check_source_file(source if isinstance(source, bytes) else source.read_bytes())
    except OSError as error:
        raise ConfigError(f"{file} cannot be read: {error.strerror}") from None


def _export_learner(result: Path, card: ModelCard, project: Path | None, allow_models: Sequence[str]) -> ExportFiles:
    """The Learner's code runs in a separate process."""
    from fog_learning.core.arrays import Arrays
    from fog_learning.core.model_card import check_base_digest
    from fog_learning.job.registry_model import card_learner
    from fog_learning.serving.export.learner import write_and_check_export, write_in_process
    from fog_learning.training.process.parent import LearnerProcess

    if project is None and not allow_models:
        raise ConfigError(
            f"{result} is the result of a Learner, and only your code knows how a file becomes its inputs; give its "
            f"folder with --project. In Python, foglearn.load({str(result)!r}, project=FOLDER) gives the model"
        )
    section = card_learner(card)
    assert section is not None
    if project is not None and not project.is_dir():
        raise ConfigError(
            f"--project: {project} is not a folder; give the one that holds the code of {section.reference}"
        )
    with closing(
        LearnerProcess(section, project=project and project.resolve(), allow_models=allow_models, seed=card.seed or 0)
    ) as process:
        try:
            # The result leaves out the frozen base weights, so the Learner must have the same ones as in training.
            _, description = process.call_function("fog_learning.training.learner:describe", {})
            check_base_digest(str(result), card, description["base"])
            return write_and_check_export(partial(write_in_process, process, Arrays.decode(result.read_bytes())))
        except OpError as error:
            raise ConfigError(f"{result}: {error}") from None
