"""The export of a Learner's result on the caller's machine, and in its process."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from fog_common.errors import ConfigError, FogError
from fog_common.wire.serving.deployment import Precision
from fog_learning.core.arrays import Arrays
from fog_learning.core.model_card import check_base, read_card
from fog_learning.job.learner import LearnerSection
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.learner import exported_files, no_module
from fog_learning.serving.export.writing import write
from fog_learning.serving.results.learner import built_learner
from fog_learning.training.learner import describe
from fog_learning.training.process.project_modules import is_own_file


def export_result(path: Path, section: LearnerSection, precision: Precision) -> ExportFiles:
    """Export a result with the Learner that this section names in its project.

    Raises:
        ConfigError: As of `learner_files`.
        Refused: The project does not hold the Learner.
    """
    content = path.read_bytes()
    card, weights = read_card(str(path), content)[0], dict(Arrays.decode(bytearray(content)))
    with _naming_errors(section.project), built_learner(path, card, section, section.project) as learner:
        facts = describe(learner, weights)[1]
        if not facts["has_module"]:
            raise ConfigError(no_module(flower=bool(section.flower)))
        check_base(str(path), card, facts["base"])
        return exported_files(partial(write, learner, weights), precision)


@contextmanager
def _naming_errors(project: str) -> Iterator[None]:
    """Turn an exception of the user's code into a ConfigError with its line."""
    try:
        yield
    except FogError:
        raise
    except Exception as error:
        own = [frame for frame in traceback.extract_tb(error.__traceback__) if is_own_file(frame.filename, project)]
        place = f" ({Path(own[-1].filename).name}:{own[-1].lineno}: {own[-1].line})" if own else ""
        raise ConfigError(f"the Learner raised {type(error).__name__}: {error}{place}") from error
