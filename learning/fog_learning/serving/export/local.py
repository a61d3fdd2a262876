"""Exports a trained model to ONNX in the caller's own process, without a coordinator or nodes."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from fog_common.errors import ConfigError, FogError
from fog_common.wire.serving.deployment import Precision
from fog_learning.core.arrays import Arrays
from fog_learning.core.model_card import check_base_digest, read_card
from fog_learning.job.learner import LearnerSection
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.learner import no_module_problem, write_and_check_export
from fog_learning.serving.export.writing import write
from fog_learning.serving.results.learner import open_learner
from fog_learning.training.learner import describe
from fog_learning.training.process.project_modules import is_user_file


def export_result(path: Path, section: LearnerSection, precision: Precision) -> ExportFiles:
    """Export the result at `path`, with the Learner that `section` (the `learner:` of a job file) names.

    Raises:
        ConfigError: The Learner has no model to export, its frozen pretrained weights (its `base`) are not those of the
            training, its code fails, or the ONNX file gives other outputs or cannot be served.
        Refused: The project does not contain the Learner.
    """
    content = path.read_bytes()
    card, _ = read_card(str(path), content)
    weights = dict(Arrays.decode(bytearray(content)))
    with _wrap_user_errors(section.project), open_learner(path, card, section, section.project) as learner:
        _, description = describe(learner, weights)
        if not description["has_module"]:
            raise ConfigError(no_module_problem(flower=bool(section.flower)))
        check_base_digest(str(path), card, description["base"])
        # `write` converts the Learner's model with these weights to an ONNX file.
        return write_and_check_export(partial(write, learner, weights), precision)


@contextmanager
def _wrap_user_errors(project: str) -> Iterator[None]:
    """Turn an exception of the user's code into a ConfigError with its line."""
    try:
        yield
    except FogError:
        raise
    except Exception as error:
        user_frames = [
            frame for frame in traceback.extract_tb(error.__traceback__) if is_user_file(frame.filename, project)
        ]
        location = ""
        if user_frames:
            innermost = user_frames[-1]
            location = f" ({Path(innermost.filename).name}:{innermost.lineno}: {innermost.line})"
        raise ConfigError(f"the Learner raised {type(error).__name__}: {error}{location}") from error
