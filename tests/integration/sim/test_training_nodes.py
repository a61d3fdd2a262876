"""A version names the nodes that trained it, and a job warns if it serves the version on others."""

from __future__ import annotations

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.jobs import ModelCard, SourceInputs
from fog_common.wire.api.requests import ReadJob, ReadModel
from fog_coordinator.state.jobs.history import RoundHistory
from support.operated import spec
from support.serving import ServingWorld

CARD = ModelCard(job="m", model={"name": "kmeans"})
TRAINED = {"card": CARD, "data_keys": {"name": "pumps", "local": True}, "nodes": ("node-1", "node-3")}


def test_a_version_names_the_nodes_of_its_job_even_if_an_earlier_release_stored_it():
    world = ServingWorld()
    world.start_job(spec(rounds=4, nodes={"select": {"names": ["node-3", "node-1"]}})).run_to_finish()
    core = world.coordinator.core
    stored = core.models.get("a", 1)
    assert stored.nodes == world.coordinator.ask(ReadModel("a")).version.nodes == ("node-1", "node-3")
    core.models.set_tags(replace(stored, nodes=UNSET), ())
    core.models.add(replace(stored, nodes=UNSET))  # it names the job, but is not its result
    world.wait(5.0)
    world.coordinator.kill()
    world.coordinator.boot()
    assert [world.coordinator.ask(ReadModel(ref)).version.nodes for ref in ("a:1", "a:2")] == [stored.nodes, UNSET]


@pytest.mark.parametrize(
    ("bitsets", "unchosen", "is_from_sums", "slots"),
    [
        ((b"\1", b"\5", b""), b"", False, {0, 2}),
        ((b"", b""), b"", False, {0, 1, 2}),
        ((b"\7",) * 6 + (b"\3", b"\1", b"\1"), b"", False, {0, 1}),  # slot 2 has died, and slot 1 was late
        ((b"\3",) + (b"\1",) * 3, b"\6", False, {0, 1}),  # sampling has left slot 1 out lately, and slot 2 always
        ((b"\3", b"\7", b"\5"), b"", True, {0}),
    ],
)
def test_a_slot_is_in_the_model_unless_it_has_dropped_out(bitsets, unchosen, is_from_sums, slots):
    history = RoundHistory("a")
    records = (RoundRecord(number, 0.0, slots=bits, unchosen=unchosen) for number, bits in enumerate(bitsets, 1))
    history.add(0.0, tuple(records))
    assert history.contributing_slots([0, 1, 2], is_from_sums) == slots


def test_only_a_model_of_local_data_gets_a_warning_about_nodes_that_it_has_not_seen():
    versions = {
        "local": {},
        "all": {"nodes": ("node-1", "node-2", "node-3")},
        "unknown": {"nodes": UNSET},
        "divided": {"data_keys": {"name": "digits"}},
        "joint": {"card": replace(CARD, sources={"a": SourceInputs(), "b": SourceInputs()})},
    }
    world, warnings = ServingWorld(), []
    for name, fields in versions.items():
        world.serve(world.add_model(name=name, **TRAINED | fields), name)
        warnings += world.coordinator.ask(ReadJob(name)).warnings
    (warning,) = warnings
    assert warning.startswith("local:1 has never seen data of node-2,") and "trained on node-1, node-3." in warning
