"""Opens a result or an ONNX file on this machine, as a model that answers requests like a served one.

The model alone decides what runs it. ONNX Runtime runs ONNX files, the built-in models, and what a Learner exports.
torch runs the rest: custom modules, pretrained networks that were fine-tuned, and models over several sources.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from fog_common.cli.extras import require_extra
from fog_common.errors import ConfigError, OpError
from fog_common.wire.api.jobs import ModelCard
from fog_learning.core.model_card import node_inputs
from fog_learning.job.model_traits import traits_of
from fog_learning.models import needs_torch_to_export
from fog_learning.serving.local_session import open_built_in, require_onnx
from fog_learning.serving.results.result_file import SuppliedDetails, assumptions, read_learner_card, read_result
from foglearn.answers.local_model import LocalModel

if TYPE_CHECKING:
    from fog_learning.serving.export.files import ExportFiles
    from foglearn.declaration import Declaration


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
