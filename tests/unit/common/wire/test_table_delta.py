"""A table as its difference from another."""

from __future__ import annotations

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.control.table_delta import MAX_UNPACKED_BYTES, delta_header, encode_delta, expand_table
from fog_common.wire.data.consent import RowTerms
from fog_common.wire.facts import NodeLink

OLD, NEW = "a" * 64, "b" * 64


def row(slot: int, incarnation: int = 1) -> Peer:
    return Peer(f"trainer-{slot}", "trainer", slot, f"pi-{slot}", "home", "edge", incarnation, link=NodeLink(rtt_s=0.1))


def delta_job(old: Placement | None, new: Placement) -> DesiredJob:
    return DesiredJob(
        "j", {}, delta_header(new, ()), mac=NEW, delta=encode_delta(old, new), base_mac=OLD if old else ""
    )


TABLE = Placement("j", 1, "", (row(0), row(1)))
names = st.sampled_from("abc")
tables = st.builds(
    replace,
    st.just(TABLE),
    tasks=st.lists(st.builds(row, st.integers(0, 6), st.integers(0, 1)), unique_by=lambda peer: peer.task).map(tuple),
    buddies=st.dictionaries(names, names),
    places=st.dictionaries(names, st.tuples(names, names)),
    terms=st.dictionaries(names, st.just(RowTerms())),
    views=st.dictionaries(names, st.integers(0, 2)),
)


@given(st.none() | tables, tables)
def test_a_delta_turns_any_table_into_any_other_even_if_applied_twice(old: Placement | None, new: Placement):
    once = expand_table(delta_job(old, new), old and DesiredJob("j", {}, old, mac=OLD))
    assert once == DesiredJob("j", {}, new, mac=NEW)
    assert expand_table(delta_job(old, new), once) == once


@pytest.mark.parametrize("known", [None, DesiredJob("j", {}, TABLE, mac="c" * 64)])
def test_a_change_of_another_table_is_refused(known: DesiredJob | None):
    with pytest.raises(WireError, match="not here"):
        expand_table(delta_job(TABLE, TABLE), known)


@pytest.mark.parametrize(
    "content",
    [
        [[[0, 3]], {}, {}],
        [[[0, 2], [0, 2]], {}, {}],
        [[], {"task": ["a"], "role": []}, {}],
        [[[2, 3]], {name: [value] for name, value in msgspec.to_builtins(replace(row(2), node="../x")).items()}, {}],
        [[], {}, {"views": {"pi-1": -1}}],
        "too long",
    ],
)
def test_a_malformed_delta_is_refused(content: object):
    content = [[], {}, {"unknown": {"filler": bytes(MAX_UNPACKED_BYTES)}}] if content == "too long" else content
    job = replace(delta_job(TABLE, TABLE), delta=zlib.compress(msgspec.msgpack.encode(content), 1))
    with pytest.raises(WireError, match="malformed"):
        expand_table(job, DesiredJob("j", {}, TABLE, mac=OLD))
