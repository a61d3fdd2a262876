"""Model versions in a simulated fleet: how they are created, how long they are kept, and who may change them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from fog_common.errors import WireError
from fog_common.files.store import stored_file
from fog_common.runtime.effects import Result
from fog_common.runtime.machine import Blob
from fog_common.wire.api.requests import ListModels, ReadModel
from fog_common.wire.serving.deployment import Export
from fog_coordinator.files.stored_files import SWEEP_INTERVAL_S
from fog_coordinator.registry.export_queue import RETRY_S, CheckOutcome
from fog_coordinator.registry.registrar import ADOPTION_GRACE_S
from fog_coordinator.registry.result_files import ResultFiles, result_files
from fog_coordinator.security.operators import Operators
from fog_coordinator.state.effects import JournalRow
from fog_learning.core.registry import METHODS
from fog_sim.coordinator import CHECK_S
from support.exported import small_export, small_result
from support.operated import OperatedFleet, spec
from support.serving import SIGNATURE, ServingWorld, serving_job


def listed(world: OperatedFleet) -> list[str]:
    return [row.model for row in world.coordinator.ask(ListModels()).versions]


def add(world: OperatedFleet, count: int, **fields: Any) -> None:
    for _ in range(count):
        world.coordinator.add_model("m", b"standin %d" % len(world.coordinator.rows.get("versions", ())), **fields)


def push(world: OperatedFleet, content: bytes) -> None:
    world.request("model.push", model="m", file=msgspec.to_builtins(world.coordinator.files.put(content)))


def test_a_result_becomes_a_version_when_its_job_ends_and_outlives_the_job(monkeypatch: pytest.MonkeyPatch):
    world = OperatedFleet(1)
    write, tables = world.coordinator._write_rows, world.coordinator.rows

    def commit(rows: tuple[JournalRow, ...]) -> None:
        write(rows)
        finished = [
            body for body in tables.get("jobs", {}).values() if msgspec.msgpack.decode(body)["state"] == "finished"
        ]
        assert len(finished) == len(tables.get("versions", {}))

    monkeypatch.setattr(world.coordinator, "_write_rows", commit)
    first, second = (world.run_to_finish(world.submit(spec(rounds=rounds))) for rounds in (1, 2))
    monkeypatch.undo()
    assert (first["version"], second["version"]) == ("a:1", "a:2")
    world.request("job.rm", job="a-2", discard=second["digest"])
    world.inject_fault("kill_coordinator")
    version = world.coordinator.ask(ReadModel("a")).version
    assert (version.job, version.method, version.data, version.rounds, version.created_at) == (
        "a-2",
        "fedavg",
        "digits",
        2,
        second["ended_at"],
    )
    assert (version.source.digest, version.metrics["accuracy"]) == (second["digest"], second["metrics"]["accuracy"])
    assert world.coordinator.core.files.has(version.source)
    for _ in range(2):
        world.request("model.rm", model="a:2")
        world.inject_fault("kill_coordinator")
    assert world.run_to_finish(world.submit(spec(rounds=1)))["version"] == "a:3"


def test_pruning_keeps_the_newest_five_versions_and_tagged_or_deployed_ones():
    world = ServingWorld(1)
    add(world, 3)
    world.request("model.tag", model="m:1", tag="stable")
    world.serve("m:2")
    add(world, 5)
    assert listed(world) == ["m:8", "m:7", "m:6", "m:5", "m:4", "m:2", "m:1"]
    assert world.request("audit")["entries"][-1]["what"] == "m:3 keep=5"
    assert "is tagged stable" in world.expect_refusal("model.rm", model="m:1")
    assert "is deployed by job s" in world.expect_refusal("model.rm", model="m:2")
    assert world.request("model.show", model="m:2")["uses"] == [
        {"job": "s", "model": "", "purpose": "deployed", "nodes": ["node-1"]}
    ]
    world.request("job.pause", job="s")
    world.expect_refusal("model.rm", model="m:2")
    world.request("job.cancel", job="s")
    assert world.request("model.tag", model="m", tag="stable")["moved_from"] == "m:1"
    add(world, 1)
    world.wait(SWEEP_INTERVAL_S)
    assert listed(world) == ["m:9", "m:8", "m:7", "m:6", "m:5"]
    assert {*world.coordinator.files.names()} == {version.source.digest for version in world.coordinator.core.models}


def test_pruning_keeps_a_rollouts_candidate_and_then_its_rollback_target():
    world = ServingWorld(1)
    add(world, 2, exports={})
    world.serve("m:1").request("rollout.start", job="s", model="m:2")
    add(world, 5)
    assert "is in a rollout of job s" in world.expect_refusal("model.rm", model="m:2")
    world.request("rollout.steer", job="s", action="promote")
    world.wait_until(lambda: world.request("rollout.status")["phase"] == "done")
    add(world, 1)
    assert "is the rollback target of job s" in world.expect_refusal("model.rm", model="m:1")
    assert listed(world)[-3:] == ["m:4", "m:2", "m:1"]


def test_a_deployed_file_stays_when_its_export_is_replaced():
    world = ServingWorld(1)
    old, new = (Export("float32", world.coordinator.files.put(content), SIGNATURE) for content in (b"old", b"new"))
    version = world.coordinator.add_model("m", exports={"float32": old})
    world.serve("m").coordinator.core.models.set_export(version, "float32", new)
    world.wait(SWEEP_INTERVAL_S)
    assert world.coordinator.core.files.has(old.whole)


@pytest.mark.parametrize(("jobs", "later"), [({}, 5), ({("s",): b"damaged"}, 7)])
def test_no_version_is_pruned_while_an_unknown_job_may_serve_it(jobs: dict[Any, bytes], later: int):
    world = OperatedFleet(0)
    add(world, 5)
    world.coordinator.rows["jobs"] = jobs
    world.inject_fault("kill_coordinator")
    add(world, 1)
    assert len(listed(world)) == 6
    world.wait(ADOPTION_GRACE_S + 2)
    add(world, 1)
    assert len(listed(world)) == later


def test_an_operator_cannot_remove_untag_or_evict_another_users_version():
    world = OperatedFleet(0)
    add(world, 1, user="ada")
    add(world, 1, user="ada", tags=("stable",))
    add(world, 6)
    world.coordinator.core.operators = Operators({"operator": "submit"})
    assert listed(world)[-3:] == ["m:4", "m:2", "m:1"]
    assert "m:1 belongs to ada" in world.expect_refusal("model.rm", model="m:1")
    assert "m:2 belongs to ada" in world.expect_refusal("model.tag", model="m:4", tag="stable")
    world.request("model.rm", model="m:4")
    world.coordinator.core.operators = Operators({"operator": "read"})
    assert all(
        "needs the role submit" in world.expect_refusal(f"model.{verb}", model="m:5") for verb in ("rm", "tag", "push")
    )
    world.coordinator.core.operators = Operators({"operator": "admin"})
    world.request("model.rm", model="m:1")


@pytest.mark.parametrize(
    "name", ["../m", "m/1", "m:../1", "m.1", "m\n", "m:0", "m:1:1", "m:" + "9" * 5000, "x" * 33, ""], ids=range(10)
)
def test_no_model_command_accepts_a_malformed_name(name: str):
    world = OperatedFleet(0)
    file = msgspec.to_builtins(world.coordinator.add_model("m").source)
    arguments: dict[str, Any] = {"show": {}, "rm": {}, "tag": {"tag": "t"}, "push": {"file": file}}
    assert {
        world.coordinator.request(f"model.{verb}", model=name, **more).exit_code for verb, more in arguments.items()
    } == {2}
    assert world.coordinator.request("model.tag", model="m", tag=name).exit_code == 2


def test_pushes_are_checked_one_at_a_time_and_once_also_over_a_restart():
    world = OperatedFleet(0)
    for content in (b"standin 1", b"standin 2", b"standin 1"):
        push(world, content)
    world.coordinator.kill()
    world.coordinator.boot()
    world.wait(1.5 * CHECK_S)
    assert listed(world) == ["m:1"]
    world.wait(3 * CHECK_S)
    assert (listed(world), world.coordinator.rows["checks"]) == (["m:2", "m:1"], {})


def test_float32_is_exported_on_demand_and_retried_after_a_host_failure(
    monkeypatch: pytest.MonkeyPatch,
):
    world = ServingWorld(1)
    add(world, 1, exports={})
    world.wait(3.0)
    assert not world.coordinator.ask(ReadModel("m")).version.exports
    monkeypatch.setattr(
        "fog_sim.coordinator.run_check", lambda check, _: CheckOutcome(check, "unknown", reason="no onnx")
    )
    assert "m:1 cannot be exported: no onnx" in world.run(world.submit(serving_job()), 60.0)["why"]
    monkeypatch.undo()
    world.wait(RETRY_S + 1)
    assert world.serve("m").answering_versions() == {"node-1": 1}
    assert world.coordinator.ask(ReadModel("m")).version.failed == {}


# -- exports of nodes ----------------------------------------------------------------------


def delivered_files(exports: Sequence[Any], *files: bytes) -> ResultFiles:
    named = {"exports": msgspec.json.encode(exports), **{f"file-{at}": file for at, file in enumerate(files)}}
    refs = {name: Blob(stored_file(content).digest, len(content)) for name, content in named.items()}
    method = msgspec.structs.replace(METHODS["fedavg"], gives_exports=True)
    return result_files(
        method,
        Result("x", "t", {}, refs),
        "",
        {refs[name].digest: memoryview(content) for name, content in named.items()},
    )


def test_a_result_may_name_only_exports_whose_files_it_delivers():
    export = Export("int8", stored_file(b"file"), SIGNATURE)
    assert delivered_files([export], b"file", b"ballast").digests == [export.whole.digest]
    for exports, reason in (
        ([export], "did not come"),
        ([export, export], "two exports"),
        ([{"precision": "int4"}], "cannot be read"),
    ):
        with pytest.raises(WireError, match=reason):
            delivered_files(exports)
    with pytest.raises(WireError, match="no digest"):
        result_files(METHODS["fedavg"], Result("x", "t", {}, {"weights": Blob("~once", 1)}), "~once", {})


def test_a_nodes_export_is_checked_first_and_never_replaces_a_built_in_float32():
    world = OperatedFleet(0)
    push(world, small_result())
    core = world.coordinator.core
    entry = core.job_table[world.submit(serving_job())]
    built_in = core.models.resolve("m").exports["float32"]
    claimed: Any = {
        "float32": small_export(1),
        "float16": small_export(2),
        "int8": small_export(classes=("c", "b", "a")),
    }
    exports = tuple(
        Export(precision, core.files.store.put(files.full_model_bytes), SIGNATURE)
        for precision, files in claimed.items()
    )
    core.registrar.on_result(world.kernel.now, entry, ResultFiles(exports=exports))
    details = world.coordinator.ask(ReadModel("m"))
    assert (details.version.exports, details.pending) == ({"float32": built_in}, ("float16", "int8"))
    world.wait(3 * CHECK_S)
    version = core.models.resolve("m")
    assert ([*version.exports], version.exports["float32"]) == (["float32", "float16"], built_in)
    assert "other inputs, outputs or classes" in version.failed["int8"]
