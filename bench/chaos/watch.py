"""When rounds are closed, seen from outside: a round counts once the server's Save of it is on a disk.

The coordinator and the broker may be dead meanwhile; files are not.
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
    """at: monotonic seconds at which the Save was seen."""

    seen_at: float
    round: int
    node: str


class CheckpointWatcher:
    """`with Watch(folders) as watch:` notes each new Save. folders: node -> folder of the server's Saves there."""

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
            for label, written_ns in sorted(entries):
                if (node, label, written_ns) in self._seen:
                    continue
                self._seen.add((node, label, written_ns))
                with contextlib.suppress(FileNotFoundError):
                    content = (label, blake3((folder / f"{label}.save").read_bytes()).digest())
                    if content not in self._seen_digests:  # else it is a copy that another node was given
                        self._seen_digests.add(content)
                        self.closed_rounds.append(ClosedRound(now, label, node))


class RecoveryMetrics(NamedTuple):
    """What one schedule cost."""

    recover_s: float
    """See figures()."""
    repeated_rounds: int
    """Rounds that were closed once more: the newest Save had no copy yet when its node was lost. Their updates come from the spools."""
    round_s: float
    """Median of the undisturbed rounds before the first fault."""


def recovery_metrics(closed_rounds: list[ClosedRound], fault_at: float, ended_at: float) -> RecoveryMetrics | None:
    """recover_s: the longest time without a closed round that begins or lasts after the fault (the part before it does not count),
    minus an undisturbed round; never less than 0. again: rounds that were closed once more after their Save had been seen.

    until: monotonic seconds up to which gaps count (the end of the job). None if the job had no round before or none after the fault.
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
        repeated_rounds += 0 < closed.round <= newest_round  # a task may save twice before its first round
        newest_round = max(newest_round, closed.round)
    return RecoveryMetrics(max(0.0, longest_gap_s - median_round_s), repeated_rounds, median_round_s)
