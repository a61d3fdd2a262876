"""Tracks the model versions on one serving node: which to load next, which answers by default, and which to drop.

The coordinator sends a *deployment*, which names the active version and, during a rollout, a standby version. A
*release* describes one version. Its `export` lists the ONNX files, of which `whole` is that of the unsplit model, and
`is_stored` says whether the node has downloaded them. An *attempt* is the number of one try at a rollout.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from fog_common.runtime.machine import Ref
from fog_common.wire.serving.deployment import Deployment, Export, Release
from fog_learning.serving.inference.checks import has_varying_cost


class RunningVersion(Struct, frozen=True, gc=False):
    """A loaded version that has passed a trial inference on synthetic inputs.

    A request keeps the version that admitted it, so a switch of versions does not affect it.
    """

    version: int
    session: Ref | None
    """The inference session of the full model, or None if the node has only some of its blocks, or has unloaded it."""
    supports_batching: bool
    flops: float
    """The FLOPs needed for one row, or 0 if they are unknown."""
    signature_digest: bytes
    """A hash of the version's signature, which describes its inputs and outputs."""


class NodeVersions(Struct):
    """The versions that a node should have, and those that it has loaded or failed to load."""

    deployment: Deployment | None = None
    default_version: int = 0
    """The version that answers requests that name none, or 0 if there is none yet."""
    loaded: dict[int, tuple[Release, RunningVersion]] = {}
    failed: dict[int, tuple[Release, str]] = {}
    """For each version that could not be loaded, its release and the reason."""
    loading: tuple[Release, int] | None = None
    """The release that is being loaded, and the attempt for which the load began."""
    unloaded: Release | None = None
    """During a swap in place, the release that has made room. It stays in `loaded` without a session, and so goes on
    admitting requests.
    """

    @property
    def attempt(self) -> int:
        return self.deployment.attempt if self.deployment else 0

    @property
    def desired_releases(self) -> list[Release]:
        """The releases of the deployment, with the active one first."""
        if self.deployment is None:
            return []
        active, standby = self.deployment.active, self.deployment.standby
        return [active] if standby is None or standby.version == active.version else [active, standby]

    @property
    def loading_finished(self) -> bool:
        if self.deployment is not None and self.swaps_in_place:
            return self._was_load_attempted(self.deployment.active) and self.next_release is None
        return self.deployment is not None and all(map(self._was_load_attempted, self.desired_releases))

    @property
    def swaps_in_place(self) -> bool:
        return self.unloaded is not None or bool(self.deployment and self.deployment.swaps_in_place)

    @property
    def next_release(self) -> Release | None:
        """The release that is to be loaded next, or is being loaded."""
        releases = self.desired_releases
        if self.deployment is not None and self.swaps_in_place:
            # Only the best release that works is loaded. If none of the deployment does, the unloaded one returns.
            releases = releases if self.deployment.falls_back else releases[:1]
            releases = [
                release
                for release in (*releases, *filter(None, [self.unloaded]))
                if release.version not in self.failed and (release.is_stored or self._was_load_attempted(release))
            ][:1]
        return next((each for each in releases if each.is_stored and not self._was_load_attempted(each)), None)

    @property
    def shadow_pair(self) -> tuple[RunningVersion, RunningVersion] | None:
        """The active and the standby version while copies of requests are to be run through both, or None."""
        loaded = [self.loaded[release.version] for release in self.desired_releases if release.version in self.loaded]
        running_versions = [running_version for _, running_version in loaded if running_version.session is not None]
        if self.deployment and self.deployment.shadow and len(running_versions) == 2:
            return running_versions[0], running_versions[1]
        return None

    def deploy(self, deployment: Deployment) -> None:
        if deployment.attempt != self.attempt:
            self.failed = {}
        self.deployment = deployment
        # Remember a failure only while the same release is deployed and stored. If its file is being downloaded again,
        # it is not stored, so the failure is forgotten and the new file will be loaded.
        self.failed = {
            version: (release, reason)
            for version, (release, reason) in self.failed.items()
            if self._is_desired(release)
        }
        self._choose_default_version()

    def make_room(self) -> None:
        """On a node that swaps in place, unload the version that answers if another is due."""
        if self.swaps_in_place and self.unloaded is None and self.default_version and self.next_release is not None:
            self.unloaded, running_version = self.loaded[self.default_version]
            self.loaded = {self.default_version: (self.unloaded, replace(running_version, session=None))}

    def begin_load(self) -> Release | None:
        """Return the release to load now, if any, and mark it as loading. Only one is loaded at a time."""
        if self.loading or (release := self.next_release) is None:
            return None
        self.loading = release, self.attempt
        return release

    def end_load(self, reason: str, session: Ref | None) -> None:
        """Record the result of the load. If `session` is None, it has failed, and `reason` says why."""
        assert self.loading is not None
        release, attempt = self.loading
        self.loading = None
        if not self._is_desired(release) and release != self.unloaded:
            return
        if session is not None:
            if self.unloaded is not None:
                self.unloaded, self.loaded, self.default_version = None, {}, release.version
            self.loaded[release.version] = release, _running_version(release, session)
        elif attempt == self.attempt:
            self.failed[release.version] = release, reason
            if self.unloaded is not None and self.next_release is None:  # not even that one loads
                self.unloaded, self.loaded, self.default_version = None, {}, 0
        self._choose_default_version()

    def set_from_blocks(
        self, releases: Mapping[int, Release], sessions: Mapping[int, Ref | None], failed: Mapping[int, str]
    ) -> None:
        """Set the loaded and failed versions directly, for a model that is split into blocks across nodes.

        `sessions` has a key for each version that can answer. Its value is None if the node has only some of the
        blocks.
        """
        self.loaded = {
            version: (releases[version], _running_version(releases[version], session))
            for version, session in sessions.items()
        }
        self.failed = {version: (releases[version], reason) for version, reason in failed.items()}
        if self.default_version not in self.loaded:
            self.default_version = 0
        self._choose_default_version()

    def _is_desired(self, release: Release) -> bool:
        return any(
            desired.is_stored and gives_same_inference_sessions(desired, release) for desired in self.desired_releases
        )

    def _was_load_attempted(self, release: Release) -> bool:
        if release.version in self.failed:
            return True
        if release.version not in self.loaded or self.unloaded is not None:
            return False
        loaded_release, _ = self.loaded[release.version]
        return gives_same_inference_sessions(loaded_release, release)

    def _choose_default_version(self) -> None:
        """Prefer the active version, fall back to the standby if that is allowed, and drop the unneeded versions."""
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
    """Return the FLOPs for one row, or 0 if the work depends on more than the number of rows.

    For an imported model whose FLOPs are not recorded, the estimate is two for each four-byte weight.
    """
    if has_varying_cost(export.signature):
        return 0.0
    return export.flops or export.whole.size_bytes / 2


def gives_same_inference_sessions(one: Release, other: Release) -> bool:
    """Whether loading either release would give the same inference sessions.

    `scale` is this node's normalisation of the inputs, and `exits` are the early exits that are enabled.
    """
    first, second = (
        (release.version, release.export.whole, release.export.signature, release.scale, release.exits)
        for release in (one, other)
    )
    return first == second
