"""Jobs with a model for each node, or with `adaptation`: what is refused, other sections, faults, hostile nodes, and
what the user sees.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

import fog_learning
from fog_common.errors import ConfigError
from fog_common.runtime.machine import Blob, Delivered, Finish, Handle, Joined, Left, OpCompleted, ReportMetric, Started
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import FetchResult
from fog_common.wire.control.slots import Slots
from fog_learning.job.sections import job_spec
from fog_learning.protocols.star.messages import NoUpdate, Update
from fog_learning.protocols.star.server import Server
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import Fleet
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fogctl.show.slots import adaptation_rows, slot_lines
from foglearn.result import write_result
from support.fedavg_steps import ADA, BOB, CYD, SERVER, update
from support.few import tiered_cases
from support.paths import ROOT

METHODS = ("ditto", "fedper", "per_fedavg", "fedavg")
ANY_TWO = {"mode": "async", "buffer": 2}


def spec(method: str | dict[str, Any], **sections: Any) -> dict[str, Any]:
    return {
        "name": "personal",
        "method": {"name": method, "local_steps": 5} if isinstance(method, str) else method,
        "model": {"name": "mlp", "hidden": [16]},
        "data": {"partition": {"kind": "dirichlet"}},
        "train": {"rounds": 6},
        "evaluation": {"where": "federated"},
        "adaptation": {"held_out": 1, "steps": [0, 20]},
        **sections,
    }


@pytest.mark.parametrize(
    ("job", "text"),
    [
        (spec("ditto", evaluation={}, adaptation=None), "evaluation.where: with method ditto"),
        (spec("fedavg", evaluation={}), "adaptation: each node evaluates"),
        (spec("gossip"), "method gossip does not read"),
        (spec("fedavg", rounds=ANY_TWO, nodes={"count": 2}), "rounds.buffer: 2 updates .* 1 nodes that train"),
        (spec("fedper", rounds=ANY_TWO, evaluation={}, adaptation=None), "evaluation.where: with method fedper"),
        (
            spec({"name": "fedavg", "layers": ["fc1"]}, rounds=ANY_TWO, evaluation={}, adaptation=None),
            "method.layers gives each node",
        ),
        (spec("fedavg", nodes={"count": 1}), "adaptation.held_out: 1 of 1 nodes"),
        (spec("fedavg", nodes={"count": 3}, participation={"count": 3}), "participation.count"),
        (
            spec("fedavg", data={"shared": {"part": 0.1}}, privacy={"share_samples": True}),
            "adaptation.held_out: examples move",
        ),
        (spec("fedavg", adaptation={"steps": [5, 1]}), "ascending"),
        (spec({"name": "ditto", "layers": ["fc1"]}), "method.layers"),
        (spec({"name": "per_fedavg", "layers": ["fc1"]}), "method.layers"),
        (spec({"name": "fedper", "layers": ["fc1"]}), "set head"),
        (spec({"name": "per_fedavg", "delta": 0.5}), "method.delta"),
        (spec("fedper", model={"import": "support.odd_modules:Plain"}), "method.head"),
    ],
)
def test_keys_that_do_not_work_together_are_refused_by_name(job: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        job_from(job)


@pytest.mark.parametrize(
    ("head", "hidden", "text"), [(["fc9"], [4], "method.head names fc9"), ([], [], "nodes would share nothing")]
)
def test_a_head_that_the_model_cannot_have_is_found_before_the_start(
    head: list[str], hidden: list[int], text: str
) -> None:
    job = job_from(spec({"name": "fedper", "head": head}, model={"name": "mlp", "hidden": hidden}))
    assert text in "".join(TorchBackend(job, {"trainer-0": 0}, 2).preflight())


def test_a_job_without_adaptation_has_no_new_fields_in_its_spec_or_checkpoints() -> None:
    job = job_from(spec("fedavg", adaptation=None))
    method, plan = resolve_method(job)
    states = b"".join(msgspec.json.encode(method.build(job, plan, peer)) for peer in (SERVER, ADA))
    assert "adaptation" not in job_spec(job) and not any(
        key in states for key in (b"adaptation", b"newcomers", b'"ops"', b"undo")
    )


def run_job(job: dict[str, Any], *faults: Fault, fleet: Fleet = chaos.SLOW) -> tuple[JobStatus, bytes]:
    world = Simulation(4, fleet, torch_backend, seed=1)
    name = world.submit(job)
    world.inject(Schedule(list(faults)))
    status = msgspec.convert(world.run(name, 400.0), JobStatus)
    assert status.state == "finished", status.line
    return status, world.coordinator.results[name]


SECTIONS: list[dict[str, Any]] = [
    {"compression": {"up": {"ternary": 0.3}}},
    {"participation": {"count": 2, "by": "importance"}},
    {"aggregation": "median"},
    {"stragglers": {"quorum": 0.5, "late": "accept"}},
    {"compression": {"up": "auto", "down": {"quantize": 8}}},
    {"compression": {"up": {"tcs": 0.3}, "down": "union"}, "participation": {"count": 2, "by": "fair"}},
    {"compression": {"up": "sign", "step": 0.02}},
]
MIXED = [(METHODS[(at + offset) % 4], sections) for offset in range(4) for at, sections in enumerate(SECTIONS)]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "sections"), tiered_cases(MIXED, 1, 2), ids=str)
def test_the_held_out_node_gains_from_adapting_under_each_option_of_the_star(
    method: str, sections: dict[str, Any]
) -> None:
    status, _ = run_job(spec(method, **sections))
    newcomer = status.slots[0]
    assert (
        newcomer.held_out
        and newcomer.rounds is not None
        and (newcomer.rounds.counted, newcomer.rounds.missed) == (0, 0)
    )
    assert newcomer.adapted[1].rating > newcomer.adapted[0].rating
    assert all(len(slot.adapted) == 2 and slot.rating for slot in status.slots[1:])


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("sections", [{"participation": {"count": 2}}, SECTIONS[0]], ids=str)
def test_asynchronous_rounds_survive_a_server_loss_and_return_the_evaluated_models(
    method: str, sections: dict[str, Any], tmp_path: Path
) -> None:
    job = spec(method, rounds=ANY_TWO, train={"rounds": 12}, **sections)
    world = Simulation(4, chaos.HETEROGENEOUS_FLEET, torch_backend, seed=1)
    name = world.submit(job)
    world.inject(Schedule([Fault(9.0, "power_loss", "cloud-1", 3.0), Fault(12.0, "kill_worker", "node-2", 3.0)]))
    status = msgspec.convert(world.run(name, 400.0), JobStatus)
    assert status.state == "finished" and status.wall_s > 15, status.line
    newcomer = status.slots[0]
    assert newcomer.rounds is not None and (newcomer.rounds.counted, newcomer.rounds.missed) == (0, 0)
    assert newcomer.adapted[1].rating > newcomer.adapted[0].rating
    write_result(
        world.coordinator.ask(FetchResult(name)),
        lambda digest: memoryview(world.coordinator.files.contents[digest]),
        tmp_path,
    )
    rows = TorchBackend(job_from(job), {}, 4).rows
    for slot in status.slots[1:]:
        model, held_out_rows = (
            fog_learning.load(tmp_path / "personal.safetensors", slot.node * (method != "fedavg")),
            rows.held_out(slot.slot),
        )
        assert slot.rating == pytest.approx(
            float((model(held_out_rows.x).argmax(1) == held_out_rows.y).double().mean())
        )


@pytest.mark.parametrize(
    ("method", "fleet"),
    tiered_cases(
        [(method, fleet) for fleet in ("FADING_CELL_FLEET", "SCHEDULED_CELL_FLEET") for method in METHODS],
        0,
        0,
    ),
)
def test_personalised_methods_run_on_a_cell_that_grants_uplinks_each_round(method: str, fleet: str) -> None:
    status, _ = run_job(spec(method, model={"name": "mlp", "hidden": [6]}), fleet=getattr(chaos, fleet))
    assert all(len(slot.adapted) == 2 for slot in status.slots) and any(record.updates for record in status.history)
    assert status.slots[0].rounds is not None and status.slots[0].rounds.counted == 0


FAULTS = [
    (method, sections, Fault(at, kind, node, 3.0))
    for at in (6.5, 3.2, 9.0)
    for kind, node in (("kill_worker", "node-2"), ("kill_worker", "cloud-1"), ("power_loss", "node-1"))
    for method, sections in (("ditto", {}), ("fedper", SECTIONS[0]))
]


@pytest.mark.parametrize(("method", "sections", "fault"), tiered_cases(FAULTS, 1, 1), ids=str)
def test_a_crash_changes_neither_the_result_nor_a_nodes_evaluations(
    method: str, sections: dict[str, Any], fault: Fault
) -> None:
    (undisturbed, weights), (disturbed, after) = (
        run_job(spec(method, **sections)),
        run_job(spec(method, **sections), fault),
    )
    assert [record.updates for record in disturbed.history] == [3] * 6 and fault.at < undisturbed.wall_s
    assert after == weights and disturbed.slots == undisturbed.slots


def test_adaptation_of_a_regression_model_is_measured_by_rmse() -> None:
    status, _ = run_job(
        spec(
            "per_fedavg",
            loss="mse",
            data={"partition": {"kind": "shards"}},
            train={"rounds": 2, "lr": 0.02},
            adaptation={"held_out": 1, "steps": [0, 20], "lr": 0.01},
        )
    )
    assert (
        status.slots[0].adapted[1].rating < status.slots[0].adapted[0].rating
        and "rmse" in adaptation_rows(status)[0][1]
    )


def test_the_status_shows_each_nodes_evaluations_and_their_means() -> None:
    status, _ = run_job(spec("fedavg", train={"rounds": 1}))
    before, after = (f"{each.rating:.4f}" for each in status.slots[0].adapted)
    mean = sum(slot.adapted[1].rating for slot in status.slots[1:]) / 3
    title, trained, held_out = adaptation_rows(status)
    assert title == ("adaptation", "mean accuracy after 0, 20 steps") and held_out == (
        "1 held-out node",
        f"{before}, {after}",
    )
    assert trained[0] == "3 trained nodes" and float(trained[1].split(", ")[1]) == pytest.approx(mean, abs=1e-4)
    assert ["node-1", "no", before, after] in [line.split() for line in slot_lines(status)]


@pytest.mark.parametrize("method", tiered_cases(["per_fedavg", "fedper"], 1, 1))
def test_the_documented_lines_adapt_a_result_to_a_new_node(
    method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = spec(method, train={"rounds": 2, "batch_size": 2000}, adaptation={"held_out": 1, "steps": [0, 5], "lr": 0.1})
    world = Simulation(3, chaos.SLOW, torch_backend, seed=1)
    shown = world.run(world.submit(job), 400.0)["slots"][0]["adapted"][1]["rating"]
    write_result(
        world.coordinator.ask(FetchResult("personal")),
        lambda digest: memoryview(world.coordinator.files.contents[digest]),
        tmp_path,
    )
    monkeypatch.chdir(tmp_path)
    lines = (ROOT / "docs/methods/personalised.md").read_text(encoding="utf-8").split("```python\n")[1].split("```")[0]
    if method == "fedper":
        lines = lines.replace('"personal.safetensors"', '"personal.safetensors", node="node-2"').replace(
            "model.par", "model.model.head.par"
        )
    rows = TorchBackend(job_from(job), {}, 3).rows
    exec(lines, {"rows": rows.train(0).x.tolist(), "labels": [str(label) for label in rows.train(0).y.tolist()]})
    models = (
        fog_learning.load("personal.safetensors", "node-2" * (method == "fedper")),
        fog_learning.load("mine.safetensors"),
    )
    before, after = (
        float((model(rows.held_out(0).x).argmax(1) == rows.held_out(0).y).double().mean()) for model in models
    )
    assert after > before and (method == "fedper" or after == pytest.approx(shown))


def server(*trainers: Any) -> Server:
    job = job_from(spec("ditto", train={"rounds": 1}))
    method, plan = resolve_method(job)
    machine = method.build(job, plan, SERVER)
    assert isinstance(machine, Server)
    machine.step(Started((SERVER, *trainers)), 0.0)
    machine.step(OpCompleted(("init",), {"weights": Handle("w0")}), 0.0)
    return machine


def test_a_held_out_node_cannot_enter_a_round_nor_keep_it_open() -> None:
    machine = server(ADA, BOB)
    before = msgspec.msgpack.encode(machine)
    assert machine.step(Delivered("ada", update(0)), 1.0) == [ReportMetric("updates", 1, "late")]
    machine.step(Delivered("ada", NoUpdate(1, Slots.of(0), "no")), 1.0)
    assert msgspec.msgpack.encode(machine) == before
    waiting = machine.waiting(1.0)
    assert waiting is not None and waiting.who == ("bob",)


def test_a_server_with_only_held_out_nodes_reports_that_it_waits_for_trainers() -> None:
    waiting = server(ADA).waiting(1.0)
    assert waiting is not None and waiting.what == "trainers that are not held out"


@pytest.mark.parametrize("comes", ["early", "late", "never"])
def test_the_final_evaluation_accepts_only_plausible_metrics_for_the_senders_slot(comes: str) -> None:
    machine = server(ADA, BOB, CYD)
    if comes != "early":
        machine.step(Left(ADA), 0.5)
    for task, slot in (("bob", 1), ("cyd", 2)):
        machine.step(Delivered(task, update(slot)), 1.0)
    machine.step(OpCompleted(("added", 1, 0, 1)), 1.0)
    machine.step(OpCompleted(("weights", 1), {"weights": Blob("w1", 4)}), 2.0)
    if comes == "late":
        machine.step(Joined(ADA), 2.5)
    honest = {"accuracy": 0.5, "examples": 10.0, "adapted/0": 0.5, "adapted/20": 0.75}
    forged = {
        "accuracy": 1.0,
        "examples": 1e6,
        "adapted/0": float("nan"),
        "adapted/20": 0.25,
        "adapted/20/1": 0.0,
        "adapted/7": 1.0,
    }
    answers = [("ada", 0, forged)] * (comes != "never") + [("bob", 1, honest), ("cyd", 2, honest | {"adapted/0": -1.0})]
    for task, slot, evaluation in answers:
        commands = machine.step(
            Delivered(task, Update(2, None, 0, Slots.of(slot), {}, machine.branch, evaluation)), 3.0
        )
    (finish,) = (command for command in commands if isinstance(command, Finish))
    assert finish.numbers["accuracy"] == 0.5
    assert {name: value for name, value in finish.numbers.items() if name.startswith("adapted/")} == {
        "adapted/0/1": 0.5,
        "adapted/20/1": 0.75,
        "adapted/20/2": 0.75,
        **({} if comes == "never" else {"adapted/20/0": 0.25}),
    }
