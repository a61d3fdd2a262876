"""Tries the ONNX export of a Learner with its initial weights.

The user is thus warned early if the trained model could not be served. `fog_learning.training.process.export_dry_run`
runs this as `python -m fog_learning.serving.export.dry_run FOLDER`, and only the warnings are kept.
"""

from __future__ import annotations

import json
import os
import pickle
import sys
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from fog_common.disclosure import Problem, problem_of, public, wrap_problem
from fog_common.errors import FogError
from fog_common.system.die_with_parent import die_with_parent
from fog_learning.serving.export.converted import MISSING_PACKAGE_PREFIX
from fog_learning.serving.export.writing import NO_MODULE_MESSAGE
from fog_learning.training.process.export_dry_run import NOT_TRIED_PREFIX, SETUP_FILE, WARNINGS_FILE
from fog_learning.training.process.parent import LearnerProcess

BATCH_SIZES: Final = (1, 3)
"""The batch sizes to compare. The large batch of a real export would take too much time and memory."""


def dry_run(process: LearnerProcess, private: bool) -> list[Problem]:
    """Try the export and return its warnings.

    With `private`, the model gets synthetic values instead of the Learner's example input, which may be real data.
    """
    if missing := [name for name in ("onnx", "onnxruntime") if find_spec(name) is None]:
        return [
            public(
                f"{NOT_TRIED_PREFIX}this node lacks {', '.join(missing)}; "
                "pip install 'foglearn[export-torch]', or [export-sklearn]"
            )
        ]
    from fog_learning.serving.export.learner import write_and_check_export, write_in_process

    try:
        # No weights are passed ({}), because `initial` selects the Learner's own.
        files = write_and_check_export(
            partial(write_in_process, process, {}, initial=True, synthetic=private), sizes=BATCH_SIZES
        )
    except FogError as error:
        problem = problem_of(error)
        if NO_MODULE_MESSAGE in problem.public:  # the Learner offers no model for export, which is allowed
            return []
        if problem.public.startswith(MISSING_PACKAGE_PREFIX):
            return [wrap_problem(NOT_TRIED_PREFIX, problem)]
        return [wrap_problem("the result cannot be served as the code is now: ", problem)]
    # The notes are not marked public, because a shape or a name may come from the data.
    return [wrap_problem("export: ", note) for note in files.export.notes or ()]


def main(folder: Path) -> None:
    die_with_parent(os.getppid())
    learner_settings, options, private = pickle.loads((folder / SETUP_FILE).read_bytes())
    with closing(LearnerProcess(learner_settings, **options)) as process:
        warnings = dry_run(process, private)
    (folder / WARNINGS_FILE).write_text(
        json.dumps([[warning, warning.public, warning.unsealed] for warning in warnings])
    )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
