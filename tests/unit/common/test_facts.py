"""Facts of nodes on the wire, and the matrix of links between nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.wire.control.messages import Announce, Profile, decode, encode
from fog_common.wire.facts import LOOPBACK_LINK, Link, LinkMatrix, NodeFacts, NodeLink
from fog_common.wire.protocol import PROTOCOL

DEFAULT_LINK = NodeLink(rtt_s=0.002, bandwidth_bytes_s=1e7)
DIRECT = Link(0.0005, 5e7)
known_links = st.builds(NodeLink, rtt_s=st.none() | st.floats(0, 1), bandwidth_bytes_s=st.none() | st.floats(1, 1e10))


def links(entries: Mapping[tuple[str, str], Link] = {}, **nodes: NodeLink) -> LinkMatrix:
    return LinkMatrix(nodes, entries, default=DEFAULT_LINK)


# -- on the wire ---------------------------------------------------------------------------


def test_a_profile_is_the_facts_with_the_names_that_journals_have_stored():
    body: dict[str, Any] = {
        "tier": "edge", "site": "hall", "cores": 4, "memory_bytes": 8, "memory_free_bytes": 4, "disk_free_bytes": 2, "arch": "aarch64", "python": "3.12",
        "version": "0.1", "torch": True, "flops": 1e9, "battery": 0.5, "op_s": 1e-3, "rtt_s": 0.01, "bandwidth_bytes_s": 1e6, "idle_w": 3.0, "core_w": 1.5,
        "byte_j": 1e-8, "datasets": ["machines"], "energy_source": "modelled", "labels": {"room": "2"},
    }  # fmt: skip
    payload = msgspec.msgpack.encode(
        {"type": "Announce", "node": "pi-1", "nonce": "n", "profile": body, "protocol": PROTOCOL}
    )
    message = decode(payload)
    assert isinstance(message, Announce) and isinstance(message.profile, NodeFacts)
    read = msgspec.to_builtins(message.profile)
    assert {name: read[name] for name in body} == {**body, "datasets": ("machines",)}
    sent = msgspec.msgpack.decode(encode(message))["profile"]
    assert body.keys() <= sent.keys() and sent["links"] == {}


def test_facts_that_are_not_known_are_absent():
    facts = Profile("edge", "home")
    assert (facts.flops, facts.op_s, facts.rtt_s, facts.bandwidth_bytes_s, facts.byte_j, facts.battery) == (None,) * 6


@pytest.mark.parametrize(
    "link", [{"latency_s": -1.0, "bytes_per_s": 1.0}, {"latency_s": 0.0, "bytes_per_s": 0.0}, {"latency_s": 0.0}]
)
def test_an_impossible_link_is_refused(link: dict[str, float]):
    profile = {"tier": "edge", "site": "home", "links": {"pi-2": link}}
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(profile, Profile)


# -- between nodes -------------------------------------------------------------------------


@given(one=known_links, other=known_links)
def test_without_a_direct_link_the_path_goes_over_the_broker(one: NodeLink, other: NodeLink):
    path = links(a=one, b=other).between("a", "b")
    trips = [DEFAULT_LINK.rtt_s if link.rtt_s is None else link.rtt_s for link in (one, other)]
    rates = [link.bandwidth_bytes_s or DEFAULT_LINK.bandwidth_bytes_s for link in (one, other)]
    assert trips[0] is not None and trips[1] is not None
    assert path.latency_s == (trips[0] + trips[1]) / 2
    assert (path.bytes_per_s, path.relay_bytes_per_s) == tuple(sorted(rate or math.nan for rate in rates))
    assert links(a=one, b=other).between("b", "a") == path


def test_a_direct_link_applies_in_its_direction_only():
    matrix = links({("a", "b"): DIRECT}, a=DEFAULT_LINK, b=DEFAULT_LINK, c=DEFAULT_LINK)
    assert matrix.between("a", "b") == DIRECT
    assert matrix.between("b", "a") == matrix.between("a", "c") == Link(0.002, 1e7, 1e7)
    assert matrix.direct_links([("a", "b"), ("b", "a"), ("a", "c")]) == [DIRECT]


def test_a_node_reaches_itself_by_loopback_and_unknown_nodes_get_the_default_link():
    assert links(a=DEFAULT_LINK).between("a", "a") == LOOPBACK_LINK
    assert links().between("x", "y") == Link(0.002, 1e7, 1e7)


def test_entries_come_from_the_facts_that_nodes_announce():
    near = NodeFacts(tier="edge", site="hall", rtt_s=0.02, bandwidth_bytes_s=1e6, links={"b": DIRECT})
    far = NodeFacts(tier="edge", site="hall", rtt_s=0.04, bandwidth_bytes_s=2e6)
    matrix = LinkMatrix.of([("a", near), ("b", far), ("c", None)], default=DEFAULT_LINK)
    assert matrix.between("a", "b") == DIRECT
    assert matrix.between("b", "a") == Link(0.03, 1e6, 2e6)
    assert matrix.between("b", "c") == Link(0.021, 2e6, 1e7)


def test_the_matrix_holds_nodes_and_entries_and_no_pairs():
    matrix = LinkMatrix({f"n{i}": DEFAULT_LINK for i in range(100)}, {("n0", "n1"): DIRECT}, default=DEFAULT_LINK)
    for i in range(100):
        matrix.between("n5", f"n{i}")
    assert sum(len(part) for part in vars(matrix).values() if isinstance(part, dict)) == 101
