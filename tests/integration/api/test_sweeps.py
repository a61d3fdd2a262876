"""Sweeps with real training: in this process, in several, and on a user's executor."""

import multiprocessing
import shutil
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import pytest

import foglearn
from foglearn import sweeps
from support import cli
from support.releases import ROOT

JOB = {"name": "digits", "method": {"name": "fedavg"}, "model": {"name": "mlp", "hidden": [8]}, "train": {"rounds": 2}}


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def sweep(**options):
    return foglearn.sweep(JOB, {"train.lr": [0.01, 0.1]}, 2, nodes=2, **options)


def digests(**options):
    return [run.digest for run in sweep(**options)]


@pytest.fixture(scope="module")
def expected():
    return [
        foglearn.simulate(JOB, 2, changes={"train.lr": lr, "seed": seed}).result().digest
        for lr in (0.01, 0.1)
        for seed in (0, 1)
    ]


class Remote(Executor):
    """Calls `before` with the number of each submission."""

    def __init__(self, before):
        self.before, self.count = before, 0

    def submit(self, call, *arguments):
        future, self.count = Future(), self.count + 1
        try:
            self.before(self.count)
            future.set_result(call(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future


def test_one_process_and_threads_give_the_weights_of_single_runs(expected):
    with ThreadPoolExecutor(2) as threads:
        assert digests() == digests(executor=threads, fresh=True) == expected and len(set(expected)) == 4


def test_a_killed_pool_process_repeats_one_run_and_changes_no_weights(expected, monkeypatch):
    submit, calls = sweeps.RunPool._submit, []

    def killing(pool, call, slot):
        future = submit(pool, call, slot)
        calls.append(call)
        if len(calls) == 2:
            next(iter(pool._children)).kill()
        return future

    monkeypatch.setattr(sweeps.RunPool, "_submit", killing)
    assert digests(parallel=2) == expected and len(calls) == 5


def test_an_executor_that_loses_a_worker_repeats_one_run(expected):
    assert digests(executor=(remote := Remote(lambda number: 1 / (number - 2)))) == expected and remote.count == 5


@pytest.mark.slow
def test_the_runs_of_an_executor_that_broke_are_kept(expected):
    with (
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
        pytest.raises(foglearn.JobFailed, match="finished ones are kept"),
    ):
        sweep(
            executor=pool,
            progress=lambda finished, _: finished and [child.kill() for child in pool._processes.values()],
        )
    runs = sweep()
    assert [run.digest for run in runs] == expected and runs[0].resumed and not runs[-1].resumed


def test_a_worker_with_other_source_is_refused(monkeypatch):
    with pytest.raises(foglearn.Refused, match="other source code"):
        sweep(executor=Remote(lambda _: monkeypatch.setattr(sweeps, "_foglearn_digest", lambda: "other")))


def test_an_interrupted_sweep_resumes_unless_an_input_file_changed(tmp_path):
    links = Path(shutil.copy(min(ROOT.glob("examples/links/*.yaml")), tmp_path))
    with pytest.raises(ZeroDivisionError):
        sweep(links=links, progress=lambda finished, _: 1 / (finished - 3))
    assert [run.resumed for run in sweep(links=links)] == [True, True, True, False]
    links.write_text(links.read_text() + "\n")
    assert not any(run.resumed for run in sweep(links=links))


def test_a_failed_run_is_listed_and_retried_by_the_next_sweep():
    for resumed in (False, True):
        good, bad = foglearn.sweep(JOB, {"train.lr": [0.1, 1e30]}, nodes=2, changes={"train.rounds": 6})
        assert (
            (good.resumed, bad.resumed, bad.digest) == (resumed, False, "")
            and bad.error
            and good.record()["accuracy"] > 0.3
        )


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--grid train.lr", "expected KEY=A,B"),
        ("--grid train.lrr=1,2", "train.lrr"),
        ("--grid train.lr=0.1,-1", "got -1"),
        ("--grid train.lr=0.1,0.1", "different values"),
        ("--grid train.lr=1 --grid train.lr=2", "twice"),
        ("--grid train.lr=1,2,3,4 --grid train.rounds=1,2,3 --seeds 1000", "1 to 10000 runs"),
        ("--live --nodes 2", "leave out"),
    ],
)
def test_a_wrong_grid_is_refused_before_any_run(tmp_path, capsys, words, message):
    (file := tmp_path / "job.yaml").write_text(cli.JOB)
    code, _, err = cli.run(capsys, "sweep", str(file), *words.split())
    assert code == 2 and message in err and not (tmp_path / "cache").exists()
