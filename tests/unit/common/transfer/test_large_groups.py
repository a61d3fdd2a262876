"""A frame costs an endpoint the same in a group of any size."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.transfer.broadcast import QUORUM_FRACTION, QuorumPacer
from fog_common.transfer.messages import TransferLimits
from support.faulty_network import FaultyNetwork, content
from support.lines import lines_by_file, superlinear_files

LIMITS = TransferLimits(chunk_bytes=4096, inline_bytes=0, window_chunks=2)


def round_of(nodes: int) -> Counter[str]:
    """A broadcast of five chunks, as many back from each member, then a message to each at a time of its own."""
    net = FaultyNetwork()
    root = net.add_host("root", limits=LIMITS)
    members = [net.add_host(f"n{index}", roles=["trainer"], limits=LIMITS) for index in range(nodes)]
    with lines_by_file("fog_common/transfer") as lines:
        root.endpoint.broadcast(
            0.0,
            "hall",
            "trainer",
            [each.address for each in members],
            content("s", "trainer", b"", root.add(bytes(20_000))),
            "cast",
        )
        for index, member in enumerate(members, 1):
            member.endpoint.send(
                0.0, root.address, content("t", "s", b"", member.add(bytes([index]) * 20_000)), "update"
            )
        net.run()
        for index, member in enumerate(members):
            root.endpoint.send(net.now + index / 1000, member.address, content("s", "t", b""), index)
            net.pump(root)
        net.run()
    assert (len(root.arrived), len(root.acked)) == (nodes, 2 * nodes)
    assert not (root.endpoint._receiver._blob_index.sources or root.endpoint._receiver._blob_index.by_digest)
    return lines


@pytest.mark.thorough
def test_the_work_per_member_does_not_grow_with_the_group():
    assert superlinear_files(round_of(10), round_of(100), 10) == {}


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.none() | st.integers(0, 3), st.sampled_from([2, 2, 2, 3]))))
def test_the_incremental_pacer_agrees_with_a_scan_of_all_peers(
    changes: list[tuple[str, int | None, int]],
):
    pace, lags = QuorumPacer(), dict[str, int | None]()
    for peer, lag, window in changes:
        lags[peer] = lag
        pace.recheck([peer], lags.get)
        behind = sorted(each for each in lags.values() if each is not None)
        assert pace.allows(lags, lags.get, window) == (
            bool(behind) and behind[max(1, int(QUORUM_FRACTION * len(behind))) - 1] < window
        )
