"""A loop without a file on a live fleet, for the model that `fogctl train` makes from photos."""

from __future__ import annotations

import contextlib
import io

import numpy as np
import pytest
from PIL import Image

import foglearn
from fog_common.wire.api.requests import ControlRollout, ReadAttention, ReadJob, ReadLoops, ReadRollout, RemoveJob
from fog_common.wire.data.examples import ExampleLabel
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.job_polling import poll
from foglearn.labelling import Labeller
from support.pretrained import checkpoint, encode_image, post, write_photos

PHOTOS = 450
SHIFTED = {"blue": (175, 125, 80), "green": (125, 80, 175), "red": (80, 175, 125)}
"""What the classes look like under another light. Each is nearer to another class's old colour than to its own."""


def true_class(jpeg: bytes) -> str:
    colour = np.asarray(Image.open(io.BytesIO(jpeg))).mean((0, 1))
    return min(SHIFTED, key=lambda name: np.abs(colour - SHIFTED[name]).sum())


@pytest.mark.slow
def test_the_labels_that_the_loop_asks_for_lead_to_a_promoted_version(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    base = checkpoint(tmp_path / "base", "vit")
    running = LocalFleet(tmp_path / "fleet", 2, start_agents=False, sealed=True)
    with running, running.client(60) as client:
        capture = {"models": ["washers"], "labellers": [client.user], "rows_per_minute": 100_000}
        running.start_agent(CLOUD_NODE)
        for seed, node in enumerate(("agent-1", "agent-2")):
            photos = write_photos(tmp_path / f"photos-{node}", 20, seed)
            running.start_agent(node, datasets={"washers": str(photos)}, policy={"capture": capture})
        running.wait_for_nodes(client, 3)
        fleet = foglearn.Fleet(client, contextlib.ExitStack())
        fleet.train("washers", changes={"model.source": str(base)}).wait()
        job = fleet.serve("washers", nodes="agent-1").name
        assert fleet.start_loop("washers").labels_needed == 250

        url = next(server.url for server in client.ask(ReadJob(job)).serving.nodes if server.url)
        rng = np.random.RandomState(0)
        for colour in rng.permutation(list(SHIFTED.values()) * (PHOTOS // 3)):
            # The noise is strong enough that no photo counts as a copy of another.
            pixels = (colour + rng.randint(-80, 80, (8, 8, 1))).astype(np.uint8)
            assert post(f"{url}/v2/models/washers/infer", encode_image(Image.fromarray(pixels)))[0] == 200
        labeller = Labeller()
        given = 0
        while needed := (loop := client.ask(ReadLoops("washers")).loops[0]).labels_needed:
            goal = given + max(needed, 25)  # a node reports only every few seconds, so small steps would be slow
            assert goal <= PHOTOS, loop.line
            while given < goal:
                examples = labeller.examples(client, "washers").examples[: goal - given]
                labels = [ExampleLabel(example.key, true_class(example.jpeg)) for example in examples]
                assert labels and not labeller.label(client, "washers", "agent-1", labels).problems
                given += len(labels)

            def has_counted_them(reply, given=given, needed=needed) -> bool:
                (loop,) = reply.loops
                return loop.labels_needed != needed if loop.cycles else loop.new_labels == given

            poll(client, ReadLoops("washers"), has_counted_them)

        def has_verdict(reply) -> bool:
            assert not {"loop", "labels"} & {item.kind for item in reply.items}, reply.items
            return any(item.kind == "promotion" for item in reply.items)

        items = poll(client, ReadAttention(), has_verdict).items
        assert items[0].kind == "accuracy" and items[0].command == "fogctl rollout washers --promote"
        # The node that does not serve has trained too, or the new version would have forgotten its photos.
        cycle = fleet.loops()["washers"].cycles[0]
        assert {task.node for task in client.ask(ReadJob(cycle.job)).tasks if task.slot >= 0} == {"agent-1", "agent-2"}
        client.ask(ControlRollout(job, "promote"))
        poll(client, ReadRollout(job), lambda rollout: rollout.phase == "done")
        # The cycle may have begun before the last labels arrived, and those count for the next one.
        needed = 100 - fleet.loops()["washers"].new_labels
        assert fleet.start_loop("washers").labels_needed == needed  # with the job of the cycle
        client.ask(RemoveJob(cycle.job, client.ask(ReadJob(cycle.job)).digest))
        assert fleet.start_loop("washers").labels_needed == needed  # with the version's record
