"""Disks in placement: room for a large model, and SD cards."""

from __future__ import annotations

import os
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from fog_agent.shared.config import AgentConfig
from fog_agent.shared.hardware_probes import on_sd_card
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import worker_bytes
from fog_learning.core.costs.demands import TORCH_FREE_WORKER_BYTES
from fog_learning.validation.job_reader import job_from
from support.stand_ins import CoordinatorWorld, FakeNode

LARGE = {"model": {"name": "mlp", "hidden": [4962, 4962]}, "data": {"name": "digits"}, "evaluation": {"where": "none"}}
"""A job whose model takes 100 MB."""


@dataclass
class Board(FakeNode):
    room: int = 10**10
    sd_card: bool = False

    @property
    def profile(self):
        return replace(
            super().profile,
            disk_free_bytes=self.room,
            sd_card=self.sd_card,
            memory_bytes=1 << 32,
            memory_free_bytes=1 << 32,
        )


def placed(*nodes):
    world = CoordinatorWorld(*nodes)
    world.run(1.0)
    world.submit(**LARGE)
    world.run(3.0)
    return world


def test_the_server_goes_where_its_checkpoints_have_room():
    assert (
        placed(
            Board("cloud-1", "cloud", "cloud", room=10**8), Board("cloud-2", "cloud", "cloud"), Board("pi-1")
        ).live_tasks()["server"]
        == "cloud-2"
    )


def test_a_job_without_disk_space_waits_and_shows_needed_and_free_space():
    assert (
        "300 MB of disk needed, 100 MB free"
        in placed(Board("cloud-1", "cloud", "cloud", room=10**8), Board("pi-1", room=10**8)).status()["line"]
    )


@pytest.mark.parametrize(
    ("second", "holder"),
    [({}, "pi-2"), ({"site": "far"}, "pi-2"), ({"sd_card": True}, "pi-1"), ({"room": 10**8}, "pi-1")],
)
def test_replicas_avoid_an_sd_card_if_another_disk_has_room(second, holder):
    world = placed(Board("cloud-1", "cloud", "hall"), Board("pi-1", site="hall", sd_card=True), Board("pi-2", **second))
    assert world.status()["buddies"] == {"server": holder}


def test_a_server_without_torch_shares_only_its_small_interpreter_with_a_trainer():
    needs = planner.requirement_options(job_from({"name": "a", "method": {"name": "fedavg"}, **LARGE}), 2)[
        0
    ].memory.values()
    assert worker_bytes(needs) == sum(needs) - TORCH_FREE_WORKER_BYTES


@pytest.mark.parametrize(
    ("device", "below", "wears"), [("mmcblk0p2", "", True), ("nvme0n1p1", "", False), ("dm-0", "mmcblk0p2", True)]
)
def test_an_sd_card_is_detected_unless_the_configuration_overrides_it(tmp_path, device, below, wears):
    (tmp_path / device / "slaves" / below).mkdir(parents=True)
    (links := tmp_path / "sys/dev/block").mkdir(parents=True)
    (links / f"{os.major(tmp_path.stat().st_dev)}:{os.minor(tmp_path.stat().st_dev)}").symlink_to(tmp_path / device)
    assert on_sd_card(AgentConfig(node="pi"), tmp_path, tmp_path) == wears
    assert on_sd_card(AgentConfig(node="pi", sd_card=not wears), tmp_path, tmp_path) != wears
