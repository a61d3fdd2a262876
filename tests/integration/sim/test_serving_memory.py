"""Which serving jobs share a process, what a node reserves for them, and how it swaps versions in place."""

from __future__ import annotations

import weakref
from collections import Counter

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.requests import ReadNode, ReadRollout
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES
from fog_common.wire.serving.deployment import ExportParts, SessionMemory, TensorSpec
from fog_coordinator.state.serving.memory import DECODER_BYTES, JOB_BYTES, MACHINE_BYTES
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.serving.inference.messages import InferAnswer
from fog_testkit.standins.sessions import StandinSessions
from support.fed_fleet import FedWorld, live_source
from support.serving import REQUEST, SIGNATURE, ServingWorld, standin_version

NODE = "node-1"
MB = 1_000_000
LARGE = 300 * MB
ONE_VERSION = SERVING_WORKER_BYTES + LARGE
BUILT_IN = ModelCard(job="j", model={"name": "kmeans"})


def shares(world: ServingWorld, job: str = "s") -> bool:
    return bool(world.nodes[NODE].core.jobs[job].desired.shared_memory)


def reserved(world: ServingWorld, node: str = NODE) -> int:
    return world.coordinator.ask(ReadNode(node)).memory_reserved_bytes


def restart(world: ServingWorld, node: str = NODE, **profile) -> None:
    world.nodes[node].profile = replace(world.nodes[node].profile, **profile)
    world.nodes[node].restart()
    world.wait(10.0)


@pytest.mark.parametrize(
    ("card", "expected"),
    [
        (BUILT_IN, True),
        (None, False),
        (replace(BUILT_IN, model={"import": "mine:Net"}), False),
        (replace(BUILT_IN, model={}, learner={"import": "mine:Learner"}), False),
    ],
)
def test_only_a_built_in_model_shares(card, expected):
    world = ServingWorld(1, sealed=True)
    world.serve(world.add_model(card=card))
    assert shares(world) == expected and world.answering_versions() == {NODE: 1}


def test_a_job_that_an_older_coordinator_stored_shares_too():
    world = ServingWorld(1)
    world.serve(world.add_model(card=BUILT_IN))
    job = world.coordinator.core.job_table["s"].job
    job.serving.active = replace(job.serving.active, is_built_in=UNSET)
    world.coordinator.core.fleet_state.write_job(job)
    world.wait(5.0)
    world.coordinator.kill()
    world.coordinator.boot()
    world.wait(20.0)
    assert shares(world)


@pytest.mark.parametrize("card", [BUILT_IN, None])
def test_a_lost_database_changes_nothing(card):
    world = ServingWorld(1)
    world.serve(world.add_model(card=card))
    worker = world.nodes[NODE].workers["s"]
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.coordinator.boot()
    world.wait(30.0)
    assert world.status("s")["state"] == "running" and shares(world) == bool(card)
    assert world.nodes[NODE].workers["s"] is worker


@pytest.mark.parametrize(
    ("card", "has_own_process", "added_bytes"),
    [
        (BUILT_IN, UNSET, JOB_BYTES),
        (BUILT_IN, True, SERVING_WORKER_BYTES),
        (None, UNSET, SERVING_WORKER_BYTES),
    ],
)
def test_a_second_job_pays_for_an_interpreter_only_if_it_runs_apart(card, has_own_process, added_bytes):
    world = ServingWorld(1).serve()
    world.request("job.stop", job="s")
    world.serve(world.add_model(name="a", card=BUILT_IN), "a")
    before = reserved(world)
    world.serve(world.add_model(name="b", card=card), "b")
    workers = world.coordinator.core.node_table.get(NODE).workers
    workers["b"] = replace(workers["b"], has_own_process=has_own_process)
    assert reserved(world) - before == added_bytes


def test_a_second_model_on_one_camera_and_base_adds_only_its_head(monkeypatch):
    world = FedWorld(monkeypatch)
    world.serve_sources()
    job, node = world.coordinator.core.job_table["s"].job, world.coordinator.core.node_table.get(NODE)
    memory = SessionMemory(load_bytes=400 * MB, held_bytes=90 * MB, row_bytes=10 * MB)
    base, other_base, head = (standin_version(content).source for content in (b"base", b"other", b"head"))

    def need(base):
        export = replace(job.serving.active.export, memory=memory, parts=ExportParts(base, head))
        serving = replace(job.serving, active=replace(job.serving.active, export=export, is_built_in=True))
        return replace(job, serving=serving).serving_need(NODE)

    first = need(base)
    assert first.alone_bytes == pytest.approx(SERVING_WORKER_BYTES + DECODER_BYTES + 100 * MB, abs=MB)
    assert world.nodes[NODE].core.jobs["s"].desired.deployment.max_batch == 1
    node.reserved_bytes["s"], node.shared_parts["s"] = first
    assert node.added_bytes("t", need(base)) == pytest.approx(JOB_BYTES, abs=MB)
    assert node.added_bytes("t", need(other_base)) == pytest.approx(JOB_BYTES + 100 * MB, abs=MB)


def test_memory_is_reserved_for_the_machines_that_a_source_reports(monkeypatch):
    world = FedWorld(monkeypatch)
    world.serve_sources()
    before = reserved(world)
    for machines, covered in ((1, 0), (90, 100), (10, 100), (10**9, 275)):
        world.reports[NODE] = (replace(live_source(NODE), machines=machines),)
        world.wait(25.0)
        assert reserved(world) - before == covered * MACHINE_BYTES


class SmallWorld(ServingWorld):
    """node-1 has memory for one version, and gets ten requests a second. Any other node has plenty."""

    def __init__(self, nodes: int = 1, sealed: bool = False, **profile) -> None:
        super().__init__(nodes, sealed=sealed)
        self.nodes[NODE].profile = replace(self.nodes[NODE].profile, **{"memory_bytes": 600 * MB} | profile)
        self.replies = Counter()
        self.serve(self.add_model(memory_bytes=LARGE, card=BUILT_IN))
        self._ask()

    def _ask(self) -> None:
        for name, node in self.nodes.items():
            if name.startswith("node"):
                node.send_request("s", REQUEST, self._count)
        self.kernel.after(0.1, self._ask)

    def _count(self, reply) -> None:
        self.replies[reply.version if isinstance(reply, InferAnswer) else getattr(reply, "reason", None)] += 1

    def roll_out(self, content: bytes = b"second", fields: dict | None = None, **policy) -> SmallWorld:
        model = self.add_model(content, **{"memory_bytes": LARGE, "card": BUILT_IN} | (fields or {}))
        self.request("rollout.start", job="s", model=model, policy=policy)
        return self

    @property
    def rollout(self):
        return self.coordinator.ask(ReadRollout())

    def settle(self):
        self.wait_until(lambda: self.rollout.phase in ENDED_ROLLOUT_PHASES)
        self.wait(3.0)
        return self.rollout


@pytest.fixture
def sessions_at_load(monkeypatch) -> list[int]:
    """For each load, how many sessions were still alive."""
    alive, counts, open_session = weakref.WeakSet(), [], StandinSessions.open

    def counting_open(*arguments):
        counts.append(len(alive))
        alive.add(session := open_session(*arguments))
        return session

    monkeypatch.setattr(StandinSessions, "open", counting_open)
    return counts


def test_room_for_a_second_version_is_reserved_only_during_a_rollout():
    world = SmallWorld(memory_bytes=800 * MB)
    assert reserved(world) == ONE_VERSION
    world.roll_out(min_requests=20)
    assert reserved(world) == ONE_VERSION + LARGE
    assert "in place" not in world.settle().line and reserved(world) == ONE_VERSION
    world.request("rollout.steer", job="s", action="rollback")
    assert reserved(world) == ONE_VERSION + LARGE
    assert world.settle().answering == {1: 1} and reserved(world) == ONE_VERSION


@pytest.mark.parametrize("sealed", [False, True])
def test_a_small_node_swaps_in_place_and_back_without_losing_a_request(sessions_at_load, sealed):
    world = SmallWorld(sealed=sealed).roll_out(canary=0)
    assert reserved(world) == ONE_VERSION
    assert (
        world.settle().line == "m:2 has replaced m:1; swapped in place on node-1, for lack of memory for both versions"
    )
    world.request("rollout.steer", job="s", action="rollback")
    assert world.settle().answering == {1: 1}
    assert world.replies.keys() == {1, 2} and sessions_at_load == [0, 0, 0]


def test_the_old_version_returns_if_the_new_one_does_not_load(sessions_at_load):
    world = SmallWorld().roll_out(b"standin:broken", canary=0)
    end = world.settle()
    assert (end.phase, end.answering) == ("rolled_back", {1: 1}) and "it is not a model" in end.line
    assert world.replies.keys() == {1} and sessions_at_load == [0, 0, 0]


def test_the_new_version_returns_if_a_rollback_cannot_load_the_old_one(monkeypatch):
    world = SmallWorld().roll_out(canary=0)
    world.settle()
    open_session = StandinSessions.open
    monkeypatch.setattr(
        StandinSessions,
        "open",
        lambda backend, content, *rest: open_session(backend, content.replace(b"first", b"standin:broken"), *rest),
    )
    world.request("rollout.steer", job="s", action="rollback")
    end = world.settle()
    assert (end.answering, end.not_rolled_back) == ({2: 1}, (NODE,)) and world.replies.keys() == {1, 2}


def test_a_request_that_has_waited_is_checked_against_the_new_inputs():
    wider = replace(SIGNATURE, inputs=(TensorSpec("input", "FP32", (-1, 5)),))
    world = SmallWorld().roll_out(fields={"signature": wider}, breaking=True, canary=0)
    assert world.settle().answering == {2: 1} and world.replies.keys() == {1, "bad_input"}


@pytest.mark.parametrize("policy", [{}, {"min_agreement": 0.9}, {"labels": {}}])
def test_no_gate_is_left_out_for_lack_of_room(policy):
    world = SmallWorld().roll_out(**policy)
    world.wait(30.0)
    status = world.rollout
    assert status.stalled and "waits for your decision" in status.line and status.answering == {1: 1}
    assert "`fogctl rollout m --promote`" in status.advice and world.replies.keys() == {1}
    world.request("rollout.steer", job="s", action="promote")
    assert "no gate has compared them" in world.settle().line and world.replies.keys() == {1, 2}


def test_the_gates_begin_once_there_is_room():
    world = SmallWorld(memory_bytes=800 * MB)
    world.serve(world.add_model(name="other"), "other")
    world.request("rollout.start", job="s", model=world.add_model(b"2", memory_bytes=LARGE), policy={"min_requests": 9})
    assert world.coordinator.ask(ReadRollout("s")).stalled
    world.request("job.stop", job="other")
    end = world.settle()
    assert end.line == "m:2 has replaced m:1" and end.counts.requests >= 9


@pytest.mark.parametrize(("content", "version"), [(b"second", 2), (b"standin:contrary", 1)])
def test_a_node_with_room_is_the_canary_for_a_small_one(content, version):
    world = SmallWorld(2).roll_out(content, canary=1.0, min_requests=20)
    assert world.rollout.canaries == ("node-2",)
    end = world.settle()
    assert end.answering == {version: 2} and "no gate" not in end.line and world.replies.keys() == {1, version}


def test_a_version_is_refused_only_if_it_does_not_fit_alone():
    world = SmallWorld()
    too_large = world.add_model(b"large", memory_bytes=2 * LARGE, card=BUILT_IN)
    assert "node-1: another 300 MB needed even in place" in world.expect_refusal(
        "rollout.start", job="s", model=too_large
    )
    memory = SessionMemory(load_bytes=LARGE, held_bytes=LARGE, row_bytes=20 * MB)
    assert world.roll_out(fields={"memory": memory}, canary=0).settle().answering == {3: 1}
    assert "batches are limited to 8" in world.servers()[NODE].note


def test_a_rollout_to_a_pushed_file_restarts_only_the_workers_that_get_it():
    world = SmallWorld(2, memory_bytes=800 * MB)
    workers = {name: world.nodes[name].workers["s"] for name in (NODE, "node-2")}
    assert world.roll_out(b"standin:contrary", {"card": None}, min_requests=20).settle().phase == "rolled_back"
    assert sum(world.nodes[name].workers["s"] is worker for name, worker in workers.items()) == 1
    assert world.roll_out(fields={"card": None}, min_requests=20).settle().answering == {3: 2} and not shares(world)
