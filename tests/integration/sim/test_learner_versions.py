"""The result of a Learner names the Python and the libraries with which its nodes have trained."""

from __future__ import annotations

import platform

import msgspec
import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.worker import hosting
from fog_common.compat.version import version
from fog_common.wire.api.requests import FetchResult
from fog_common.wire.data.inputs import MAX_LIBRARIES, ExampleSummary, valid_libraries
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.local import fleet_for, run_on, submit_result
from fog_sim.world import Simulation
from support.learner_jobs import PROJECT, learner_spec

CODE = """\
import helper
from linear import Linear
class Mine(Linear):
    def train(self, weights, round):
        import plainname, othername
        return super().train(weights, round)
"""


def test_the_versions_are_those_that_the_learners_process_has_imported(tmp_path, monkeypatch):
    files = {
        "project/linear.py": (PROJECT / "linear.py").read_text(),
        "project/mine.py": CODE,
        "project/helper.py": "",
        "site/plainname/__init__.py": "",
        "site/plainname-2.5.0a0+872d972e41.nv24.8.dist-info/RECORD": "",
        "site/othername.py": "",
        "site/Other_Package-1.2.dist-info/RECORD": "othername.py,sha256=x,0\n",
        "site/unused.py": "",
        "site/unused-3.0.dist-info/RECORD": "unused.py,,\n",
        "site/helper-9.0.dist-info/RECORD": "helper.py,,\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    job = job_from(learner_spec("mine:Mine", {"project": str(tmp_path / "project")}))
    world = fleet_for(job, 2, torch_backend)
    submit_result(world, job, run_on(world, job, lambda closed, rounds: None))
    versions = world.coordinator.ask(FetchResult(job.name, "")).model.versions
    expected = {
        "python": platform.python_version(),
        "numpy": np.__version__,
        "plainname": "2.5.0a0+872d972e41.nv24.8",
        "other-package": "1.2",
    }
    assert {name: versions.get(name) for name in expected} == expected
    assert versions["foglearn"] == version() and not versions.keys() & {"torch", "onnxruntime", "unused", "helper"}


def test_the_result_lists_the_library_versions_of_all_trainers_but_not_the_servers(monkeypatch):
    reported = {
        "cloud-1": {"python": "3.13.0", "pandas": "3.0"},
        "node-1": {**{f"filler{number}": "1" for number in range(MAX_LIBRARIES - 1)}, "python": "3.10.12"},
        "node-2": {"python": "3.11.2", "torch": "2.8.0", "scipy": "1.15", "sympy": "1.14"},
        "node-3": {"python": "3.11.2", "torch": "2.8.0", "scipy": "1.15", "sympy": "1.14"},
        "node-4": UNSET,  # of an earlier release
    }
    disclosed = hosting.disclosable_examples
    monkeypatch.setattr(
        hosting,
        "disclosable_examples",
        lambda summary, setup, job: disclosed(summary and replace(summary, libraries=reported[setup.node]), setup, job),
    )
    world = Simulation(4, PRESETS["lan"], torch_backend)
    name = world.submit(learner_spec())
    assert world.run(name, 3600.0)["state"] == "finished"
    versions = world.coordinator.ask(FetchResult(name, "")).model.versions
    assert (versions["python"], versions["torch"], versions["sympy"]) == ("3.11.2, 3.10.12", "2.8.0", "1.14")
    assert "pandas" not in versions
    assert len(versions) == 1 + MAX_LIBRARIES


@pytest.mark.parametrize(
    "libraries",
    [{"torch": "2\x1b[2J"}, {"a b": "1"}, {"torch": "1" * 200}, {f"l{n}": "1" for n in range(MAX_LIBRARIES + 1)}],
)
def test_a_library_report_is_bounded_and_a_worker_sends_only_valid_entries(libraries):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"shape": (), "libraries": libraries}, ExampleSummary)
    sent = valid_libraries({"python": "3.10.12", **libraries})
    assert msgspec.convert({"shape": (), "libraries": sent}, ExampleSummary).libraries["python"] == "3.10.12"
