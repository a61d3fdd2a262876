"""Tests of fog's choice between vertical and D2D averaging, and of the options that it refuses."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Command, Event, Handle, OpCompleted, Peer, SaveCheckpoint, Send, Started
from fog_learning.job.sections import JobFile, Stragglers
from fog_learning.protocols.consensus.graphs import full_graph, ring_graph
from fog_learning.protocols.tree.messages import Call
from fog_learning.protocols.tree.mode_choice import LinkCosts, apply_known_links, compare_modes
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.standins.shares_ops import OPS, expected_fedavg_parameter
from support.fog_runs import cluster_with_slow_link, job, run, weights_of
from support.schedules import FaultRates, RandomSchedule, TaskHost
from support.trees import star, tree


def test_auto_chooses_d2d_where_it_is_cheaper_and_gives_the_reason():
    costs = LinkCosts(up_j_per_byte=1e-5, d2d_j_per_byte=1e-7)
    cheap = compare_modes(full_graph(10), 1, 4_000_000, costs, "energy")
    assert cheap.d2d
    assert cheap.reason.startswith("energy: d2d ")
    costly = compare_modes(ring_graph(10), 200, 4_000_000, costs, "energy")
    assert not costly.d2d
    assert costly.d2d_j == pytest.approx(2 * 4e6 * 1e-5 + (200 * 20 * 4e6 + 9 * 4e6) * 1e-7)
    assert compare_modes(ring_graph(10), 200, 4_000_000, costs, "uplink").d2d
    assert not compare_modes(ring_graph(10), 200, 4_000_000, costs, "latency").d2d


def test_uplink_cost_counts_one_download_with_relay_and_one_per_member_without():
    relayed = compare_modes(full_graph(10), 1, 4_000_000, LinkCosts(), "uplink")
    direct = compare_modes(full_graph(10), 1, 4_000_000, LinkCosts(), "uplink", relay=False)
    assert (relayed.d2d_up_bytes, direct.d2d_up_bytes, relayed.vertical_up_bytes) == (
        2 * 4_000_000,
        11 * 4_000_000,
        20 * 4_000_000,
    )
    costs = LinkCosts(up_j_per_byte=1e-6, d2d_j_per_byte=0.0)
    assert compare_modes(full_graph(10), 1, 4_000_000, costs, "energy", relay=False).d2d_j == pytest.approx(
        11 * 4e6 * 1e-6
    )


@pytest.mark.parametrize(
    ("peers", "method", "d2d"),
    [
        (cluster_with_slow_link(1e6, 2e-6), {}, True),  # an uplink of 2 uJ/B against 0.36 among neighbours
        (cluster_with_slow_link(1e6, 1e-8), {}, False),  # a wired one: nothing to save
        (
            cluster_with_slow_link(1e4, 1e-8),
            {"objective": "latency"},
            False,
        ),  # one copy down and one up either way, and turns besides
        (cluster_with_slow_link(1e6, 1e-8), {"objective": "uplink"}, True),
        (cluster_with_slow_link(1e6, 2e-6), {"consensus": {"graph": "ring", "turns": 50}}, False),  # too many turns
        (star(4), {}, True),  # nothing is known of the links: the job's costs, LTE and WiFi
        (star(4), {"costs": {"up_j_per_byte": 1e-8}}, False),
    ],
)
def test_auto_decides_by_the_links_of_the_members_and_says_why(
    peers: tuple[Peer, ...], method: dict[str, Any], d2d: bool
):
    notes: set[str] = set()
    calls: set[bool] = set()

    def watch(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        calls.update(
            command.message.d2d
            for command in commands
            if isinstance(command, Send) and isinstance(command.message, Call)
        )
        if host.peer.role == "server" and host.machine.status_note():  # type: ignore[union-attr]
            notes.add(host.machine.status_note())  # type: ignore[union-attr]

    finish = RandomSchedule(job(mode="auto", **method), 0, OPS, 0, FaultRates(), watch, peers).run()
    assert not finish.why
    assert calls == {d2d}
    objective = method.get("objective", "energy")
    assert all(note.startswith(f"{'d2d' if d2d else 'vertical'}: {objective}: d2d ") for note in notes)
    assert notes


def test_auto_uses_the_slowest_and_costliest_link_of_the_called_members():
    called = [peer for peer in cluster_with_slow_link(2e6, 3e-6, 0.08) if peer.role == "trainer"]
    links = apply_known_links(LinkCosts(), [peer.link for peer in called])
    assert (links.up_bytes_s, links.up_j_per_byte, links.up_latency_s) == (2e6, 3e-6, 0.04)
    assert (links.d2d_bytes_s, links.d2d_j_per_byte) == (LinkCosts().d2d_bytes_s, LinkCosts().d2d_j_per_byte)
    assert apply_known_links(LinkCosts(), [peer.link for peer in called if peer.task in ("t0", "t1")]).up_bytes_s == 2e7


def test_auto_knows_the_size_of_the_first_weights():
    """They are a handle at the root; the op that made them says how large they are."""
    spec = job(mode="auto", objective="uplink")
    method, plan = resolve_method(spec)
    server = method.build(spec, plan, star(4)[0])
    server.step(Started(star(4)), 0.0)
    server.step(OpCompleted(("init",), {"weights": Handle("w")}, {"bytes": 4e6}), 0.0)
    assert server.status_note() == (
        f"d2d: uplink: d2d {2 * 4e6:.3g} B over the uplink (1 turn on 6 links), "
        f"vertical {2 * 4 * 4e6:.3g} B over the uplink"
    )  # type: ignore[attr-defined]


def test_members_of_several_sites_average_upwards():
    peers = (*star(2)[:2], Peer("t1", "trainer", 1, "n1", "elsewhere", "thing", parent="root"))
    schedule, finish, watch = run(peers, job(mode="d2d"))
    assert watch.errors == []
    assert weights_of(schedule, finish)[0] == pytest.approx(expected_fedavg_parameter(3, 2), rel=1e-12)


def test_fog_refuses_late_updates_and_an_invalid_shrink_factor():
    with pytest.raises(ConfigError, match=r"stragglers\.late"):
        resolve_method(JobFile("x", {"name": "fog"}, {"name": "mlp"}, stragglers=Stragglers(late="accept")))
    with pytest.raises(ConfigError, match=r"method\.consensus\.shrink"):
        resolve_method(JobFile("x", {"name": "fog", "consensus": {"shrink": 2.0}}, {"name": "mlp"}))


def test_checkpoints_hold_no_unfinished_consensus():
    phases: list[str] = []

    def watch(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        if any(isinstance(command, SaveCheckpoint) for command in commands) and host.peer.role != "server":
            phases.append(host.machine.member.consensus.phase)  # type: ignore[union-attr]

    RandomSchedule(job(mode="d2d"), 0, OPS, 0, FaultRates(), watch, tree(2, 3)).run()
    assert phases
    assert set(phases) == {"idle"}
