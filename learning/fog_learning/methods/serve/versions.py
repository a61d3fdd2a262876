"""The versions of one node: which to load next, which answers, which to drop."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from blake3 import blake3
from msgspec import Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.serving.deployment import Deployment, Export, Release
from fog_learning.serving.inference.checks import has_varying_cost


class RunningVersion(Struct, frozen=True, gc=False):
    """A version that has passed its self-test. A request holds the one that admitted it, so that a switch does not concern it."""

    version: int
    session: Ref | None
    """None: the node has only some of its blocks."""
    batches: bool
    flops: float
    """Of one row; 0: unknown."""
    signature: bytes
    """A digest of it."""


class NodeVersions(Struct):
    deployment: Deployment | None = None
    answering: int = 0
    loaded: dict[int, tuple[Release, RunningVersion]] = {}
    failed: dict[int, tuple[Release, str]] = {}
    loading: tuple[Release, int] | None = None
    """With the attempt for which it began."""

    @property
    def attempt(self) -> int:
        return self.deployment.attempt if self.deployment else 0

    @property
    def wanted(self) -> list[Release]:
        """The active one first."""
        if self.deployment is None:
            return []
        active, standby = self.deployment.active, self.deployment.standby
        return [active] if standby is None or standby.version == active.version else [active, standby]

    @property
    def settled(self) -> bool:
        return self.deployment is not None and all(map(self._tried, self.wanted))

    @property
    def compared(self) -> tuple[RunningVersion, RunningVersion] | None:
        """(active, standby) while requests are to be shadowed."""
        runners = [self.loaded[release.version][1] for release in self.wanted if release.version in self.loaded]
        runners = [runner for runner in runners if runner.session is not None]
        return (runners[0], runners[1]) if self.deployment and self.deployment.shadow and len(runners) == 2 else None

    def deploy(self, deployment: Deployment) -> None:
        if deployment.attempt != self.attempt:
            self.failed = {}
        self.deployment = deployment
        # A file that is fetched anew gets another try.
        self.failed = {version: failure for version, failure in self.failed.items() if self._is_wanted(failure[0])}
        self._choose()

    def begin_load(self) -> Release | None:
        """The release to load now; one at a time."""
        release = None if self.loading else next((each for each in self.wanted if each.present and not self._tried(each)), None)
        if release is not None:
            self.loading = release, self.attempt
        return release

    def end_load(self, why: str, session: Ref | None) -> None:
        """why: there is no session."""
        assert self.loading is not None
        (release, attempt), self.loading = self.loading, None
        if not self._is_wanted(release):
            return
        if session is not None:
            self.loaded[release.version] = release, _running(release, session)
        elif attempt == self.attempt:
            self.failed[release.version] = release, why
        self._choose()

    def take_blocks(self, releases: Mapping[int, Release], sessions: Mapping[int, Ref | None], failed: Mapping[int, str]) -> None:
        """In place of loads, for a model that is run by blocks. sessions: of the versions that can answer, as in RunningVersion."""
        self.loaded = {version: (releases[version], _running(releases[version], session)) for version, session in sessions.items()}
        self.failed = {version: (releases[version], why) for version, why in failed.items()}
        self.answering = self.answering if self.answering in self.loaded else 0
        self._choose()

    def _is_wanted(self, release: Release) -> bool:
        return any(each.present and same_session(each, release) for each in self.wanted)

    def _tried(self, release: Release) -> bool:
        return release.version in self.failed or (release.version in self.loaded and same_session(self.loaded[release.version][0], release))

    def _choose(self) -> None:
        assert self.deployment is not None
        active, standby = self.deployment.active, self.deployment.standby
        if active.version in self.loaded:
            self.answering = active.version
        elif self.deployment.falls_back and standby and standby.version in self.loaded and (active.version in self.failed or not self.answering):
            self.answering = standby.version
        kept = {self.answering, *(release.version for release in self.wanted)}
        self.loaded = {version: held for version, held in self.loaded.items() if version in kept}


def _running(release: Release, session: Ref | None) -> RunningVersion:
    signature = release.export.signature
    digest = blake3(msgspec.msgpack.encode(signature)).digest(16)
    return RunningVersion(release.version, session, signature.batches, _row_flops(release.export), digest)


def _row_flops(export: Export) -> float:
    """Of a foreign file two for each weight, as a guess; 0 if the work depends on more than the number of rows."""
    if has_varying_cost(export.signature):
        return 0.0
    return export.flops or export.whole.size_bytes / 2


def same_session(one: Release, other: Release) -> bool:
    """Whether both make the same sessions."""
    first, second = ((each.version, each.export.whole, each.export.signature, each.scale, each.exits) for each in (one, other))
    return first == second
