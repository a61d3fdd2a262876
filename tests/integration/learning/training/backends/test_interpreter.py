"""$FOGLEARN_PYTHON names an interpreter that cannot run a Learner."""

from __future__ import annotations

import sys

import pytest

from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.validation.job_reader import job_from
from support.learner_jobs import PROJECT, learner_spec

AS_3_8 = (
    "-c 'import runpy, sys; sys.argv.pop(0); sys.version_info = (3, 8, 10); "
    'runpy.run_path(sys.argv[0], run_name="__main__")\''
)


@pytest.mark.parametrize(
    ("options", "words"), [(AS_3_8, "is Python 3.8; use 3.10 or newer"), ("-IS", "has no numpy; install it there")]
)
def test_an_unfit_interpreter_is_named_with_its_remedy(tmp_path, options, words):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec "{sys.executable}" {options} "$@"\n')
    python.chmod(0o755)
    backend = LearnerBackend(
        job_from(learner_spec()), {"trainer-0": 0}, 1, project=PROJECT, env={"FOGLEARN_PYTHON": str(python)}
    )
    (problem,) = backend.preflight()
    assert problem.public == f"the Learner's interpreter {python} ($FOGLEARN_PYTHON) {words}"
