"""Some brokers silently drop long messages. The agent probes for the longest that passes and announces that limit."""

from __future__ import annotations

import pytest

from fog_agent.daemon.core import TRANSFER_STALL_S, AgentCore
from fog_agent.daemon.effects import Log, ProbeLink
from fog_common.bus.base import LinkStats
from fog_common.ids import COORDINATOR
from fog_common.wire.control import messages
from fog_common.wire.control.link_report import TransferState
from fog_common.wire.control.messages import Presence, Probe
from support.agent_core import desired_job, desired_state, new_core

CHUNK = 256 * 1024


def connected(
    core: AgentCore, now: float, limit: int, bytes_s: float = 1e7, hangs_up: bool = False
) -> tuple[list[int], float]:
    """Echo the agent's probes as a broker with this limit does. Returns (lengths of all probes, the time)."""
    core.on_timer(now + 10.0)  # shows the presence, whose echo begins a measurement
    core.take_effects()
    now += 10.0
    core.on_message(Presence("pi-1", "n1", online=True), "pi-1", now)
    return echoed(core, now, limit, bytes_s, hangs_up)


def echoed(
    core: AgentCore, now: float, limit: int, bytes_s: float = 1e7, hangs_up: bool = False
) -> tuple[list[int], float]:
    lengths = []
    while probes := [effect.probe for effect in core.take_effects() if isinstance(effect, ProbeLink)]:
        for probe in probes:
            lengths.append(length := len(messages.encode(probe)))
            now += 0.01 + 2 * length / bytes_s if probe.padding else 0.0  # an empty one comes right behind a long one
            if length <= limit:
                core.on_message(probe, "pi-1", now)
            elif hangs_up:
                core.on_disconnected()
                return lengths, now
    return lengths, now


def core_of(chunk: int = CHUNK) -> AgentCore:
    core = new_core(probe_bytes=64 * 1024, chunk_bytes=chunk)
    core.take_effects()
    return core


@pytest.mark.parametrize("chunk", [CHUNK, 65_536, 100_000, 5000])
def test_the_longest_probe_has_exactly_the_length_of_a_workers_chunk(chunk: int):
    core = core_of(chunk)
    lengths, _ = connected(core, 1.0, limit=10**9)
    assert max(lengths) == chunk
    assert core.profile.payload_bytes == 0 and core.profile.bandwidth_bytes_s == pytest.approx(1e7, rel=0.1)


@pytest.mark.parametrize(
    ("limit", "passes"),
    [(CHUNK - 1, CHUNK // 2), (100_000, 64 * 1024), (50_000, 32 * 1024), (9000, 8192), (1000, 4096)],
)
def test_the_length_is_halved_until_a_message_comes_back(limit: int, passes: int):
    core = core_of()
    connected(core, 1.0, limit)
    assert core.profile.payload_bytes == passes


def test_a_single_lost_probe_sets_no_payload_limit():
    core, lost = core_of(), []
    core.on_message(Presence("pi-1", "n1", online=True), "pi-1", 1.0)
    now = 1.0
    while probes := [effect.probe for effect in core.take_effects() if isinstance(effect, ProbeLink)]:
        for probe in probes:
            now += 0.05
            if len(probe.padding) > 200_000 and not lost:
                lost.append(probe)
            else:
                core.on_message(probe, "pi-1", now)
    assert lost and core.profile.payload_bytes == 0


def test_a_slow_link_is_not_probed_with_a_full_chunk():
    core = core_of()
    lengths, _ = connected(core, 1.0, limit=10**9, bytes_s=20_000)
    assert max(lengths) == 64 * 1024 and core.profile.payload_bytes == 0


def test_a_broker_that_disconnects_on_long_messages_gets_a_payload_limit():
    core, now = core_of(), 1.0
    for _ in range(6):
        _, now = connected(core, now, 130_000, hangs_up=True)
        core.on_connected(now)
    assert core.profile.payload_bytes == 64 * 1024


def test_the_payload_limit_is_probed_again_on_reconnect_and_when_a_transfer_stalls():
    core = core_of()
    _, now = connected(core, 1.0, 100_000)
    core.on_disconnected()
    core.on_connected(now)
    _, now = connected(core, now, 10**9)
    assert core.profile.payload_bytes == 0
    core.on_message(desired_state(1, desired_job("digits")), COORDINATOR, now)
    core.on_disconnected()
    core.on_connected(now)
    assert connected(core, now, 50_000)[0] == []
    for at in (now, now + TRANSFER_STALL_S + 1.0):
        core.on_worker_link_stats("digits", LinkStats(), [TransferState("digits", "cloud-1", True, 0, 10**6)], at)
    echoed(core, at, 50_000)
    assert core.profile.payload_bytes == 32 * 1024


def test_the_log_names_the_limit():
    core = core_of()
    logged: list[str] = []
    take = core.take_effects
    core.take_effects = lambda: [
        effect for effect in take() if not isinstance(effect, Log) or logged.append(effect.text)
    ]  # type: ignore[method-assign, func-returns-value]
    connected(core, 1.0, 100_000)
    assert len(logged) == 1 and "message_size_limit" in logged[0] and "64 KiB" in logged[0]


@pytest.mark.parametrize(("limit", "passes"), [(10**9, 0), (100_000, 64 * 1024), (9000, 8192)])
@pytest.mark.parametrize("behind", [1, 3, 100])
def test_a_long_probe_overtaken_by_short_ones_counts_as_delivered(behind: int, limit: int, passes: int):
    """behind: how many later probes arrive before a long one, as a broker without an order allows."""
    core, now, turn = core_of(), 1.0, 0
    core.on_message(Presence("pi-1", "n1", online=True), "pi-1", now)
    in_flight: list[tuple[float, Probe]] = []
    for _ in range(500):
        for probe in [effect.probe for effect in core.take_effects() if isinstance(effect, ProbeLink)]:
            turn += 1
            if len(messages.encode(probe)) <= limit:
                in_flight.append((turn + (behind + 0.5) * (len(probe.padding) > 1000), probe))
        if not in_flight:
            break
        in_flight.sort(key=lambda each: each[0])
        core.on_message(in_flight.pop(0)[1], "pi-1", now := now + 0.01)
    assert not in_flight and core.profile.payload_bytes == passes and core.profile.bandwidth_bytes_s
