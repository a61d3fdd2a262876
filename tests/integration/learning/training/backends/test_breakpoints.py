"""pdb in the process of a Learner, with a script in place of the terminal."""

from __future__ import annotations

import time

import pytest

from fog_common.errors import OpError
from fog_learning.training.backends import learner
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.training.process import terminal
from fog_learning.validation.job_reader import job_from
from support.learner_jobs import PROJECT, learner_spec

CODE = """\
import threading, time
from linear import Linear
class Mine(Linear):
    def train(self, weights, round):
        answer = 6 * 7
        {statement}
        return super().train(weights, round)
"""


@pytest.fixture
def opened(tmp_path):
    backends = []

    def open_backend(statement: str, module: str = "mine") -> LearnerBackend:
        (tmp_path / "linear.py").write_text((PROJECT / "linear.py").read_text())
        (tmp_path / f"{module}.py").write_text(CODE.format(statement=statement))
        backends.append(
            LearnerBackend(
                job_from(learner_spec(f"{module}:Mine")), {"trainer-0": 0}, 2, project=tmp_path, roles={"trainer"}
            )
        )
        return backends[-1]

    yield open_backend
    for backend in backends:
        backend.close()


def type_in(monkeypatch, *commands: str, think_s: float = 0.0) -> list[str]:
    """Return the list that gets what the debugger shows before each command."""
    shown: list[str] = []

    def read_command(text: str) -> str:
        shown.append(text)
        time.sleep(think_s)
        return commands[len(shown) - 1]

    monkeypatch.setattr(terminal, "has_terminal", lambda: True)
    monkeypatch.setattr(terminal, "read_command", read_command)
    return shown


def train(backend: LearnerBackend):
    return backend.run("train", "trainer-0", {"weights": backend.initial_arrays()}, {"round": 1, "slot": 0})


@pytest.mark.parametrize("statement", ["breakpoint()", "import pdb; pdb.set_trace()"])
def test_without_a_terminal_the_error_says_what_to_do(opened, statement):
    (problem,) = opened(statement).preflight()
    assert "run `fogctl sim JOB --local` in a terminal" in problem.public
    assert f"mine.py:6: {statement}" in problem.public


def test_the_time_at_the_prompt_neither_interrupts_the_preflight_nor_counts_as_training(opened, monkeypatch):
    monkeypatch.setattr(learner, "DRY_RUN_TIMEOUT_S", 0.5)
    shown = type_in(monkeypatch, "p answer", "c", think_s=0.4)
    backend, began = opened("breakpoint()"), time.monotonic()
    assert backend.preflight() == []
    assert "stopped in train (slot 0, preflight)" in shown[0]
    assert shown[1] == "42\n(Pdb) "
    assert backend.dry_run_seconds["train"] < time.monotonic() - began - 0.8


def test_a_prompt_suspends_the_timeout_until_the_next_call(opened, monkeypatch):
    type_in(monkeypatch, "time.sleep(1.2)", "c")
    backend = opened(
        "import pdb; round.trial or (time.sleep(60) if hasattr(self, 'stopped') else breakpoint()); self.stopped = 1"
    )
    assert backend.preflight() == []
    backend._process._timeout_s = 1.0
    assert "weights" in train(backend)[0]
    with pytest.raises(OpError, match="train did not return within 1 s"):
        train(backend)


def test_a_step_out_of_the_users_code_continues(opened, monkeypatch):
    shown = type_in(monkeypatch, "r", "n")
    assert opened("breakpoint()").preflight() == []
    assert len(shown) == 2 and "--Return--" in shown[1]


def test_another_thread_gets_no_prompt(opened, monkeypatch):
    shown = type_in(monkeypatch)
    (problem,) = opened(
        "from concurrent.futures import ThreadPoolExecutor as Pool; Pool().submit(lambda: breakpoint()).result()"
    ).preflight()
    assert "only in the main thread" in problem and not shown


def test_a_module_may_have_the_name_of_one_that_pdb_imports(opened):
    assert opened("pass", module="code").preflight() == []
