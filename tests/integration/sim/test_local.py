"""A job in one process matches the simulator bit for bit, and its errors say why a job cannot finish."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from fog_common.errors import ConfigError, JobFailed, OpError
from fog_common.runtime.machine import Cancel, Command, Event, RollBack, RunOp, SetTimer, Started, TimerFired
from fog_common.runtime.refs import RefStore
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from
from fog_sim import direct_calls
from fog_sim.costs import torch_backend
from fog_sim.exact_consensus import ExactBackend
from fog_sim.local import fleet_for, run_local
from support.cli import data_of, run
from support.few import tiered_cases

EXAMPLES = Path(__file__).parents[3] / "examples"


def example(name: str, rounds: int = 2, **sections: dict[str, Any]) -> JobFile:
    spec = yaml.safe_load((EXAMPLES / f"{name}.yaml").read_text())
    for section, keys in {**sections, "train": {"rounds": rounds}}.items():
        spec[section] = {**spec.get(section, {}), **keys}
    return job_from(spec)


CASES = [
    ("digits", {}),
    ("fpl", {"round_steps": 2}),
    *((name, {}) for name in ("personal", "fog", "gossip", "compressed", "distill", "fcddt-auto")),
]


@pytest.mark.parametrize(("name", "method"), tiered_cases(CASES, 2, 3))
def test_a_local_run_matches_the_simulator_bit_for_bit(name: str, method: dict[str, Any]):
    job = example(name, method=method)
    world = fleet_for(job, None, torch_backend)
    assert world.run(world.submit(job_spec(job)), 600.0)["state"] == "finished"
    assert world.coordinator.core is not None
    entry, local = world.coordinator.core.job_table[job.name], run_local(job)
    assert [record.numbers for record in local.history] == [
        entry.history.rounds[number].record.numbers for number in sorted(entry.history.rounds)
    ]
    assert local.numbers == entry.job.metrics
    assert (b"" if local.weights is None else local.backend.encode(local.weights)) == world.coordinator.results[
        job.name
    ]
    personalised = {
        slot: world.coordinator.files.contents[blob.digest]
        for slot, blob in entry.job.personalised_models.items()
        if not isinstance(blob, str)
    }
    assert {slot: local.backend.encode(model) for slot, model in local.own.items()} == personalised
    assert bool(personalised) == (name in ("personal", "distill"))


def test_models_of_past_rounds_are_dropped(monkeypatch: pytest.MonkeyPatch):
    ref_counts, invent = [], RefStore.new_handle
    monkeypatch.setattr(
        RefStore, "new_handle", lambda refs: ref_counts.append(len(refs) + len(refs.blobs)) or invent(refs)
    )  # type: ignore[func-returns-value]
    run_local(example("digits", 20), 2)
    assert len(ref_counts) > 60 > max(ref_counts)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        ([], r"in round 1: no task can continue; server waits for .*\(trainer-0, trainer-1\)"),
        (
            [RunOp("none", {}, ("lost",))],
            "no task can continue; .*the last op that failed was none: method fedavg names no op 'none'",
        ),
        ([RunOp("none", {}, ("lost",)), Cancel(("lost",))], r"no task can continue; [^;]*$"),
        ([RollBack(0, "lost")], r"trainer-0 goes back to its checkpoint 0 \(lost\), and a local run keeps none"),
    ],
)
def test_a_job_that_cannot_go_on_says_who_waits_for_what(
    answer: list[Command], reason: str, monkeypatch: pytest.MonkeyPatch
):
    def step(machine: Any, event: Event, now: float) -> list[Command]:
        return answer if isinstance(event, Started) else []

    job = example("digits")
    monkeypatch.setattr(method_of(job).role("trainer").machine, "step", step)
    monkeypatch.setattr(method_of(job).role("trainer").machine, "waiting", lambda machine, now: None)
    with pytest.raises(JobFailed, match=reason):
        run_local(job, 2)


def test_a_task_that_only_sets_timers_does_not_keep_the_run_going(monkeypatch: pytest.MonkeyPatch):
    job = example("digits")
    monkeypatch.setattr(direct_calls, "MAX_IDLE_TIMERS", 10)
    kind = method_of(job).role("trainer").machine
    monkeypatch.setattr(
        kind,
        "step",
        lambda machine, event, now: [SetTimer(now + 1.0)] if isinstance(event, Started | TimerFired) else [],
    )
    with pytest.raises(JobFailed, match="no task can continue"):
        run_local(job, 2)


def test_a_failed_op_ends_the_job_with_its_reason(monkeypatch: pytest.MonkeyPatch):
    def broken(*_: Any) -> None:
        raise OpError("no memory")

    monkeypatch.setattr(ExactBackend, "run", broken)
    with pytest.raises(JobFailed, match=r"digits failed in round \d: .*no memory"):
        run_local(example("digits"), 2)


@pytest.mark.parametrize(
    ("sections", "reason"),
    [
        ({"budgets": {"time_s": 5}}, "a local run has no seconds"),
        ({"data": {"name": "absent"}}, "absent"),
        ({"nodes": {"count": 3}}, "2 of 3 nodes"),
    ],
)
def test_a_job_that_cannot_begin_is_refused(sections: dict[str, Any], reason: str):
    with pytest.raises(ConfigError, match=reason):
        run_local(example("digits", **sections), 2)


def test_fogctl_writes_the_models_that_the_simulator_writes(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    common = ["sim", str(EXAMPLES / "personal.yaml"), "--nodes", "3", "--set", "train.rounds=1"]
    assert run(capsys, *common, "--out", str(tmp_path / "simulated"))[0] == 0
    code, out, _ = run(capsys, *common, "--local", "--out", str(tmp_path / "local"), "--json")
    assert code == 0 and data_of(out)["history"][-1]["accuracy"] == data_of(out)["accuracy"] > 0
    simulated, local = (
        {path.name: path.read_bytes() for path in (tmp_path / name).rglob("*.safetensors")}
        for name in ("simulated", "local")
    )
    assert len(local) == 4 and local == simulated
    code, _, error = run(capsys, *common, "--local", "--links", "lte")
    assert code == 2 and "--local has no links" in error
