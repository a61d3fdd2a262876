"""The agent's file cache: what workers learn about stored files, which files are kept, and how downloads are retried."""

from __future__ import annotations

import contextlib

from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import AssignWorker, SendFileFrame, UnsealChunks
from fog_agent.daemon.file_cache import MAX_UNUSED_FILES, REQUEUE_AFTER_STALL_S
from fog_agent.daemon.supervisor import DAY_S, AgentLimits
from fog_agent.shared.policy import DayLimits, Policy
from fog_common.files.sealed_chunks import ChunkOpener, ChunkSealer, open_spool
from fog_common.files.sender import ChunkSender
from fog_common.files.store import MIN_FREE_BYTES, MemoryFileStore
from fog_common.identity.authority import CertificateAuthority
from fog_common.wire.control.messages import TaskState
from fog_common.wire.serving.deployment import Deployment, Export, Release, ServingState
from support.agent_core import COORDINATOR, PROFILE, desired_job, desired_state, ready_worker
from support.identities import keyring
from support.serving import SIGNATURE

SIZE = 100_000


class Serving:
    """An agent and a coordinator that has one file for each of ten versions and ignores requests for missing files."""

    def __init__(self, policy: Policy = Policy(), certificate: bytes = b"") -> None:
        self.source, self.disk, self.sender = MemoryFileStore(), MemoryFileStore(), ChunkSender()
        self.files = [self.source.put(bytes([version]) * SIZE) for version in range(10)]
        limits = AgentLimits(heartbeat_s=1000.0, policy=policy, sealed_only=bool(certificate))
        self.core = AgentCore("pi-1", "n1", replace(PROFILE, certificate=certificate), limits, files=lambda: self.disk)
        self.seal: ChunkSealer | None = None
        self.children: list[str] = []
        """Digests of the spools that are to be opened."""
        self.core.on_connected(0.0)
        self.now, self.sent_bytes = 0.0, 0
        self.stored_flags: list[bool] = []
        """`is_stored` of the active version, each time that a worker hears of it."""

    def deploy(self, *versions: int, attempt: int = 0) -> Serving:
        releases = [Release(version, Export("float32", self.files[version], SIGNATURE)) for version in versions]
        job = replace(desired_job("s"), deployment=Deployment("m", *releases, attempt=attempt))
        self.core.on_message(desired_state(int(self.now) + 1, job), COORDINATOR, self.now)
        return self.wait(1.0)

    def wait(self, seconds: float) -> Serving:
        until = self.now + seconds
        while (effects := self.core.take_effects()) or self.now < until:
            self.stored_flags += [
                effect.desired.deployment.active.is_stored for effect in effects if isinstance(effect, AssignWorker)
            ]
            self.children += [effect.digest for effect in effects if isinstance(effect, UnsealChunks)]
            for payload in [effect.payload for effect in effects if isinstance(effect, SendFileFrame)]:
                with contextlib.suppress(FileNotFoundError):
                    for frame in self.sender.on_frame(self.now, None, payload, self.source.read, sealer=self.seal):
                        self.sent_bytes += len(frame)
                        self.core.on_file_frame(frame, self.now)
            if not effects:
                self.now = max(self.now, min(self.core.next_timer(), until))
                self.core.on_timer(self.now)
        return self

    @property
    def stored_versions(self) -> list[int]:
        return [version for version, file in enumerate(self.files) if self.disk.size(file.digest)]


def test_recently_used_files_stay_and_a_rollback_fetches_nothing():
    node = Serving()
    for version in range(1, 9):
        node.deploy(0, version)
    assert node.deploy(9).stored_versions == [0, 6, 7, 8, 9] and len(node.stored_versions) == MAX_UNUSED_FILES + 1
    assert node.deploy(0).stored_flags[-1] and node.sent_bytes // SIZE == 10


def test_unused_files_make_room_on_a_full_disk_and_used_ones_do_not():
    node = Serving().deploy(1).deploy(2)
    node.disk.capacity_bytes = MIN_FREE_BYTES + 2 * SIZE
    assert node.deploy(2, 3).stored_versions == [2, 3]
    node.disk.capacity_bytes = 0
    assert node.deploy(2, 4).wait(1000.0).stored_versions == [2]
    node.disk.capacity_bytes = 1 << 30
    assert node.wait(60.0).stored_versions == [2, 4]


def test_a_file_that_does_not_load_is_checked_and_fetched_again():
    node = Serving().deploy(1)
    node.disk.contents[node.files[1].digest] = b"rot"
    failed = TaskState("entry-pi-1", 1, serving=ServingState(failed_versions={1: "damaged"}))
    node.core.on_worker_state("s", ready_worker("s", 1, tasks=(failed,)), True, node.now)
    assert node.wait(10.0).stored_flags == [False, True, False, True] and node.disk.size(node.files[1].digest) == SIZE


def test_a_lost_file_is_fetched_again_for_the_next_worker():
    node = Serving().deploy(1)
    node.disk.contents.clear()
    node.core.on_worker_exited("s", 1, -9, node.now)
    assert node.wait(10.0).stored_versions == [1] and node.stored_flags[-1]


def test_a_corrupt_download_is_rejected_and_retried_with_backoff_until_a_new_rollout():
    node = Serving()
    node.source.contents[node.files[1].digest] = bytes(SIZE)
    assert node.deploy(1, 2).wait(3000.0).stored_versions == [2] and not any(node.stored_flags)
    assert node.sent_bytes // SIZE <= 12
    node.source.put(b"\1" * SIZE)
    assert node.deploy(1, attempt=1).stored_flags[-1]


def test_a_stalled_download_blocks_no_other_file():
    node = Serving()
    node.source.delete(node.files[1].digest)
    assert node.deploy(1, 2).wait(REQUEUE_AFTER_STALL_S + 20.0).stored_versions == [2]


def test_a_sealed_file_is_stored_once_a_single_child_process_has_unsealed_it():
    authority = CertificateAuthority.new("main")
    keys = keyring(authority, "pi-1")
    node = Serving(certificate=keys.certificate)
    digest = node.files[1].digest
    assert not node.deploy(1).disk.names(), "plain pieces are refused"
    node.seal = ChunkSealer(keyring(authority, "coordinator", "coordinator"), keys.local_holder)
    assert node.wait(10.0).children == [digest]
    node.core.on_unsealed(node.children.pop(), "killed", node.now)
    assert (
        not node.disk.names() and "killed" in node.core._supervisor.take_worker_states(node.now)[0].fetching[0].reason
    )
    assert node.wait(10.0).deploy(2).deploy(1).children == [digest, node.files[2].digest] and not any(node.stored_flags)
    sent_bytes = node.sent_bytes
    open_spool(node.disk, digest, ChunkOpener(keys))
    node.core.on_unsealed(digest, None, node.now)
    assert node.wait(1.0).stored_flags[-1] and node.stored_versions == [1] and node.sent_bytes == sent_bytes


def test_downloads_obey_the_job_list_and_daily_limit_of_the_policy():
    assert Serving(Policy(jobs=("other",))).deploy(1).sent_bytes == 0
    node = Serving(Policy(day=DayLimits(bytes=1.5 * SIZE)))
    assert node.deploy(1, 2).wait(DAY_S / 2).stored_versions == [1]
    assert node.wait(DAY_S).stored_versions == [1, 2]
