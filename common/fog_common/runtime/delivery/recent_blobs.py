"""Keeps the blobs of the last messages that a job's worker has received. Does no I/O.

A task that comes back after an outage is often sent its last message again, because the sender cannot tell whether the
task still has it. If the blobs are still here, they need not cross the link a second time. Only blobs that are named by
their hash can be recognised again.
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
    """The digests of each recent sender's last message of MIN_BYTES or more, which garbage collection must spare."""

    def __init__(self) -> None:
        self._by_sender: dict[str, list[BlobMeta]] = {}
        """The blobs of each sender, with the most recent sender last."""

    def add(self, sender: str, blobs: tuple[BlobMeta, ...], link_is_slow: bool) -> None:
        """Remember these blobs in place of the sender's earlier ones.

        The oldest senders are evicted until the total is within the limit of `is_large` (8 MiB). On a slow link the
        newest message stays, whatever its size.
        """
        hashed_blobs = [blob for blob in blobs if is_hash(blob.digest)]
        if sum(blob.size for blob in hashed_blobs) < MIN_BYTES:
            return
        by_sender = self._by_sender
        by_sender.pop(sender, None)
        by_sender[sender] = hashed_blobs
        min_senders = 1 if link_is_slow else 0
        while len(by_sender) > MAX_SENDERS or (len(by_sender) > min_senders and is_large(self._size_bytes())):
            del by_sender[next(iter(by_sender))]

    def digests(self) -> set[str]:
        return {blob.digest for blobs in self._by_sender.values() for blob in blobs}

    def _size_bytes(self) -> int:
        return sum(blob.size for blobs in self._by_sender.values() for blob in blobs)
