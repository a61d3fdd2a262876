"""Which version a model's name alone means, and whose the name is."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.reports import MachineResult, ModelReport
from fog_common.wire.api.requests import ReadJob, ReadModel
from fog_common.wire.data.inputs import Inputs
from fog_coordinator.registry import registrar
from fog_coordinator.registry.set_aside import shortfall
from fog_coordinator.security.operators import Operators
from fog_learning.models.pretrained.base_file import base_cache
from foglearn import pretrained
from support.loops import LoopWorld
from support.operated import OperatedFleet, spec
from support.serving import SIGNATURE, ServingWorld, standin_version
from support.terminal import Terminal

LOCAL = {"name": "pumps", "local": True}


def card(*classes: str, outputs: int | None = None) -> ModelCard:
    return ModelCard(job="m", model={"name": "ridge"}, outputs=outputs, inputs=Inputs((4,), classes=classes))


def report(right: int, low: float, high: float, examples: int = 100) -> ModelReport:
    return ModelReport(kind="classes", right=right, examples=examples, interval=(low, high))


def machines(*names: str) -> dict[str, ModelReport]:
    results = [
        MachineResult(machine=name, baseline="own", rows=9, duration_s=None, cycles=0, long_rows=0) for name in names
    ]
    return {"report": ModelReport(kind="anomalies", machines=tuple(results))}


TRAINED = {
    "card": card("good", "worn"),
    "data": "pumps",
    "data_keys": LOCAL,
    "nodes": ("pi-1", "pi-2"),
    "rounds": 20,
    "report": report(95, 0.89, 0.98),
}


def meaning(world: OperatedFleet, name: str = "m") -> str:
    return world.coordinator.ask(ReadModel(name)).version.ref


@pytest.mark.parametrize(
    ("old", "new", "was_stopped", "reason"),
    [
        ({}, {}, False, None),
        ({}, {"card": card("clogged", "good", "worn"), "nodes": ("pi-1", "pi-2", "pi-3")}, False, None),
        ({}, {"card": card("clogged", "good")}, False, "it lacks the class worn, which m:1 has"),
        ({}, {"nodes": ("pi-1", "pi-3")}, False, "it lacks the data of pi-2, which m:1 has"),
        ({"card": card(outputs=3)}, {"card": card(outputs=2)}, False, "it lacks the class 2, which m:1 has"),
        ({"data_keys": {"name": "digits"}}, {"nodes": ("pi-1",)}, False, None),  # one node gets all shares
        ({}, {"card": None, "signature": replace(SIGNATURE, classes=())}, False, None),
        ({}, {"card": None, "signature": replace(SIGNATURE, classes=("good", "unknown"))}, False, "it lacks the class"),
        (machines("p1", "p2"), machines("p1", "p3"), False, "it lacks the data of p2, which m:1 has"),
        (machines("p1", "p2"), machines("p1", "p2", "p3"), False, None),
        (machines("p1", "p2"), machines("hall/p1", "hall/p2"), False, None),  # they are only named differently
        (machines("p1", "p2"), machines(), False, None),  # secure aggregation hides them
        ({}, {"rounds": 3}, True, "its job was stopped after round 3, and m:1 had 20"),
        ({}, {"rounds": 19}, True, None),
        ({}, {"rounds": 3}, False, None),
        ({}, {"data_keys": LOCAL | {"train_limit": 50}}, False, "it is a trial with data.train_limit 50"),
        ({}, {"report": report(60, 0.5, 0.69)}, False, "it gets 60 test examples right, and m:1 got 95"),
        ({}, {"report": report(90, 0.83, 0.94)}, False, None),
        ({}, {"report": report(120, 0.53, 0.67, examples=200)}, False, None),  # another test
    ],
)
def test_what_sets_a_new_version_aside(old, new, was_stopped, reason):
    world = ServingWorld(0)
    world.add_model(**TRAINED | old)
    found = shortfall(world.coordinator.core.models, standin_version(b"new", **TRAINED | new), was_stopped)
    assert found is None if reason is None else found.startswith(reason)


@pytest.fixture
def local_data(monkeypatch):
    version_of = registrar._version_from_result
    monkeypatch.setattr(registrar, "_version_from_result", lambda *given: replace(version_of(*given), data_keys=LOCAL))


def test_a_version_without_a_node_takes_over_only_when_that_is_said(monkeypatch, local_data):
    world = OperatedFleet()
    world.coordinator.core.registrar._keep_versions = 1
    terminal = Terminal(monkeypatch, 200, world)
    fewer = spec("m", rounds=2, nodes={"select": {"names": ["node-1", "node-2"]}})
    jobs = [world.run_to_finish(world.submit(each))["job"] for each in (spec("m", rounds=2), fewer, fewer)]
    (warning,) = world.coordinator.ask(ReadJob(jobs[-1])).warnings
    assert "m:3 is set aside: it lacks the data of node-3" in warning and "`fogctl model tag m:3 latest`" in warning
    world.inject_fault("kill_coordinator")
    assert (meaning(world), meaning(world, "m:3")) == ("m:1", "m:3")
    terminal.run_commands("model tag m:3 latest")
    assert meaning(world) == "m:3"
    world.run_to_finish(world.submit(fewer))
    assert meaning(world) == "m:4"
    terminal.run_commands("model tag m:3 latest")
    assert meaning(world) == "m:3"


def test_a_node_that_dies_in_a_job_is_missing_from_its_version(local_data):
    world = OperatedFleet()
    world.run_to_finish(world.submit(spec("m", rounds=2)))
    world.start_job(spec("m", rounds=12)).inject_fault("power_loss", "node-3", 10_000.0)
    status = world.run(world.coordinator.core.job_table.jobs[-1].id, 3000.0)
    assert (status["state"], meaning(world)) == ("finished", "m:1") and "data of node-3" in status["set_aside"]


def test_serving_again_does_not_skip_the_gates_of_a_rollout():
    world = ServingWorld(1).serve()
    world.request("rollout.start", job="s", model=world.add_model(b"standin:contrary"))
    world.request("job.stop", job="s")
    assert world.serve("m", "again").answering_versions("again") == {"node-1": 1}


@pytest.mark.parametrize("role", ["submit", "admin"])
def test_only_the_owners_and_admins_rollouts_change_what_a_name_means(role):
    world = ServingWorld(1).serve()
    core = world.coordinator.core
    core.models.owner = lambda name: "ada"
    vars(core.operators).update(vars(Operators({"operator": role, "ada": "submit"})))

    def roll_out(reference):
        world.request("rollout.start", job="s", model=reference, policy={"canary": 0})
        world.wait_until(lambda: core.job_table["s"].job.serving.rollout.settled)

    for reference in (world.add_model(b"standin 2"), world.add_model(b"standin 3")):
        core.models.set_aside("m", int(reference[2:]), None if reference == "m:2" else "a trial")
    roll_out("m:3")
    assert meaning(world) == ("m:3" if role == "admin" else "m:2")
    roll_out("m:2")
    roll_out("m:1")
    assert meaning(world) == ("m:1" if role == "admin" else "m:2")
    core.models.set_aside("m", int(world.add_model(b"standin:contrary")[2:]), None)
    world.request("rollout.start", job="s", model="m:4")
    world.request("job.stop", job="s")
    assert meaning(world) == ("m:1" if role == "admin" else "m:4")


def test_a_loop_does_not_promote_a_version_that_lacks_a_class(monkeypatch):
    world = LoopWorld(monkeypatch)
    models, version_of = world.coordinator.core.models, registrar._version_from_result
    first = models.get("m", 1)

    def with_classes(version, *names):
        return replace(version, card=replace(version.card, inputs=replace(version.card.inputs, classes=names)))

    models.complete(with_classes(first, "a", "b", "c"))
    monkeypatch.setattr(registrar, "_version_from_result", lambda *given: with_classes(version_of(*given), "a", "b"))
    world.report_labels(100)
    world.start_loop()
    world.wait_until(lambda: "waits to be promoted" in world.loop.line)
    assert "it lacks the class c" in world.loop.line and meaning(world) == "m:1"
    world.request("rollout.steer", job="s", action="promote")
    assert world.wait_for_cycle().phase == "promoted" and meaning(world) == "m:2"


def test_only_its_first_owner_and_admins_add_to_a_name():
    world = OperatedFleet()
    core = world.coordinator.core
    for user in ("ada", "operator"):  # as an earlier release has stored them
        core.models.add(standin_version(user.encode(), user=user))
    for number in range(6):
        world.coordinator.add_model("m", b"standin %d" % number, user="ada")
    assert core.models.versions("m")[0].user == "operator"
    core.operators = Operators({"operator": "submit"})
    file = msgspec.to_builtins(world.coordinator.files.put(b"standin trial"))
    for command, arguments in {
        "model.push": {"model": "m", "file": file},
        "weights.push": {"model": "m", "file": file},
        "job.submit": {"spec": spec("m")},
        "model.tag": {"model": "m:2", "tag": "latest"},
    }.items():
        assert "the name m belongs to ada" in world.expect_refusal(command, **arguments)
    assert "the name m belongs to ada" in world.expect_refusal("model.tag", model="m:2", tag="stable")
    world.request("weights.push", model="mine", file=file)
    core.operators = Operators({"operator": "admin"})
    world.request("weights.push", model="m", file=file)
    assert (meaning(world), core.models.owner("m")) == ("m:9", "ada")


def test_a_job_holds_its_name_and_a_result_that_comes_second_is_set_aside():
    world = OperatedFleet()
    core = world.coordinator.core
    world.start_job(spec("m"))
    core.job_table["m"].job.user = "ada"
    core.operators = core.registrar._operators = Operators({"operator": "submit", "ada": "submit"})
    file = msgspec.to_builtins(world.coordinator.files.put(b"standin trial"))
    assert "belongs to ada" in world.expect_refusal("model.push", model="m", file=file)
    world.coordinator.add_model("m", user="operator")
    assert world.run_to_finish("m")["set_aside"] == "its name belongs to operator" and meaning(world) == "m:1"


def test_a_colleague_can_train_on_another_packing_of_the_same_pretrained_model(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    world = OperatedFleet(0)
    world.coordinator.add_model("base-resnet", user="ada", is_base=True)
    world.coordinator.core.operators = Operators({"operator": "submit"})
    file = base_cache().put(b"another image size")
    client = Terminal(monkeypatch, 200, world).client
    assert pretrained._push(client, "base", "maker/resnet", file) == f"base-resnet-{file.digest[:8]}:1"
