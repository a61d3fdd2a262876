"""Independent runs: made once, resumed only from their own results, the same in other processes."""

from __future__ import annotations

import multiprocessing
import os
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fog_common.errors import ConfigError, JobFailed
from fog_lab.papers.base import ExperimentSettings
from fog_sim.runs import store
from fog_sim.runs.call import call_identity
from fog_sim.runs.pool import RunPool
from fog_sim.runs.progress import RunsProgress
from fog_sim.runs.runner import Runner
from fog_sim.runs.store import RunStore
from support.runs import RandomRun, die, process_id, refuse, stall


@pytest.fixture
def home(tmp_path: Path) -> Path:
    for name in ("code", "data"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_text("one")
    return tmp_path


def opened(home: Path) -> RunStore:
    return RunStore(home / "runs", [home / "data"], [home / "code"])


def resumes(run_store: RunStore, rng: RandomRun = RandomRun(), seed: int = 0) -> bool:
    runner = Runner(run_store)
    assert runner.results("", [("roll", partial(rng.draw, seed))]) == [rng.draw(seed)]
    return all(run.resumed for run in runner.finished.values())


def test_only_the_same_settings_are_resumed(home: Path):
    assert [resumes(opened(home)), resumes(opened(home))] == [False, True]
    assert not resumes(opened(home), RandomRun(2.0))
    assert not resumes(opened(home), seed=1)


@pytest.mark.parametrize("changed", ["code/file", "code/new", "data/file"])
def test_results_of_other_code_or_data_are_not_resumed(home: Path, changed: str):
    resumes(opened(home))
    (home / changed).write_text("other")
    assert not resumes(opened(home))


def test_results_of_other_libraries_are_not_resumed(home: Path, monkeypatch: pytest.MonkeyPatch):
    resumes(opened(home))
    monkeypatch.setattr(store.metadata, "version", lambda name: "99")
    assert not resumes(opened(home))


def test_nothing_is_stored_once_the_code_has_changed_under_a_command(home: Path):
    run_store = opened(home)
    (home / "code/file").write_text("other")
    resumes(run_store)
    (home / "code/file").write_text("one")
    assert not resumes(opened(home))


def test_a_damaged_result_is_made_again(home: Path):
    resumes(opened(home))
    (file,) = (home / "runs").iterdir()
    content = file.read_bytes()
    for damaged in (b"", content[:-3], content[:-1] + bytes([content[-1] ^ 1])):
        file.write_bytes(damaged)
        assert not resumes(opened(home))


def test_results_of_other_commands_stay_until_they_are_old(home: Path):
    run_store = opened(home)
    resumes(run_store)
    run_store.discard([])
    (file,) = run_store.folder.iterdir()
    os.utime(file, (0, 0))
    run_store.discard([])
    assert not run_store.folder.exists()


@pytest.mark.parametrize(
    "call", [partial(lambda: 1), partial(process_id, np.zeros(9999)), partial(process_id, object())]
)
def test_a_call_without_a_stable_identity_is_refused(call: partial[int]):
    with pytest.raises(TypeError):
        call_identity(call)


def test_progress_counts_parts_of_runs_and_shared_runs():
    settings, seen = ExperimentSettings(), list[RunsProgress]()
    settings.run_per_seed({"first": partial(RandomRun().draw)}, [0])
    settings.runner.on_progress = seen.append
    settings.run_per_seed({("dice", 1): partial(RandomRun().draw)}, [0, 1], "again")
    assert [each.fraction for each in seen] == [0.5, 0.75, 1.0]
    assert seen[1] == RunsProgress("again", 1, 2, 1, (("dice, 1, seed 1", 0.5),))


def test_other_processes_give_the_same_results_and_errors():
    cases = {scale: partial(RandomRun(scale).draw) for scale in (1.0, 1e-9)}
    with closing(RunPool(2)) as pool:
        parallel = ExperimentSettings(runner=Runner(pool=pool))
        assert parallel.run_per_seed(cases, range(5)) == ExperimentSettings().run_per_seed(cases, range(5))
        assert os.getpid() not in parallel.run_per_seed({"": partial(process_id)}, range(3))[""]
        with pytest.raises(ConfigError, match="no such data"):
            parallel.run_all({"": partial(refuse)})
        with pytest.raises(JobFailed, match="lower --parallel"):
            parallel.run_all({"": partial(die)})


def test_runs_execute_in_parallel_and_an_interrupt_ends_their_processes():
    def stop(running: dict[str, float]) -> None:
        if running == {"a": 0.25, "b": 0.25}:
            raise KeyboardInterrupt

    before = set(multiprocessing.active_children())
    with pytest.raises(KeyboardInterrupt), closing(RunPool(2)) as pool:
        list(pool.results(dict.fromkeys("abc", partial(stall)), stop))
    assert set(multiprocessing.active_children()) <= before


@pytest.mark.slow
def test_training_in_other_processes_gives_the_same_report():
    from fog_lab.papers.fcddt import table2

    run = partial(table2.run, data="digits", steps=10, models=("MLP",))
    with closing(RunPool(2)) as pool:
        assert run(ExperimentSettings(seeds=2, runner=Runner(pool=pool))) == run(ExperimentSettings(seeds=2))
