"""The blobs of the last messages that a host has received. Pure.

A task that returns is often sent its last message again, because the sender cannot tell whether it has arrived or is still known. The blobs then
need not cross the link a second time.
"""

from __future__ import annotations

from typing import Final

from fog_common.buffers import is_large
from fog_common.transfer.frames import is_hash
from fog_common.transfer.messages import BlobMeta

MAX_SENDERS: Final = 4
MIN_BYTES: Final = 8 * 1024
"""Smaller messages are cheap to send again, and do not displace a model."""


class RecentBlobs:
    def __init__(self) -> None:
        self._by_sender: dict[str, list[BlobMeta]] = {}
        """The newest is last."""

    def add(self, sender: str, blobs: tuple[BlobMeta, ...], link_is_slow: bool) -> None:
        """Keep these in place of the sender's earlier ones. Together they stay small, but for the newest message on a slow link."""
        hashed_blobs = [blob for blob in blobs if is_hash(blob.digest)]
        if sum(blob.size for blob in hashed_blobs) < MIN_BYTES:
            return
        by_sender = self._by_sender
        by_sender.pop(sender, None)
        by_sender[sender] = hashed_blobs
        while len(by_sender) > MAX_SENDERS or (len(by_sender) > int(link_is_slow) and is_large(self._size_bytes())):
            del by_sender[next(iter(by_sender))]

    def digests(self) -> set[str]:
        return {blob.digest for blobs in self._by_sender.values() for blob in blobs}

    def _size_bytes(self) -> int:
        return sum(blob.size for blobs in self._by_sender.values() for blob in blobs)
