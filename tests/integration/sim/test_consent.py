"""Rows move between nodes only with the consent of the job, the sender, the receiver and the coordinator.

The plan here tries to send rows from every node to every other. A tap at the broker recognises rows by their content.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import permutations
from typing import Any, Final

import pytest
import torch
from msgspec.structs import replace

from fog_common.wire import topics
from fog_common.wire.data.consent import NodeAllowList, RowPolicies, RowPolicy
from fog_learning.core.backend import Backend, OpResult
from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import JobFile
from fog_sim.costs import OpCosts, torch_backend
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from support.few import tiered_cases

NODES: Final = ("node-1", "node-2", "node-3")
"""The nodes in slot order. The first two share a site."""
ALL: Final = frozenset(permutations(NODES, 2))
NOBODY: Final = NodeAllowList()
SPEC: Final[dict[str, Any]] = {
    "name": "rows",
    "method": {"name": "network_aware", "local_steps": 2},
    "model": {"name": "mlp", "hidden": [8]},
    "data": {"arrive": {"intervals": 6}, "train_limit": 300},
    "train": {"rounds": 3},
    "evaluation": {"where": "none"},
}


class Tapped(Simulation):
    """A fleet whose plan makes each slot send most of its rows to the others.

    `policy` is that of the data nodes. With `deaf`, the ops are not told where rows may not go.
    """

    def __init__(self, policy: RowPolicies, deaf: bool = False) -> None:
        self.known: dict[bytes, str] = {}
        """Row -> node that owns it."""
        self.moved: set[tuple[str, str]] = set()
        """(owner, node to which a message with one of its rows went)"""
        self.arrived = 0
        """Rows."""
        self.examples = 0
        """Processed rows, as the job's history says."""
        self._deaf = deaf
        super().__init__(
            len(NODES), chaos.SLOW, self._opened, seed=1, tiers=lambda index: ("edge", f"hall-{index // 2}")
        )
        for name in NODES:
            self.nodes[name].profile = replace(self.nodes[name].profile, rows=policy)

    def _opened(self, job: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, OpCosts]:
        backend, costs = torch_backend(job, slots, roster_size)
        plain, rows = backend.run, backend.rows  # type: ignore[attr-defined]

        def run(op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
            self.known = self.known or {
                row.numpy().tobytes(): name for slot, name in enumerate(NODES) for row in rows.train(slot).x
            }
            if op != "receive_rows":
                return plain(op, task, inputs, numbers)
            others = torch.tensor([slot for slot in range(len(NODES)) if slot != numbers["slot"]])
            flows = Weights(
                {
                    "to": others,
                    "sent": torch.full((2,), 0.4, dtype=torch.float64),
                    "discarded": torch.zeros((), dtype=torch.float64),
                }
            )
            visible_inputs = {name: value for name, value in inputs.items() if not (self._deaf and name == "may_move")}
            outputs, counts = plain(op, task, {**visible_inputs, "flows": flows}, numbers)
            self.arrived += int(counts["arrived"])
            return outputs, counts

        backend.run = run  # type: ignore[method-assign]
        return backend, costs

    def _trace_message(self, topic: str, payload: bytes) -> None:
        super()._trace_message(topic, payload)
        content = bytes(payload)
        if owners := {owner for row, owner in self.known.items() if row in content}:
            self.moved |= {(owner, topics.parse(topic).target) for owner in owners}


def run_job(
    share: Any = "fleet", policy: RowPolicies = RowPolicies(), rights: tuple[str, ...] | None = None, deaf: bool = False
) -> Tapped:
    """A fleet after a job. rights: of the nodes with data; None: all."""
    world = Tapped(policy, deaf)
    world.kernel.run(3.0)
    for index, name in enumerate(NODES if rights is not None else ()):
        assert not world.coordinator.request(
            "node.set", node=name, tier="edge", site=f"hall-{index // 2}", rights=list(rights or ())
        ).exit_code
    movement = {"movement": "none"} if share == "none" else {}
    name = world.submit({**SPEC, "privacy": {"share_samples": share}, "method": {**SPEC["method"], **movement}})
    shown: set[tuple[str, str]] = set()
    while (status := world.coordinator.request("job.status", job=name).body)["state"] not in ("finished", "failed"):
        shown |= {(entry["sender"], receiver) for entry in status["rows_stay"] for receiver in entry["receivers"]}
        world.kernel.run(world.kernel.now + 1.0)
    assert status["state"] == "finished", status["line"]
    world.examples = sum(entry["examples"] for entry in status["history"])
    assert shown == ALL - world.moved, "the status names the pairs between which nothing moved, and no others"
    return world


@pytest.mark.parametrize("deaf", [False, True])
def test_rows_move_between_all_nodes_if_everyone_consents(deaf: bool):
    assert run_job(rights=("see_samples",), deaf=deaf).moved == ALL


@pytest.mark.parametrize("deaf", [False, True])
@pytest.mark.parametrize(
    "refusing",
    [
        {"policy": RowPolicies(rows_to=NOBODY)},
        {"policy": RowPolicies(rows_from=NOBODY)},
        {"policy": RowPolicies(datasets={"digits": RowPolicy(rows_to=NOBODY)})},
        {"rights": ("hold_copies",)},
    ],
    ids=["sender", "receiver", "dataset", "right"],
)
def test_any_single_refusal_keeps_every_row_on_its_node(refusing: dict[str, Any], deaf: bool):
    world = run_job(**refusing, deaf=deaf)
    assert world.moved == set()
    assert deaf or world.examples == world.arrived > 0, "rows that may not move are processed where they are"


@pytest.mark.parametrize(
    ("share", "moved"),
    [
        ("none", set()),
        ("site", {("node-1", "node-2"), ("node-2", "node-1")}),
        (["node-2"], {("node-1", "node-2"), ("node-3", "node-2")}),
    ],
    ids=["none", "site", "nodes"],
)
def test_rows_go_only_where_the_job_shares_them(share: Any, moved: set[tuple[str, str]]):
    assert run_job(share).moved == moved


def test_a_refusal_for_another_data_set_counts_for_that_one_only():
    assert run_job(policy=RowPolicies(datasets={"gait": RowPolicy(NOBODY, NOBODY)})).moved == ALL


def test_withdrawing_a_right_stops_rows_to_that_node_but_not_the_job():
    world = Tapped(RowPolicies())
    name = world.submit(
        {
            **SPEC,
            "train": {"rounds": 12},
            "data": {"arrive": {"intervals": 24}, "train_limit": 300},
            "privacy": {"share_samples": True},
        }
    )

    def status() -> dict[str, Any]:
        world.kernel.run(world.kernel.now + 1.0)
        return world.coordinator.request("job.status", job=name).body

    while world.moved != ALL:
        assert status()["state"] != "finished"
    view, begun = status()["view"], status()["round"]
    assert not world.coordinator.request(
        "node.set", node="node-2", tier="edge", site="hall-0", rights=["hold_copies"]
    ).exit_code
    while any(
        worker.core.host.view == view
        for node in world.nodes.values()
        for worker in node.workers.values()
        if worker.core.host is not None
    ):
        world.kernel.run(world.kernel.now + 0.01)
    world.kernel.run(world.kernel.now + chaos.SLOW.link.latency_s)  # what had left before is with the broker then
    world.moved.clear()
    shown = status()
    assert {(pair["sender"], receiver) for pair in shown["rows_stay"] for receiver in pair["receivers"]} == {
        ("node-1", "node-2"),
        ("node-3", "node-2"),
    }
    while (shown := status())["state"] != "finished":
        assert shown["state"] == "running"
    assert world.moved == {pair for pair in ALL if pair[1] != "node-2"}
    assert begun < 8 and {entry["updates"] for entry in shown["history"]} == {3}


TO_FEW: Final = RowPolicy(rows_to=NodeAllowList(nodes=("cloud-1", "node-2")))
KEEPER: Final = "cloud-1"
"""Node of the task that keeps shared rows."""


@pytest.mark.parametrize("method", tiered_cases(["fedavg", "fog"], 1, 1))
@pytest.mark.parametrize(
    ("policy", "moved"),
    [
        (RowPolicies(), {*ALL, *((name, KEEPER) for name in NODES)}),
        (
            RowPolicies(TO_FEW.rows_to),
            {("node-1", "node-2"), ("node-3", "node-2"), *((name, KEEPER) for name in NODES)},
        ),
        (RowPolicies(NOBODY), set()),
    ],
    ids=["all", "to one", "to nobody"],
)
def test_shared_rows_go_only_to_nodes_to_which_their_owners_consent(
    method: str, policy: RowPolicies, moved: set[tuple[str, str]]
):
    world = Tapped(policy)
    spec = {
        **SPEC,
        "method": {"name": method},
        "data": {"shared": {"part": 0.1}, "train_limit": 300},
        "train": {"rounds": 12},
    }
    status = world.run(world.submit({**spec, "privacy": {"share_samples": True}}), 600.0)
    assert status["state"] == "finished" and {(owner, to) for owner, to in world.moved if owner != to} == moved
