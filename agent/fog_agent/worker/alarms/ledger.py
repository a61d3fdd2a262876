"""Numbers the revisions of a worker's episodes, and decides when each is reported and saved. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.worker.alarms.episodes import LiveEpisode
from fog_common.system.token_bucket import TokenBucket
from fog_common.wire.serving.alarms import Episode

SAVE_ALL_EVERY_S: Final = 900.0
"""A power cut loses at most so much of the history."""
SAVE_BURST: Final = 100
SAVE_CHANGES_EVERY_S: Final = 180.0
"""After a burst, the changes of an episode wait so long, to spare an SD card. A new episode never waits."""
MIN_SAVE_PAUSE_S: Final = 5.0
RETRY_S: Final = 10.0
UNSAVED_REVISIONS: Final = 1_000_000
"""A restart skips at least so many revisions, and a later one more, since the coordinator may have unsaved ones."""


class Save(NamedTuple):
    episodes: list[Episode]
    is_whole: bool
    """Whether the history of every machine goes with it, and not only that of these episodes."""


class _Copies(Struct):
    state: Episode
    numbered: Episode
    """`state` with its revision."""
    reported: Episode | None = None
    saved: Episode | None = None
    saved_at: float = -inf

    @property
    def has_unsaved_edge(self) -> bool:
        """Whether it has begun, recurred, come to stand or ended since it was saved, or has left the deadband."""
        saved, episode = self.saved, self.numbered
        if not saved or (saved.peak or 0.0) <= 1 < (episode.peak or 0.0):
            return True
        return (saved.count, saved.ended_at, saved.change) != (episode.count, episode.ended_at, episode.change)

    def has_unsaved_evidence(self, at: float) -> bool:
        """It is saved less often as the alarm grows older, so that a power cut loses at most its last third."""
        pause_s = max(MIN_SAVE_PAUSE_S, (self.saved_at - self.state.started_at) / 2)
        return self.state.kind != "unwatched" and at >= self.saved_at + pause_s


class Ledger:
    """`now` is monotonic, and `at` is steady."""

    def __init__(self, now: float) -> None:
        self._by_key: dict[str, _Copies] = {}
        self._saves = TokenBucket(1 / SAVE_CHANGES_EVERY_S, SAVE_BURST)
        self._saved_all_at = now
        self._retry_at = -inf

    def restore(self, at: float, stored: Episode, saved_at: float) -> None:
        """One that has not ended is reported once an answer confirms it."""
        numbered = replace(stored, revision=max(stored.revision + UNSAVED_REVISIONS, int(1000 * at)))
        reported = numbered if stored.ended_at is None else None
        self._by_key[stored.key] = _Copies(stored, numbered, reported, numbered, saved_at)

    def take_changes(self, episodes: Iterable[LiveEpisode]) -> tuple[Episode, ...]:
        changed = [each for each in map(self._copies, episodes) if each.reported is not each.numbered]
        for each in changed:
            each.reported = each.numbered
        return tuple(each.numbered for each in changed)

    def unreported(self, episodes: Iterable[LiveEpisode]) -> set[str]:
        return {each.state.key for each in map(self._copies, episodes) if each.reported is not each.numbered}

    def take_save(self, now: float, at: float, episodes: Sequence[LiveEpisode], is_last: bool) -> Save | None:
        """Return what is due. It counts as saved until `on_failure` says otherwise."""
        pairs = [(live.phase, self._copies(live)) for live in episodes]
        if is_whole := is_last or now >= self._saved_all_at + SAVE_ALL_EVERY_S:
            self._saved_all_at, self._by_key = now, {each.state.key: each for _, each in pairs}
            due = [each for phase, each in pairs if phase != "interrupted" or each.saved is not each.numbered]
        else:
            has_spare = self._saves.available(now) > SAVE_BURST / 2
            due = [
                each
                for phase, each in pairs
                if each.has_unsaved_edge or (has_spare and phase == "ongoing" and each.has_unsaved_evidence(at))
            ]
            has_new = any(each.saved is None for each in due)
            if not (due and now >= self._retry_at and (has_new or self._saves.take(now, 1))):
                return None
        for each in due:
            each.saved, each.saved_at = each.numbered, at
        return Save([each.numbered for each in due], is_whole)

    def on_failure(self, now: float, save: Save) -> None:
        self._retry_at = now + RETRY_S
        for episode in save.episodes:
            self._by_key[episode.key].saved = None

    def on_loss(self) -> None:
        """The disk has lost what was saved."""
        self._retry_at = -inf
        for each in self._by_key.values():
            each.saved = None

    def _copies(self, live: LiveEpisode) -> _Copies:
        """A change gets a new revision only if the last one has left the worker."""
        state = live.episode
        copies = self._by_key.get(state.key) or self._by_key.setdefault(state.key, _Copies(state, state))
        if copies.state is not state:
            is_known = copies.numbered is copies.reported or copies.numbered is copies.saved
            copies.state, copies.numbered = state, replace(state, revision=copies.numbered.revision + is_known)
        return copies
