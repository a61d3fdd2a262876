"""The cost of a training step, including direct links between nodes that bypass the broker."""

from __future__ import annotations

import pytest

from fog_common.wire.facts import Link
from fog_coordinator.planning.training_cost import (
    CHUNK_BYTES,
    finish_times,
    links_of,
    messaging_s,
    step_cost,
    transfer_s,
)
from fog_learning.core.costs.demands import Phase, Requirements
from fog_learning.job.node_profile import DEFAULT_MESSAGE_S, NodeProfile
from support.node_profiles import altered_profile, node_profile

SLOW = node_profile("slow", flops=1e9, op_s=0.001, rtt_s=0.01, bytes_s=1e6, byte_j=1e-6)
FAST = node_profile("fast", flops=1e10, op_s=0.001, rtt_s=0.002, bytes_s=1e8, byte_j=1e-9)
LAN = Link(0.0005, 2e7)
SIZE = 1e6


def requirements(role: str, to: str, cast: bool = False) -> Requirements:
    return Requirements(title="", cycle=(Phase(role, 0, 0, to=to, bytes=SIZE, cast=cast),))


def with_direct_links(old: NodeProfile, *others: str) -> NodeProfile:
    return altered_profile(old, links=dict.fromkeys(others, LAN))


def test_a_brokered_transfer_is_paced_by_the_slower_link_plus_one_chunk():
    matrix = links_of([SLOW, FAST])
    expected = DEFAULT_MESSAGE_S + 0.006 + SIZE / 1e6 + CHUNK_BYTES / 1e8
    assert (
        transfer_s(SIZE, SLOW, FAST, matrix)
        == transfer_s(SIZE, FAST, SLOW, matrix)
        == pytest.approx(expected, rel=1e-15)
    )
    assert transfer_s(SIZE, FAST, FAST, matrix) == DEFAULT_MESSAGE_S


def test_a_transfer_between_nodes_that_name_a_link_takes_its_latency_and_rate():
    one = with_direct_links(SLOW, "fast")
    matrix = links_of([one, FAST])
    assert transfer_s(SIZE, one, FAST, matrix) == pytest.approx(DEFAULT_MESSAGE_S + 0.0005 + SIZE / 2e7)
    assert transfer_s(SIZE, FAST, one, matrix) == transfer_s(SIZE, FAST, SLOW, links_of([SLOW, FAST]))


def test_step_cost_uses_the_nodes_links_unless_the_caller_passes_others():
    one = with_direct_links(SLOW, "fast")
    where = {"front": [one], "trunk": [FAST]}
    assert step_cost(requirements("front", "trunk"), where) == step_cost(
        requirements("front", "trunk"), where, links_of([one, FAST])
    )
    assert (
        step_cost(requirements("front", "trunk"), where).seconds
        < step_cost(requirements("front", "trunk"), where, links_of([SLOW, FAST])).seconds
    )


def test_only_senders_without_a_direct_link_load_the_receivers_broker_link():
    hub = altered_profile(FAST, "hub", bytes_s=1e5)
    fronts = [with_direct_links(altered_profile(SLOW, f"pi-{n}"), "hub") for n in range(4)]
    relayed = [altered_profile(SLOW, f"far-{n}") for n in range(2)]
    cost = step_cost(requirements("front", "trunk"), {"front": [*fronts, *relayed], "trunk": [hub]})
    assert cost.bytes == 6 * SIZE
    assert cost.seconds == pytest.approx(3.5 * DEFAULT_MESSAGE_S + 2 * SIZE / 1e5 + 4 * SIZE / 2e7)


def test_a_broadcast_crosses_the_broker_once_and_each_direct_link_once():
    hub = with_direct_links(altered_profile(FAST, "hub"), "pi-0", "pi-1")
    fronts = [altered_profile(SLOW, f"pi-{n}") for n in range(5)]
    cost = step_cost(requirements("trunk", "front", cast=True), {"trunk": [hub], "front": fronts})
    assert cost.bytes == 3 * SIZE
    assert step_cost(requirements("trunk", "front"), {"trunk": [hub], "front": fronts}).bytes == 5 * SIZE


def test_the_profile_of_an_unseen_node_is_marked_as_guessed():
    unseen = NodeProfile("pi-7")
    assert unseen.unmeasured_fields == ("everything",) and unseen.assumed_energy_fields == (
        "idle_w",
        "core_w",
        "byte_j",
    )
    assert (unseen.flops, unseen.memory_bytes) == (node_profile("x").flops, None)
    assert node_profile("x", flops=1e9, rtt_s=0.1).unmeasured_fields == ("op_s", "bytes_s", "message_s")


def test_sampling_two_of_eight_nodes_costs_two_nodes_plus_the_others_idle_power():
    cycle = (Phase("trainer", 1e8, to="server", bytes=SIZE), Phase("server", 1e6, to="trainer", bytes=SIZE))
    nodes = [
        node_profile(f"n{index}", flops=1e9, op_s=0.001, rtt_s=0.01, bytes_s=1e8, byte_j=1e-6) for index in range(8)
    ]
    two = step_cost(Requirements(title="", cycle=cycle), {"trainer": nodes[:2], "server": [SLOW]})
    chosen = step_cost(Requirements(title="", cycle=cycle, chosen=2), {"trainer": nodes, "server": [SLOW]})
    assert (chosen.seconds, chosen.bytes) == pytest.approx((two.seconds, 4 * SIZE))
    assert chosen.joules == pytest.approx(two.joules + 6 * nodes[0].idle_w * two.seconds)


def test_the_measured_cost_of_a_message_counts_half_at_each_end():
    where = {"front": [altered_profile(SLOW, message_s=0.010)], "trunk": [altered_profile(FAST, message_s=0.002)]}
    free = {role: [altered_profile(places[0], message_s=0.0)] for role, places in where.items()}
    step = requirements("front", "trunk")
    assert step_cost(step, where).seconds - step_cost(step, free).seconds == pytest.approx(0.006)
    assert messaging_s(step, where) == pytest.approx(0.006 + (0.01 + 0.002) / 2), "latency counts, bytes do not"


def test_nodes_of_one_machine_share_its_cores():
    crowded = [node_profile(f"pi-{n}", machine="one", cores=2) for n in range(4)]
    work = [
        *zip(crowded, (5.0, 1.0, 1.0, 1.0), strict=True),
        (node_profile("apart"), 3.0),
        (node_profile("other", machine="two"), 3.0),
    ]
    assert finish_times(work) == [6.0, 2.0, 2.0, 2.0, 3.0, 3.0]


def test_a_step_waits_for_checkpoints_and_for_an_evaluation_that_outlasts_training():
    where = {
        "trainer": [altered_profile(SLOW, save_s=0.25, message_s=0.25)],
        "server": [altered_profile(FAST, forward_flops=1e9)],
    }

    def parts(evaluation_flops: float) -> dict[str, float]:
        step = Requirements(
            title="",
            cycle=(Phase("trainer", 1e9, 0, saves=1),),
            beside=(Phase("server", evaluation_flops, 0, rates=True),),
        )
        assert messaging_s(step, where) == 0
        return dict(step_cost(step, where).phase_seconds)

    assert parts(1e9) == {"trainer computes": 1.0, "trainer saves": 0.5}
    assert parts(4e9) == {"trainer computes": 1.0, "trainer saves": 0.5, "waiting for the server": 2.5}


def test_work_beside_a_cycle_may_begin_in_the_cycle_before():
    where = {"front": [node_profile("pi")], "trunk": [node_profile("cloud")]}
    second = Phase("front", where["front"][0].flops, 0)
    update = Phase("trunk", 3 * where["trunk"][0].flops, 0)
    options = [
        Requirements(title="", cycle=(second, second), beside=(update,), head_start=early) for early in ((), (second,))
    ]
    assert [step_cost(option, where).seconds for option in options] == pytest.approx([4.0, 3.0])


def test_a_task_that_computes_in_parts_sends_meanwhile():
    where = {
        "trunk": [SLOW],
        "front": [altered_profile(node_profile(f"pi-{n}"), bandwidth_bytes_s=1e8) for n in range(4)],
    }
    options = [
        Requirements(title="", cycle=(Phase("trunk", SLOW.flops, 0, to="front", bytes=1e6, parts=parts),))
        for parts in (1, 4)
    ]
    assert [step_cost(option, where).seconds for option in options] == pytest.approx([5.0, 4.25], abs=0.05)


def test_nodes_of_one_machine_checkpoint_in_turn_at_their_fastest_measured_pace():
    crowded = [node_profile(f"pi-{n}", machine="one", cores=2, save_s=float(n), message_s=0.0) for n in (4, 1, 3, 2)]
    assert (
        step_cost(Requirements(title="", cycle=(Phase("trainer", 0, 0, saves=1),)), {"trainer": crowded}).seconds == 2.0
    )
