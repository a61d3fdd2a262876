"""A model that fits none of some equal boards, served across them with real sessions."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.wire.data.consent import NodeAllowList, RowPolicies
from fog_coordinator.serving.segment_nodes import block_capacity_bytes
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal
from fog_learning.serving.inference.split_settings import blocks_memory_bytes, joint_memory_bytes, streaming_bytes
from fog_sim.links import Fleet, NodeModel
from fog_sim.shape import NodeSpec
from support.exported import small_export
from support.serving import serving_job
from support.split import FAST, SHAPE, SplitWorld, picture_request

pytest.importorskip("onnxruntime")
FLEET = Fleet(link=FAST, node=NodeModel(flops=2e7, op_overhead_s=1e-5))


@cache
def deep(seed=0):
    """24 blocks, of which all but the first and the last are alike."""
    return small_export(seed, shape=SHAPE, model={"name": "mlp", "hidden": [160] * 23})


class Boards(SplitWorld):
    """Each board has room for `blocks` of the model's blocks. The cloud's node has none.

    `entries` gives that number for each of the first boards, which take the requests.
    """

    def __init__(self, count, blocks, entries=(), **entry_profile):
        super().__init__(tuple(NodeSpec(f"pi-{n + 1}", "edge", "home") for n in range(count)), FLEET)
        rooms = {f"pi-{n + 1}": each for n, each in enumerate(entries or [blocks])}
        self.room_bytes = {
            name: int(1.06 * blocks_memory_bytes(deep().export, range(1, rooms.get(name, blocks) + 1)))
            for name in self.nodes
        }
        for name, node in self.nodes.items():
            memory = SERVING_WORKER_BYTES + (self.room_bytes[name] if name.startswith("pi") else -1)
            fields = entry_profile if name == "pi-1" else {}
            node.profile = replace(node.profile, memory_bytes=memory, memory_free_bytes=memory, **fields)
        self.add_export(deep())
        self.submit(serving_job(method={"name": "serve", "cut": "auto"}, nodes={"select": {"names": [*rooms]}}))
        self.wait_until(lambda: all(self.cut(name).settled for name in rooms))
        self._watch_memory()

    def _watch_memory(self):
        for name, node in self.nodes.items():
            host = node.workers["s"].core.host if "s" in node.workers else None
            for task in host._host_state.tasks.values() if host else ():
                loader = task.machine.blocks
                spans = [(loader.releases[span.version], range(span.first, span.end)) for span in loader.loaded]
                held = [
                    (each.export, blocks) for each, blocks in spans if not (each.split.streams and len(blocks) == 24)
                ]
                assert joint_memory_bytes(held) <= self.room_bytes[name], name
        self.kernel.after(0.25, self._watch_memory)

    def stages(self):
        """Return the blocks of each node, in the chain's order."""
        return {part.rpartition(" on ")[2]: part.rpartition(" on ")[0] for part in self.cut().taken.split(", ")}

    def right_versions(self):
        """Return the version of each answer since the last call, or the reason of a refusal."""
        replies, self.replies = self.replies, []
        for request, reply in replies:
            if isinstance(reply, InferAnswer):
                rows = np.frombuffer(request.inputs[0].data, np.float32).reshape(-1, *SHAPE)
                expected = whole(reply.version).run({"input": rows})[0].ravel()
                np.testing.assert_allclose(np.frombuffer(reply.outputs[0].data, np.float32), expected, atol=1e-5)
        return {reply.reason if isinstance(reply, InferRefusal) else reply.version for _, reply in replies}

    def roll_out(self, **policy):
        self.request("rollout.start", job="s", model=self.add_export(deep(1)), policy={"min_requests": 2, **policy})
        self.wait_until(lambda: self.request("rollout.status", job="s")["phase"] in ("done", "rolled_back"))
        return self.request("rollout.status", job="s")


@cache
def whole(version):
    return ProbeSession(deep(version - 1).full_model_bytes)


def test_boards_of_one_tier_share_a_model_evenly_and_each_fetches_only_its_blocks():
    world = Boards(5, blocks=11)
    assert next(iter(world.stages())) == "pi-1" and len(world.stages()) == 4
    held = {
        name: [file for file in deep().export.blocks.values() if file.digest in node.disk.files.contents]
        for name, node in world.nodes.items()
    }
    assert max(map(len, held.values())) <= 7 and sum(map(len, held.values())) == 24
    world.start_clients(clients=6, pause_s=0.0)
    world.wait(5.0)
    assert world.right_versions() == {1}


def test_a_model_gets_as_many_boards_as_it_needs():
    assert len(Boards(9, blocks=4).stages()) >= 6


def test_stages_overlap_so_that_a_chain_answers_at_the_pace_of_the_slowest():
    def rows_per_second(clients):
        world = Boards(4, blocks=11)
        world.start_clients(clients, pause_s=0.0)
        world.wait(10.0)
        return sum(request.inputs[0].shape[0] for request, _ in world.replies) / 10

    assert rows_per_second(clients=12) > 3 * rows_per_second(clients=1)


@pytest.mark.parametrize(("count", "fault"), [(5, "power_loss"), (4, "kill_worker"), (4, "power_loss")])
def test_a_lost_stage_moves_to_the_spare_or_else_the_others_take_its_blocks(count, fault):
    world = Boards(count, blocks=9)
    before = world.stages()
    world.start_clients(clients=3)
    lost = list(before)[2]
    world.inject_fault(fault, lost, 1000.0)
    world.wait(15.0)
    assert world.right_versions() <= {1, "deadline", "not_ready"}
    world.wait(2.0)
    assert world.right_versions() == {1}
    after = world.stages()
    if fault == "kill_worker":
        assert after == before
    else:
        assert lost not in after
        assert [*after.values()] == [*before.values()] if count == 5 else len(after) == 3


@pytest.mark.parametrize("blocks", [pytest.param(9, marks=pytest.mark.slow), 16], ids=["swap", "side by side"])
def test_a_rollout_keeps_its_gates_although_no_board_holds_a_version(blocks):
    world = Boards(4, blocks)
    world.start_clients(clients=1)
    world.roll_out(max_slowdown=0.5, min_agreement=0.0)
    assert world.request("rollout.status", job="s")["phase"] == "rolled_back"
    world.wait(5.0)
    assert world.right_versions() == {1}
    world.request("rollout.start", job="s", model="m:2", policy={"min_requests": 2, "min_agreement": 0.0})
    world.wait_until(lambda: world.request("rollout.status", job="s")["phase"] == "done")
    world.wait(5.0)
    assert world.right_versions() == {1, 2}
    world.request("rollout.steer", job="s", action="rollback")
    world.wait_until(lambda: world.request("rollout.status", job="s")["phase"] == "rolled_back")
    world.wait(5.0)
    assert world.right_versions() == {1, 2}
    world.wait(2.0)
    assert world.right_versions() == {1}


def test_a_swap_without_canaries_waits_until_every_stage_has_its_blocks():
    world = Boards(4, blocks=9)
    slow = world.nodes[list(world.stages())[-1]]
    slow.port.link = replace(FAST, down_bytes_s=4e4)  # 15 s for its blocks
    world.start_clients(clients=1)
    assert world.roll_out(canary=0.0)["phase"] == "done"
    world.wait(2.0)
    assert world.right_versions() == {1, 2}


def test_a_chain_stays_within_the_entrys_consent():
    allowed = NodeAllowList(nodes=("pi-3", "pi-5"))
    world = Boards(5, blocks=10, rows=RowPolicies(rows_to=NodeAllowList(), activations_to=allowed))
    assert world.stages().keys() == {"pi-1", "pi-3", "pi-5"}
    assert isinstance(world.infer("pi-1", picture_request()), InferAnswer)


def test_unequal_entries_share_the_cuts_that_suit_the_smallest():
    world = Boards(5, blocks=9, entries=(12, 4))
    assert world.cut("pi-2").taken == world.cut("pi-1").taken.replace("pi-1", "pi-2")


def test_a_reservation_beyond_a_boards_memory_gives_it_no_more_room():
    world = Boards(4, blocks=9)
    core = world.coordinator.core
    job, node = core.job_table["s"].job, core.node_table.get("pi-2")
    node.reserved_bytes[job.id] = 2 * node.profile.memory_bytes  # as for two versions, of which one is crowded out
    assert block_capacity_bytes(job, node) == pytest.approx(world.room_bytes["pi-2"], abs=1)


def test_a_version_whose_largest_block_does_not_fit_beside_the_entrys_blocks_is_not_compared():
    world = Boards(4, blocks=9)
    wider = small_export(1, shape=SHAPE, model={"name": "mlp", "hidden": [*[160] * 10, 290, 290, *[160] * 5]})
    assert streaming_bytes(wider.export) < world.room_bytes["pi-1"]
    refusal = world.expect_refusal("rollout.start", job="s", model=world.add_export(wider), policy={})
    assert "pi-1 would lack the memory" in refusal


def test_an_entry_that_takes_over_blocks_during_a_canary_stops_comparing_if_it_lacks_the_room():
    world = Boards(4, blocks=9)
    world.request("rollout.start", job="s", model=world.add_export(deep(1)))

    def streams():
        return any(each.split.streams for each in world.nodes["pi-1"].core.jobs["s"].desired.deployment.releases)

    world.wait_until(streams)
    world.inject_fault("power_loss", list(world.stages())[2], 1000.0)
    world.wait_until(lambda: not streams())
    world.wait(3.0)
    assert len(world.stages()) == 3 and isinstance(world.infer("pi-1", picture_request()), InferAnswer)
