"""An agent checks each assigned inference chain against its own policy, whatever the coordinator has chosen."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_agent.shared.policy import Policy
from fog_common.runtime.machine import Peer
from fog_common.wire.data.consent import NodeAllowList
from fog_common.wire.serving.deployment import CrossingTensor, Deployment, Export, Release
from fog_common.wire.serving.split import Hop, NodeSplit, SegmentChain
from support.chain import BLOCKS
from support.entry import desired_job

TASKS = (
    Peer("entry-pi", "entry", 0, "pi", "home", "thing"),
    Peer("entry-other", "entry", 1, "other", "far", "thing"),
    Peer("segment-edge", "segment", -1, "edge", "home", "edge"),
    Peer("segment-cloud", "segment", -1, "cloud", "cloud", "cloud"),
)
HOME, NOBODY = NodeAllowList(sites=("home",)), NodeAllowList()
EDGE_CLOUD = (Hop("segment-edge", 0), Hop("segment-cloud", 2))


def refusal(
    node: str,
    policy: Policy,
    hops: tuple[Hop, ...],
    entry: str = "entry-pi",
    where: str = "standby",
    export: Export = BLOCKS.export,
) -> str | None:
    release = Release(2, export, split=NodeSplit((SegmentChain(entry, 2), SegmentChain(entry, 2, hops))))
    further = {"standby": release} if where == "standby" else {"other_releases": (release,)}
    return policy.refusal(
        node, desired_job(Deployment("m", Release(1, BLOCKS.export, split=NodeSplit()), **further), tasks=TASKS)
    )


@pytest.mark.parametrize(
    ("policy", "hops", "words"),
    [
        (Policy(rows_to=HOME), EDGE_CLOUD[:1], None),
        (Policy(rows_to=HOME), EDGE_CLOUD, "activations of pi may not go to cloud"),
        (Policy(rows_to=HOME, activations_to=NodeAllowList(nodes=("cloud",))), EDGE_CLOUD, None),
        (Policy(rows_to=NOBODY, activations_to=HOME), EDGE_CLOUD[:1], "inputs of pi may not go to edge"),
        (Policy(activations_to=NOBODY), EDGE_CLOUD, "policy.activations_to"),
        (Policy(rows_to=HOME), (Hop("segment-unknown", 1),), "may not go to segment-unknown"),
    ],
)
@pytest.mark.parametrize("entry", ["entry-pi", "entry-other", "segment-cloud", "entry-unknown"])
def test_an_entry_refuses_a_chain_against_its_policy_under_any_name(
    policy: Policy, hops: tuple[Hop, ...], words: str | None, entry: str
) -> None:
    reason = refusal("pi", policy, hops, entry)
    assert reason is None if words is None else words in reason


@pytest.mark.parametrize(("entry", "refused"), [("entry-pi", False), ("entry-other", True), ("entry-unknown", True)])
def test_a_segment_takes_rows_only_from_entries_that_its_policy_allows(entry: str, refused: bool) -> None:
    reason = refusal("edge", Policy(rows_from=HOME, rows_to=NOBODY), EDGE_CLOUD, entry, "others")
    assert (reason is not None and "policy.rows_from" in reason) == refused


@pytest.mark.parametrize(("block", "words"), [(1, "inputs of pi may not go to edge"), (2, None), (99, "inputs of pi")])
def test_an_input_that_crosses_a_later_cut_needs_the_consent_for_inputs(block: int, words: str | None) -> None:
    name, first = next(iter(BLOCKS.export.borders.items()))
    skip = replace(first, crossing=(CrossingTensor(first.tensor, (1, 4), "input"),))
    export = replace(BLOCKS.export, borders={**BLOCKS.export.borders, name: skip})
    reason = refusal("pi", Policy(rows_to=NOBODY, activations_to=HOME), (Hop("segment-edge", block),), export=export)
    assert reason is None if words is None else words in reason
