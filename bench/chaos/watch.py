"""Observes a job's progress from outside, and computes how long it took to recover from a fault.

A round counts as closed once the server's checkpoint of it, the file `ROUND.save`, is on some node's disk. Polling the
files works even while the coordinator or the broker is down.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Self

from blake3 import blake3

POLL_INTERVAL_S: Final = 0.01


class ClosedRound(NamedTuple):
    """A checkpoint that was seen on a node. `seen_at` is in seconds of the monotonic clock."""

    seen_at: float
    round: int
    node: str


class CheckpointWatcher:
    """A context manager whose thread adds each new checkpoint to `closed_rounds`.

    `folders` maps each node to the folder in which it would keep the server's checkpoints.
    """

    def __init__(self, folders: Mapping[str, Path]) -> None:
        self.closed_rounds: list[ClosedRound] = []
        self._folders = folders
        self._seen: set[tuple[str, int, int]] = set()
        self._seen_digests: set[tuple[int, bytes]] = set()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watch", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()
        self._scan_folders()

    @property
    def round(self) -> int:
        return max((closed.round for closed in self.closed_rounds), default=0)

    def _run(self) -> None:
        while not self._stop.wait(POLL_INTERVAL_S):
            self._scan_folders()

    def _scan_folders(self) -> None:
        now = time.monotonic()
        for node, folder in self._folders.items():
            try:
                entries = [
                    (int(Path(entry.name).stem), entry.stat().st_mtime_ns)
                    for entry in os.scandir(folder)
                    if entry.name.endswith(".save")
                ]
            except (OSError, ValueError):
                continue
            for round_number, written_ns in sorted(entries):
                if (node, round_number, written_ns) in self._seen:
                    continue
                self._seen.add((node, round_number, written_ns))
                with contextlib.suppress(FileNotFoundError):
                    round_and_digest = (round_number, blake3((folder / f"{round_number}.save").read_bytes()).digest())
                    if round_and_digest not in self._seen_digests:  # otherwise it is a replica of a known checkpoint
                        self._seen_digests.add(round_and_digest)
                        self.closed_rounds.append(ClosedRound(now, round_number, node))


class RecoveryMetrics(NamedTuple):
    """What the faults of one run have cost."""

    recover_s: float
    """The longest time without a closed round from the first fault on, minus `round_s`. It is at least 0."""
    repeated_rounds: int
    """The rounds that were closed a second time, because their checkpoint had no replica yet when its node was lost.

    The trainers resend their stored updates for these rounds.
    """
    round_s: float
    """The median duration of the undisturbed rounds before the first fault."""


def recovery_metrics(closed_rounds: list[ClosedRound], fault_at: float, ended_at: float) -> RecoveryMetrics | None:
    """Return the metrics, or None unless two rounds closed before the fault and one after it.

    `fault_at` and `ended_at` are the monotonic times of the first fault and of the job's end.
    """
    before = [closed for closed in closed_rounds if closed.seen_at < fault_at]
    after = [closed for closed in closed_rounds if fault_at <= closed.seen_at <= ended_at]
    gaps = sorted(
        later.seen_at - earlier.seen_at for earlier, later in itertools.pairwise(before) if later.round > earlier.round
    )
    if not gaps or not after:
        return None
    median_round_s = gaps[len(gaps) // 2]
    times = [fault_at, *(closed.seen_at for closed in after)]
    longest_gap_s = max(later - earlier for earlier, later in itertools.pairwise(times))
    newest_round, repeated_rounds = -1, 0
    for closed in closed_rounds:
        if 0 < closed.round <= newest_round:  # a task may write two checkpoints before its first round
            repeated_rounds += 1
        newest_round = max(newest_round, closed.round)
    return RecoveryMetrics(max(0.0, longest_gap_s - median_round_s), repeated_rounds, median_round_s)
