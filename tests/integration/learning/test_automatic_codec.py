"""`compression.up: auto` in the simulator: federated evaluation, links that change, and exact repeats."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace
from safetensors.numpy import load

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control.task_progress import CodecChange
from fog_learning.compression.reference_model import ReferenceModel
from fog_learning.compression.vectors import digest_of
from fog_sim.costs import torch_backend
from fog_sim.links import LAN, Fleet, LinkModel, NodeModel, TierModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from foglearn.simulation import simulated_results

THIN = replace(LAN, up_bytes_s=2e4, down_bytes_s=2e4)
NODES = (
    NodeSpec("far", "thing", "a"),
    NodeSpec("near", "edge", "a"),
    NodeSpec("other", "edge", "b"),
    NodeSpec("head-a", "fog", "a"),
    NodeSpec("head-b", "fog", "b"),
)
STAR: dict[str, Any] = {"method": {"name": "fedavg", "local_steps": 3}}
TREE: dict[str, Any] = {
    "method": {"name": "fog", "local_steps": 3},
    "topology": {"layers": [{"on": "fog"}]},
}
DENSE = {"up": "auto", "sparse": False}


class Outcome(NamedTuple):
    records: list[RoundRecord]
    digest: int

    @property
    def changes(self) -> list[CodecChange]:
        return [change for record in self.records for change in record.codecs]

    @property
    def round_seconds(self) -> np.ndarray:
        return np.diff([0.0, *(record.closed_at for record in self.records)])


def run(links: dict[int, LinkModel], rounds: int, **sections: Any) -> Outcome:
    """Run a job in which the node `far` has each of `links` once that round has closed."""
    fleet = Fleet(link=LAN, tiers={"thing": TierModel(link=links[0])}, node=NodeModel(op_overhead_s=0.05))
    world = Simulation(NODES, fleet, torch_backend)
    on_checkpoint_written = world.on_checkpoint_written

    def change_link(node: str, record: Any, replica: bool) -> None:
        on_checkpoint_written(node, record, replica)
        if record.task == "server" and not replica and record.label in links:
            world.nodes["far"].port.link = links[record.label]

    world.on_checkpoint_written = change_link  # type: ignore[method-assign]
    job = world.submit(
        {
            "name": "a",
            "model": {"name": "mlp", "hidden": [128]},
            "data": {"name": "digits", "partition": {"kind": "shards"}},
            "train": {"rounds": rounds, "lr": 0.1},
            "nodes": {"select": {"tier": ["thing", "edge"]}},
            **sections,
        }
    )
    assert world.run(job, 600.0)["state"] == "finished"
    assert world.coordinator.core is not None
    results, read = simulated_results(world, job)
    tensors = load(bytes(read(results[""].digest)))
    return Outcome(
        [closed.record for closed in world.coordinator.core.job_table[job].history.rounds_after(0)],
        digest_of(tensors),
    )


@pytest.mark.parametrize("shape", [STAR, TREE], ids=["star", "tree"])
def test_all_nodes_evaluate_the_stored_model_and_it_is_nearly_exact(
    shape: dict[str, Any], monkeypatch: pytest.MonkeyPatch
):
    advance, sent = ReferenceModel.on_advanced, list[tuple[int, float]]()

    def note_model(self: ReferenceModel, *outputs: Any) -> None:
        advance(self, *outputs)
        sent.append((self.current.digest, self.residual_norm))

    monkeypatch.setattr(ReferenceModel, "on_advanced", note_model)
    outcome = run({0: THIN}, 4, **shape, compression=DENSE, evaluation={"where": "federated"})
    assert [change.codec for change in outcome.changes] == ["quantize 4"]
    assert outcome.round_seconds.max() < 1.5  # a full model alone takes 1.9 s each way
    assert all("accuracy" in record.numbers for record in outcome.records)
    *_, (_, error_before), (digest, error) = sent
    assert (len(sent), digest) == (4, outcome.digest)
    assert error < error_before / 10


@pytest.mark.parametrize("shape", [STAR, TREE], ids=["star", "tree"])
def test_the_codec_follows_a_link_in_both_directions_and_sends_no_full_model_for_it(shape: dict[str, Any]):
    outcome = run({0: THIN, 4: LAN, 24: THIN}, 32, **shape, compression=DENSE)
    task = outcome.changes[0].tasks[0]
    codecs = [
        [change.codec for change in outcome.changes if change.round <= number and task in change.tasks][-1]
        for number in (4, 24, 28)
    ]
    assert codecs == ["quantize 2", "none", "quantize 2"]
    assert (outcome.round_seconds > 1.5).sum() <= 2  # the two rounds that show the link to be thin again


@pytest.mark.parametrize("compression", [DENSE, {"up": "auto"}], ids=["dense", "sparse"])
@pytest.mark.parametrize("shape", [STAR, TREE], ids=["star", "tree"])
def test_a_schedule_repeats_a_job_bit_for_bit_on_other_links(shape: dict[str, Any], compression: dict[str, Any]):
    if shape is TREE and compression is not DENSE:
        shape = {**TREE, "topology": {"layers": []}}  # this choice sees only the links to the root's members
    first = run({0: LAN, 2: THIN}, 8, **shape, compression=compression)
    assert first.changes[-1].round > 2
    again = run(
        {0: THIN, 2: LAN}, 8, **shape, compression={**compression, "schedule": msgspec.to_builtins(first.changes)}
    )
    assert again.changes == first.changes
    assert again.digest == first.digest
