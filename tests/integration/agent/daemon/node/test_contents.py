"""How an agent inspects its data sets: their contents, the first error, and a reader that crashes."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_agent.daemon.node.dataset_contents import inspect_datasets
from fog_agent.shared.policy import Policy
from fog_common.wire.data.contents import DatasetContents
from support.agent_core import new_core


def test_each_data_set_is_opened_even_if_another_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "pets.csv").write_text("a,label\n" + "1,cat\n2,dog\n" * 10)
    (tmp_path / "random.py").write_text("raise SystemExit('not this one')\n")
    monkeypatch.chdir(tmp_path)
    broken, pets = inspect_datasets({"pets": "pets.csv", "broken": "pets"})
    assert pets.text == "pets: 16 training and 4 test samples, shape [1], columns a, 2 classes (cat: 10, dog: 10)"
    assert "not found in pets" in broken.problem


def test_a_crashed_reader_is_reported_with_its_exit_code_and_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "numpy.py").write_text("raise MemoryError('no room')\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    (found,) = inspect_datasets({"pets": str(tmp_path)})
    assert found.problem == f"{tmp_path} cannot be opened: exit code 1: MemoryError: no room"


def test_class_counts_that_the_policy_withholds_are_not_announced():
    core = new_core(policy=Policy(withhold=("class_counts",)))
    core.on_dataset_contents((DatasetContents("pets", 16, 4, (1,), 2, {"cat": 10, "dog": 10}),), 2.0)
    assert core.profile.contents[0].text == "pets: 16 training and 4 test samples, shape [1], 2 classes"


def test_a_table_that_exceeds_the_agents_memory_limit_is_reported(tmp_path):
    (file := tmp_path / "t.csv").write_text("a,label\n" + "1,0\n" * 100_000)
    (found,) = inspect_datasets({"t": str(file)}, memory_mb=1)
    assert "of memory" in found.problem and "memory_mb" in found.problem
