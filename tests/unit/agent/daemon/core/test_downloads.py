"""An agent downloads a file over a modelled link: at its rate, under a cap, and across outages."""

from __future__ import annotations

import heapq
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import PublishPresence, SendControl, SendFileFrame, StartWorker, UnsealChunks
from fog_agent.daemon.supervisor import AgentLimits
from fog_agent.shared.policy import Policy
from fog_agent.shared.traffic_budget import Date, MonthLimits
from fog_common.bus.base import LinkStats
from fog_common.files.sealed_chunks import ChunkOpener, ChunkSealer, open_spool
from fog_common.files.sender import ChunkSender
from fog_common.files.store import MemoryFileStore
from fog_common.identity.authority import CertificateAuthority
from fog_common.wire.clocks import earliest
from fog_common.wire.control.link_report import DOWNLOADED_COUNTER
from fog_common.wire.control.messages import Heartbeat, Presence, WorkerState
from support.agent_core import COORDINATOR, PROFILE, desired_job, desired_state, next_heartbeat
from support.identities import keyring

TODAY = Date(2027, 1, 31)


class Download:
    def __init__(
        self, size_bytes: int, bytes_per_s: float, rtt_s: float, policy: Policy = Policy(), sealed: bool = False
    ) -> None:
        self.source, self.disk, self.sender = MemoryFileStore(), MemoryFileStore(), ChunkSender()
        authority = CertificateAuthority.new("main")
        self.keys = keyring(authority, "pi-1")
        self.seal = (
            ChunkSealer(keyring(authority, COORDINATOR, "coordinator"), self.keys.local_holder) if sealed else None
        )
        profile = replace(PROFILE, certificate=self.keys.certificate) if sealed else PROFILE
        self.core = AgentCore("pi-1", "n1", profile, AgentLimits(policy=policy), files=lambda: self.disk)
        self.bytes_per_s, self.rtt_s = bytes_per_s, rtt_s
        self.now = self.free_at = 0.0
        self.carried_bytes, self.done = 0, False
        self.arriving: list[tuple[float, int, bytes | Presence]] = []
        self.order = count()
        self.reported: list[WorkerState] = []
        self.core.on_connected(0.0)
        self.core.on_link_stats(LinkStats(1, 1), TODAY, 0.0)
        job = replace(desired_job("a"), files=(self.source.put(Random(1).randbytes(size_bytes)),))
        self.core.on_message(desired_state(1, job), COORDINATOR, 0.0)

    def run(self, seconds: float) -> Download:
        """Run until the worker starts, or for so long."""
        until = self.now + seconds
        while not self.done and self.now < until:
            self.now = max(
                self.now, earliest([self.core.next_timer(), self.arriving[0][0] if self.arriving else None, until])
            )
            while self.arriving and self.arriving[0][0] <= self.now:
                if isinstance(arrived := heapq.heappop(self.arriving)[2], Presence):
                    self.core.on_message(arrived, "pi-1", self.now)
                else:
                    self.carried_bytes += len(arrived)
                    self.core.on_file_frame(arrived, self.now)
            self.core.on_timer(self.now)
            self._perform()
        return self

    def outage(self, seconds: float) -> None:
        self.arriving, self.free_at = [], self.now
        self.core.on_disconnected()
        self.run(seconds)
        self.sender.drop_idle(self.now)
        self.core.on_connected(self.now)

    def _perform(self) -> None:
        for effect in self.core.take_effects():
            self.done |= isinstance(effect, StartWorker)
            if isinstance(effect, PublishPresence):
                heapq.heappush(self.arriving, (self.now + self.rtt_s, next(self.order), effect.presence))
            elif isinstance(effect, SendFileFrame) and self.core.connected:
                for frame in self.sender.on_frame(self.now, None, effect.payload, self.source.read, sealer=self.seal):
                    self.free_at = max(self.free_at, self.now + self.rtt_s) + len(frame) / self.bytes_per_s
                    heapq.heappush(self.arriving, (self.free_at, next(self.order), frame))
            elif isinstance(effect, SendControl) and isinstance(effect.message, Heartbeat):
                self.reported += effect.message.workers
            elif isinstance(effect, UnsealChunks):
                self.core.on_unsealed(
                    effect.digest, open_spool(self.disk, effect.digest, ChunkOpener(self.keys)), self.now
                )


@pytest.mark.parametrize(("size_bytes", "bytes_per_s"), [(4_000_000, 250_000), (2_000_000, 32_000)])
def test_a_download_fills_a_link_with_a_long_round_trip(size_bytes: int, bytes_per_s: int):
    download = Download(size_bytes, bytes_per_s, rtt_s=0.6).run(1000.0)
    assert (
        download.done and size_bytes / download.now > 0.85 * bytes_per_s and download.carried_bytes < 1.02 * size_bytes
    )


@pytest.mark.parametrize("sealed", [False, True])
def test_a_download_keeps_to_the_cap(sealed: bool):
    download = Download(2_000_000, 1e6, rtt_s=0.08, policy=Policy(max_kbit=400), sealed=sealed).run(1000.0)
    assert download.done and 0.9 * 50_000 < download.carried_bytes / download.now < 50_000


@pytest.mark.parametrize("away_s", [40.0, 86_400.0])
def test_a_download_resumes_after_an_outage(away_s: float):
    download, windows = Download(4_000_000, 125_000, rtt_s=0.08), 1
    while not download.run(10.0).done and windows < 10:
        download.outage(away_s)
        windows += 1
    assert windows == 4 and download.carried_bytes < 1.05 * 4_000_000


def test_chunks_on_a_high_latency_link_fit_between_its_outages():
    download, windows = Download(4_000_000, 250_000, rtt_s=0.6), 1
    while not download.run(8.0).done and windows < 10:
        download.outage(300.0)
        windows += 1
    assert windows <= 5


def test_the_monthly_limit_holds_a_download_up_until_the_next_month():
    download = Download(1_000_000, 125_000, rtt_s=0.08, policy=Policy(month=MonthLimits(bytes=1e5))).run(4.0)
    download.core.on_link_stats(LinkStats(1, 10**5), TODAY, download.now)
    before = download.run(2.0).carried_bytes
    assert download.run(1000.0).carried_bytes == before < 1_000_000
    download.core.on_link_stats(LinkStats(1, 10**5), Date(2027, 2, 1), download.now)
    assert download.run(10.0).done and download.carried_bytes < 1_200_000


def test_the_job_is_charged_for_its_download_once():
    download = Download(1_000_000, 125_000, rtt_s=0.08).run(100.0)
    states = (*download.reported, *next_heartbeat(download.core, download.now).workers)
    counts = {state.incarnation: state.counters.get(DOWNLOADED_COUNTER, 0.0) for state in states}
    assert counts.keys() == {0, 1} and 1_000_000 < sum(counts.values()) <= download.carried_bytes
