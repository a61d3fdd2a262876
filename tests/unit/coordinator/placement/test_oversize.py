"""What `plan` says of memory and of a chain, and how a model that fits no node is refused."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
import yaml
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.plans import PROPOSED_CUT
from fog_common.wire.api.requests import PlanJob
from fog_common.wire.control.messages import Profile, WorkerState
from fog_common.wire.control.preflight_findings import BlockReport
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.export_job import export_job_spec
from fogctl.show.chain import chain_lines
from support.stand_ins import CoordinatorWorld, FakeNode

WIDE = {"name": "digits", "method": {"name": "fedavg"}, "model": {"name": "mlp", "hidden": [64, 8000, 8000]}}
WIDE["data"] = {"name": "digits"}
CUSTOM = WIDE | {"model": {"import": "support.modules:Residual", "input_shape": [64], "classes": 10}}
BLOCKS = (
    BlockReport("stem", (64,), (8,), 1000, 1000),
    BlockReport("body", (8,), (8,), 60_000_000, 9_000_000),
    BlockReport("head", (8,), (10,), 90, 200),
)


@dataclass
class Sized(FakeNode):
    memory_mb: int = 600
    free_mb: int = 0
    blocks: tuple[BlockReport, ...] = ()

    @property
    def profile(self) -> Profile:
        free_mb = self.free_mb or self.memory_mb
        return replace(super().profile, memory_bytes=self.memory_mb * 10**6, memory_free_bytes=free_mb * 10**6)

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        return replace(super()._worker(name, incarnation), blocks=self.blocks)


def fleet(*boards: Sized, **cloud: Any) -> CoordinatorWorld:
    world = CoordinatorWorld(Sized("cloud-1", "cloud", "cloud", **{"memory_mb": 8000, **cloud}), *boards)
    world.run(1.0)
    return world


@pytest.mark.parametrize("method", ["fedavg", "gossip"])
@pytest.mark.parametrize(("spec", "blocks"), [(WIDE, ()), (CUSTOM, BLOCKS)])
def test_a_model_that_fits_no_node_is_refused_with_a_cut_that_can_be_pasted(
    method: str, spec: dict[str, Any], blocks: tuple[BlockReport, ...]
):
    world = fleet(Sized("pi-1"), Sized("pi-2", memory_mb=500))
    reply = world.ask("job.plan", spec=spec | {"method": {"name": method}}, blocks=msgspec.to_builtins(blocks))
    assert reply.exit_code == 4 and "the largest node with data, pi-1, has 600 MB" in reply.error
    chain = world.query(PlanJob(spec | yaml.safe_load(reply.error.split("`")[1]), blocks)).chain
    front, trunk = chain.parts
    assert front.memory_bytes <= 500e6 < trunk.memory_bytes
    assert reply.error.endswith(
        f"which gives {front.span} on pi-1, pi-2 ({front.memory_bytes / 1e6:.0f} MB), "
        f"{trunk.span} on cloud-1 ({trunk.memory_bytes / 1e6:.0f} MB)"
    )


def test_the_refusal_says_so_if_no_chain_fits_either():
    error = fleet(Sized("pi-1"), memory_mb=300).ask("job.plan", spec=WIDE).error
    assert f"{PROPOSED_CUT}, though no chain fits now: " in error


@pytest.mark.parametrize(
    ("boards", "keys", "is_refused"),
    [
        ([Sized("pi-1")], {}, True),
        ([Sized("pi-1"), Sized("pi-2", memory_mb=4000)], {}, False),
        ([Sized("pi-1", memory_mb=4000, free_mb=600)], {}, False),
        ([Sized("pi-1")], {"resources": {"memory_mb": 500}}, False),
        ([Sized("pi-1")], {"nodes": {"select": {"names": ["pi-1", "unseen"]}}}, False),
        ([], {}, False),
    ],
)
def test_submit_refuses_only_if_waiting_cannot_help(boards: list[Sized], keys: dict[str, Any], is_refused: bool):
    world = fleet(*boards)
    assert world.ask("job.submit", spec=WIDE | keys).error.endswith(PROPOSED_CUT) == is_refused
    assert len(world.reply_body("job.list")["jobs"]) == (not is_refused)


@pytest.mark.parametrize(("frozen", "state"), [(0, "failed"), (29_900_000, "running")])
def test_a_module_that_only_a_node_has_measured_is_refused_before_training(frozen: int, state: str):
    world = fleet(Sized("pi-1"), blocks=(BlockReport("all", (64,), (10,), 30_000_000, 1000, frozen),))
    world.reply_body("job.submit", spec=CUSTOM | {"train": {"optimizer": "adam"}})
    world.run(4.0)
    assert world.status()["state"] == state
    assert (PROPOSED_CUT in world.status()["line"]) == (state == "failed")


@pytest.mark.parametrize("method", ["fedavg", "gossip", "fog"])
def test_every_method_has_a_memory_figure_for_a_measured_module(method: str):
    world = fleet(Sized("pi-1", memory_mb=16000), Sized("pi-2", memory_mb=16000))
    spec = CUSTOM | {"method": {"name": method}}
    assert world.query(PlanJob(spec)).memory_bytes == {}
    assert max(world.query(PlanJob(spec, BLOCKS)).memory_bytes.values()) > 250e6 + 2 * 4 * 60e6


@pytest.mark.parametrize(
    ("method", "parts"),
    [
        ({"name": "fcddt", "cut": 2}, {"front": "fc1 to fc2", "trunk": "fc3 to head"}),
        ({"name": "fcddt", "cut": 1, "u_shaped": True}, [("front", "fc1"), ("trunk", "fc2 to fc3"), ("front", "head")]),
        ({"name": "split", "before": "fc2", "stages": ["head"]}, {"source": "fc1", "junction": "fc2 to fc3", "segment": "head"}),
        ({"name": "fpl", "junction": {"before": "head"}}, {"source": "fc1 to fc3", "junction": "head"}),
    ],
)  # fmt: skip
def test_the_chain_names_the_layers_of_each_part(method: dict[str, Any], parts: Any):
    world = fleet(Sized("pi-1"))
    spec = WIDE | {"method": method, "model": {"name": "mlp", "hidden": [8, 8, 8]}}
    chain = world.query(PlanJob(spec)).chain
    assert [(part.name, part.span) for part in chain.parts] == list(parts.items() if isinstance(parts, dict) else parts)
    world.reply_body("job.submit", spec=spec)
    assert [tuple(part["blocks"]) for part in world.status()["chain"]["parts"]] == [part.blocks for part in chain.parts]


def test_the_plan_says_why_batches_stay_whole():
    blocks = (BLOCKS[0], replace(BLOCKS[1], mixing="body.norm"), BLOCKS[2])
    chain = fleet(Sized("pi-1")).query(PlanJob(CUSTOM | {"method": {"name": "fcddt", "cut": 1}}, blocks)).chain
    header, front, _, sentence = chain_lines(chain)
    assert header.lower().split() == ["part", "nodes", "layers", "needs"]
    assert front.split()[:3] == ["front", "pi-1", "stem"]
    assert sentence == "wire float32; whole batches, because body.norm mixes the rows of a batch"


def test_an_export_that_fits_no_chosen_node_is_refused_with_its_memory_and_a_command():
    world = fleet(Sized("pi-1"))
    card = ModelCard(job="big", model=CUSTOM["model"])
    version = world.core.models.add(ModelVersion(name="big", source=StoredFile("a" * 64, 135_000_000), card=card))
    spec = export_job_spec(version, "float32")
    reply = world.ask("job.plan", spec=spec | {"nodes": {"count": 1, "select": {"names": ["pi-1"]}}})
    assert reply.exit_code == 4 and "needs about 1345 MB to export big:1, and pi-1 has 600 MB" in reply.error
    assert reply.error.endswith("`fogctl model export big:1 --precision float32 --node NAME`")
    assert world.ask("job.plan", spec=spec | {"nodes": {"count": 1, "select": {"names": ["cloud-1"]}}}).exit_code == 0
