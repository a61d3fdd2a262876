"""Learners and Strategies in the Python 3.10 that $FOGLEARN_PYTHON names (`make test-python310`), while the worker runs
on a newer one.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys

import numpy as np
import pytest

from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.training.captured import CAPTURED_DATASET_NAME, write_captured
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local
from support.learner_jobs import PROJECT, learner_spec
from support.paths import ROOT
from support.source import product_modules

pytestmark = pytest.mark.skipif(
    not os.environ.get("FOGLEARN_PYTHON"), reason="make test-python310 installs Python 3.10"
)

IMPORT_EACH = """
import importlib, json, sys
missing = {}
for name in sys.argv[1:]:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        missing[name] = error.name.partition(".")[0]
print(json.dumps([sys.version_info[:2], missing]))
"""
CODE = """\
from importlib.util import find_spec
import foglearn
from linear import Linear

class Captures(Linear):
    def num_examples(self):
        assert find_spec("torch_loop") is None, "the folder of launch.py is on the path"
        x, y = self.context.captured()
        return int(x.sum()) + len(y)

def adam():
    return foglearn.FedAdam()

def median():
    return foglearn.Median()
"""


@pytest.fixture
def project(tmp_path):
    (tmp_path / "linear.py").write_text((PROJECT / "linear.py").read_text())
    (tmp_path / "mine.py").write_text(CODE)
    return tmp_path


def test_every_module_imports_unless_it_needs_a_library_that_is_not_installed():
    modules = [
        name
        for name in product_modules()
        if name.startswith(("fog_common", "fog_learning")) and not name.endswith("__main__")
    ]
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(str(ROOT / folder) for folder in ("common", "learning", "api"))}
    done = subprocess.run(
        [os.environ["FOGLEARN_PYTHON"], "-c", IMPORT_EACH, "foglearn", *modules],
        env=env,
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    version, missing = json.loads(done.stdout)
    assert version == [3, 10]
    assert {module: needed for module, needed in missing.items() if needed in sys.stdlib_module_names} == {}
    assert len(missing) < len(modules) / 2


@pytest.mark.parametrize("strategy", ["mine:adam", "mine:median"])
def test_a_job_with_a_learner_and_a_strategy_gives_the_weights_of_the_newer_python(project, monkeypatch, strategy):
    job = job_from(learner_spec(strategy={"import": strategy, "project": str(project)}, aggregation="each"))
    old = run_local(job, 3).weights
    monkeypatch.delenv("FOGLEARN_PYTHON")
    new = run_local(job, 3).weights
    assert np.abs(new["w"]).max() > 0
    np.testing.assert_allclose(old["w"], new["w"], atol=1e-5)


def test_a_learner_reads_captured_rows_and_reports_its_own_versions(project):
    with (file := project / "captured.npz").open("wb") as stream:
        write_captured(stream, [np.full((3, 2), 10, np.uint8)], ["<f4"], [0, 1, 0])
    backend = LearnerBackend(
        job_from(learner_spec("mine:Captures")),
        {"trainer-0": 0},
        1,
        {CAPTURED_DATASET_NAME: str(file)},
        project=project,
        roles={"trainer"},
    )
    assert backend.preflight() == []
    assert backend.examples.rows == {0: 63}
    assert backend.examples.libraries["python"].startswith("3.10.") and backend.examples.libraries["numpy"].startswith(
        "1."
    )
    backend.close()
