"""Large updates leave the memory when their op has ended, not when more have come."""

from __future__ import annotations

from fog_common.runtime.machine import Blob
from fog_common.runtime.refs import BlobTable, RefStore


def test_garbage_collection_is_due_after_an_op_on_a_large_blob_unless_peers_are_many():
    refs = RefStore(None, BlobTable(), "n")
    for peers, size, due in ((4, 4_000_000, True), (4, 40_000, False), (5000, 4_000_000, False)):
        refs.drop_unreachable(set(), set(), peers)
        refs.record_consumed([Blob("~1", size)])
        assert refs.needs_gc is due
