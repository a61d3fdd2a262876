"""The versions of one node: which to load next, which answers, which to drop."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from blake3 import blake3
from msgspec import Struct, field

from fog_common.runtime.machine import Ref
from fog_common.wire.serving.deployment import Deployment, Export, Release
from fog_learning.serving.inference.checks import has_varying_cost


class RunningVersion(Struct, frozen=True, gc=False):
    """A version that has passed its self-test. A request holds the one that admitted it, so that a switch does not concern it."""

    version: int
    session: Ref | None
    """None: the node has only some of its blocks."""
    supports_batching: bool = field(name="batches")
    flops: float
    """Of one row; 0: unknown."""
    signature_digest: bytes = field(name="signature")
    """A digest of it."""


class NodeVersions(Struct):
    deployment: Deployment | None = None
    default_version: int = field(default=0, name="answering")
    loaded: dict[int, tuple[Release, RunningVersion]] = {}
    failed: dict[int, tuple[Release, str]] = {}
    loading: tuple[Release, int] | None = None
    """With the attempt for which it began."""

    @property
    def attempt(self) -> int:
        return self.deployment.attempt if self.deployment else 0

    @property
    def desired_releases(self) -> list[Release]:
        """The active one first."""
        if self.deployment is None:
            return []
        active, standby = self.deployment.active, self.deployment.standby
        return [active] if standby is None or standby.version == active.version else [active, standby]

    @property
    def loading_finished(self) -> bool:
        return self.deployment is not None and all(map(self._was_load_attempted, self.desired_releases))

    @property
    def shadow_pair(self) -> tuple[RunningVersion, RunningVersion] | None:
        """(active, standby) while requests are to be shadowed."""
        running_versions = [
            self.loaded[release.version][1] for release in self.desired_releases if release.version in self.loaded
        ]
        running_versions = [
            running_version for running_version in running_versions if running_version.session is not None
        ]
        return (
            (running_versions[0], running_versions[1])
            if self.deployment and self.deployment.shadow and len(running_versions) == 2
            else None
        )

    def deploy(self, deployment: Deployment) -> None:
        if deployment.attempt != self.attempt:
            self.failed = {}
        self.deployment = deployment
        # A file that is fetched anew gets another try.
        self.failed = {version: failure for version, failure in self.failed.items() if self._is_desired(failure[0])}
        self._choose_default_version()

    def begin_load(self) -> Release | None:
        """The release to load now; one at a time."""
        release = (
            None
            if self.loading
            else next(
                (each for each in self.desired_releases if each.is_stored and not self._was_load_attempted(each)), None
            )
        )
        if release is not None:
            self.loading = release, self.attempt
        return release

    def end_load(self, reason: str, session: Ref | None) -> None:
        """why: there is no session."""
        assert self.loading is not None
        (release, attempt), self.loading = self.loading, None
        if not self._is_desired(release):
            return
        if session is not None:
            self.loaded[release.version] = release, _running_version(release, session)
        elif attempt == self.attempt:
            self.failed[release.version] = release, reason
        self._choose_default_version()

    def set_from_blocks(
        self, releases: Mapping[int, Release], sessions: Mapping[int, Ref | None], failed: Mapping[int, str]
    ) -> None:
        """In place of loads, for a model that is run by blocks. sessions: of the versions that can answer, as in RunningVersion."""
        self.loaded = {
            version: (releases[version], _running_version(releases[version], session))
            for version, session in sessions.items()
        }
        self.failed = {version: (releases[version], reason) for version, reason in failed.items()}
        self.default_version = self.default_version if self.default_version in self.loaded else 0
        self._choose_default_version()

    def _is_desired(self, release: Release) -> bool:
        return any(each.is_stored and is_same_session(each, release) for each in self.desired_releases)

    def _was_load_attempted(self, release: Release) -> bool:
        return release.version in self.failed or (
            release.version in self.loaded and is_same_session(self.loaded[release.version][0], release)
        )

    def _choose_default_version(self) -> None:
        assert self.deployment is not None
        active, standby = self.deployment.active, self.deployment.standby
        if active.version in self.loaded:
            self.default_version = active.version
        elif (
            self.deployment.falls_back
            and standby
            and standby.version in self.loaded
            and (active.version in self.failed or not self.default_version)
        ):
            self.default_version = standby.version
        kept_versions = {self.default_version, *(release.version for release in self.desired_releases)}
        self.loaded = {
            version: loaded_entry for version, loaded_entry in self.loaded.items() if version in kept_versions
        }


def _running_version(release: Release, session: Ref | None) -> RunningVersion:
    signature = release.export.signature
    digest = blake3(msgspec.msgpack.encode(signature)).digest(16)
    return RunningVersion(release.version, session, signature.batches, _row_flops(release.export), digest)


def _row_flops(export: Export) -> float:
    """Of a foreign file two for each weight, as a guess; 0 if the work depends on more than the number of rows."""
    if has_varying_cost(export.signature):
        return 0.0
    return export.flops or export.whole.size_bytes / 2


def is_same_session(one: Release, other: Release) -> bool:
    """Whether both make the same sessions."""
    first, second = (
        (each.version, each.export.whole, each.export.signature, each.scale, each.exits) for each in (one, other)
    )
    return first == second
