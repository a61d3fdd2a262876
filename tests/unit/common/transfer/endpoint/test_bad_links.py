"""Blobs go on where they stopped, and their chunks follow the rate of the link."""

import pytest

from fog_common import buffers
from fog_common.files.spill_to_disk import SpillFolder
from fog_common.transfer import frames
from fog_common.transfer import receiver as receiver_module
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.frame_sizes import MIN_FRAME_BYTES, LinkRates
from fog_common.transfer.messages import TransferLimits, TransferProgress
from support.endpoints import SMALL_LIMITS, chunk_index, host_group, host_pair, only_blob, random_bytes
from support.faulty_network import JOB, FaultyNetwork, content, new_key

BLOB = random_bytes(200_000)
MODEL = random_bytes(3_000_000, 1)
THIN = 8_000


class Tap:
    """Counts the chunks that reach a node. While `budget` is not None, the link is down once that many have passed."""

    def __init__(self, net, node="bob", budget=None):
        self.node, self.budget, self.sizes = node, budget, []
        net.should_drop = self

    def __call__(self, frame, receiver):
        if receiver != self.node:
            return False
        if self.budget == 0:
            return True
        if chunk_index(frame) is not None:
            self.sizes.append(len(frame.payload) - frames.CHUNK_HEADER_BYTES)
            self.budget = None if self.budget is None else self.budget - 1
        return False


def send(net, ada, bob, *blobs, key=1):
    ada.endpoint.send(net.now, bob.address, content("s", "t", b"", *blobs), key)


@pytest.mark.parametrize("name", ["", "~ada-1-1"], ids=["hash", "one-time name"])
@pytest.mark.parametrize("away_s", [30.0, 7 * 86_400.0])
def test_a_message_that_is_sent_anew_goes_on_where_it_stopped(name, away_s):
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap, blob = Tap(net, budget=30), ada.add(BLOB, name)
    send(net, ada, bob, blob)
    net.run(1.0)
    ada.endpoint.forget_peer("bob")
    net.call_at(away_s, lambda: None)
    net.run(away_s)
    tap.budget = None
    send(net, ada, bob, blob, key=2)
    net.run(away_s + 10)
    assert only_blob(bob) == BLOB
    assert sum(tap.sizes) == len(BLOB)


def test_a_message_resumes_after_the_receiver_dropped_it_as_idle():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap = Tap(net, budget=30)
    send(net, ada, bob, ada.add(BLOB))
    net.run(3 * SMALL_LIMITS.idle_s)
    assert bob.endpoint.counters["idle_dropped"] == 1
    tap.budget = None
    net.run(4 * SMALL_LIMITS.idle_s)
    assert only_blob(bob) == BLOB
    assert sum(tap.sizes) == len(BLOB)


def test_complete_blobs_of_an_unfinished_message_are_not_sent_again():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap, blobs = Tap(net, budget=30), (ada.add(random_bytes(20_000, 2)), ada.add(BLOB))
    send(net, ada, bob, *blobs)
    net.run(1.0)
    ada.endpoint.cancel(1)
    bob.blobs.clear()
    tap.budget = None
    send(net, ada, bob, *blobs, key=2)
    net.run(10.0)
    assert ada.acked == [(2, "bob")]
    assert sum(tap.sizes) == 20_000 + len(BLOB)


def test_a_message_that_was_refused_for_its_view_is_not_sent_again():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    net.decide = lambda site, message: "accept" if message.view == 2 else "stale_view"
    tap = Tap(net)
    send(net, ada, bob, ada.add(BLOB))
    net.run(10.0)
    bob.blobs.clear()
    ada.endpoint.set_header(net.now, 2, -1)
    net.run(20.0)
    assert ada.acked == [(1, "bob")]
    assert sum(tap.sizes) == len(BLOB)


def test_a_partial_blob_is_discarded_when_the_sender_moves_on_to_other_blobs():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap, old = Tap(net, budget=30), ada.add(BLOB)
    send(net, ada, bob, old)
    net.run(1.0)
    ada.endpoint.cancel(1)
    tap.budget = None
    send(net, ada, bob, ada.add(random_bytes(len(BLOB), 3)), key=2)
    net.run(10.0)
    tap.sizes.clear()
    send(net, ada, bob, old, key=3)
    net.run(20.0)
    assert sum(tap.sizes) == len(BLOB)


def test_a_reconnected_receiver_announces_itself_and_is_served_before_the_next_probe():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    send(net, ada, bob, ada.add(BLOB))
    net.run(0.05)
    net.disconnect("bob", reconnect_at=95.0)
    net.run(96.0)
    assert only_blob(bob) == BLOB


def test_chunks_and_window_follow_the_senders_uplink():
    net = FaultyNetwork(delay_s=0.3)
    ada, bob = host_pair(net)
    ada.endpoint.set_link(LinkRates(up=THIN))
    tap = Tap(net)
    send(net, ada, bob, ada.add(BLOB))
    net.run(0.7)
    assert max(tap.sizes) < MIN_FRAME_BYTES
    assert 4 * THIN < sum(tap.sizes) <= 8 * THIN
    net.run()
    assert only_blob(bob) == BLOB
    assert "probes" not in ada.endpoint.counters


@pytest.mark.parametrize("streamed", [False, True], ids=["in memory", "in a file"])
@pytest.mark.parametrize("first", [0, THIN], ids=["to smaller chunks", "to larger chunks"])
def test_a_blob_is_cut_anew_when_the_link_changes_and_keeps_what_has_arrived(first, streamed, tmp_path, monkeypatch):
    net = FaultyNetwork()
    ada, bob = host_pair(net, TransferLimits(window_chunks=4))
    if streamed:
        monkeypatch.setattr(buffers, "LARGE_BYTES", 1000)
        bob.endpoint = Endpoint(
            bob.address, "main", JOB, 1, bob.blobs, bob.limits, bob.address_of, space=SpillFolder(tmp_path)
        )
    ada.endpoint.set_link(LinkRates(up=first))
    tap = Tap(net)
    send(net, ada, bob, ada.add(MODEL))
    net.run(0.025)
    ada.endpoint.set_link(LinkRates(up=THIN - first))
    net.run()
    assert only_blob(bob) == MODEL
    early, late = tap.sizes[0], tap.sizes[-2]
    assert (early > 30 * late) if not first else (late > 30 * early)
    assert len(MODEL) <= sum(tap.sizes) < len(MODEL) + late


def test_a_new_cut_whose_offer_is_lost_is_offered_again():
    net = FaultyNetwork()
    ada, bob = host_pair(net, TransferLimits(window_chunks=4))
    send(net, ada, bob, ada.add(MODEL))
    net.run(0.005)
    ada.endpoint.set_link(LinkRates(up=THIN))
    lost = []

    def lose(frame, receiver):
        if not lost and chunk_index(frame) is None and isinstance(frames.decode(frame.payload, 1 << 20), frames.Offer):
            lost.append(frame)
            ada.endpoint.connected(net.now)  # any probe, whose answer says that the message is known
            return True
        return False

    net.should_drop = lose
    net.run()
    assert lost
    assert only_blob(bob) == MODEL


def test_a_broadcast_reaches_a_member_behind_a_thin_flapping_downlink():
    net = FaultyNetwork()
    ada, members = host_group(net, 4)
    thin = members[0]
    thin.endpoint.set_link(LinkRates(down=THIN))
    healthy_bytes = []

    def lose(frame, receiver):
        if receiver == "n1" and chunk_index(frame) is not None:
            healthy_bytes.append(len(frame.payload) - frames.CHUNK_HEADER_BYTES)
        return receiver == "n0" and len(frame.payload) > 20 * THIN  # more than the link carries before it fails

    net.should_drop = lose
    ada.endpoint.broadcast(
        net.now,
        "hall",
        "trainer",
        [member.address for member in members],
        content("s", "trainer", b"", ada.add(MODEL)),
        1,
    )
    net.run()
    assert [only_blob(member) == MODEL for member in members] == [True] * 4
    assert sum(healthy_bytes) == len(MODEL)


def test_a_fast_and_a_thin_member_do_not_cut_a_blob_back_and_forth():
    net = FaultyNetwork()
    ada, members = host_group(net, 2, TransferLimits(window_chunks=4))
    members[0].endpoint.set_link(LinkRates(down=THIN))
    ada.endpoint.broadcast(
        net.now,
        "hall",
        "trainer",
        [member.address for member in members],
        content("s", "trainer", b"", ada.add(MODEL)),
        1,
    )
    net.run(20.0)
    assert [only_blob(member) == MODEL for member in members] == [True] * 2


def test_late_answers_to_earlier_probes_repeat_nothing():
    net = FaultyNetwork(delay_s=20.0)
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap = Tap(net, budget=0)
    send(net, ada, bob, ada.add(BLOB[:20_000]))
    net.run(1.0)
    tap.budget = None
    net.run()
    assert ada.endpoint.counters["resent_offers"] == 1
    assert sum(tap.sizes) == 20_000


def test_a_slow_node_asks_before_it_returns_a_blob_to_where_it_came_from():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    bob.endpoint.set_link(LinkRates(up=THIN))
    blob = ada.add(BLOB)
    send(net, ada, bob, blob)
    net.run(10.0)
    tap = Tap(net, "ada")
    send(net, bob, ada, blob)
    net.run(20.0)
    assert (bob.acked, tap.sizes) == ([(1, "ada")], [])


def test_a_peer_that_has_returned_is_asked_even_for_a_blob_that_it_was_never_sent():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    bob.add(BLOB)
    ada.endpoint.peer_returned("bob")
    tap = Tap(net)
    send(net, ada, bob, ada.add(BLOB))
    net.run()
    assert (ada.acked, tap.sizes) == ([(1, "bob")], [])


def test_one_thin_member_costs_the_others_no_chunks_of_their_own():
    net = FaultyNetwork()
    ada, members = host_group(net, 10, TransferLimits(window_chunks=4))
    members[0].endpoint.set_link(LinkRates(down=THIN))
    net.should_drop = lambda frame, receiver: receiver == "n0" and net.now > 0 and len(frame.payload) > 20 * THIN
    ada.endpoint.broadcast(
        net.now,
        "hall",
        "trainer",
        [member.address for member in members],
        content("s", "trainer", b"", ada.add(MODEL)),
        1,
    )
    net.run()
    assert len(ada.acked) == 10
    assert net.payload_bytes["d2d"] < 1.5 * len(MODEL)


def test_a_first_message_does_not_wait_for_a_probe_once_its_receiver_is_back():
    net = FaultyNetwork(key=new_key())
    ada, bob = host_pair(net, SMALL_LIMITS)
    net.disconnect("bob", reconnect_at=100.0)
    send(net, ada, bob, ada.add(BLOB))
    net.run(100.0)
    bob.endpoint.connected(net.now, [ada.address])
    assert bob.endpoint.take_arrivals() == []  # frames leave only by `take`, which seals them
    net.run(101.0)
    assert only_blob(bob) == BLOB


def test_probes_do_not_lock_onto_the_outages_of_a_regular_link():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    net.should_drop = lambda frame, receiver: not 10 <= net.now % 30 < 13
    send(net, ada, bob, ada.add(BLOB))
    net.run(1200.0)
    assert only_blob(bob) == BLOB


def test_a_message_that_is_sent_anew_behind_its_own_chunks_repeats_none():
    net = FaultyNetwork(delay_s=1.0)
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap, blob = Tap(net), ada.add(BLOB)
    ada.endpoint.send(
        net.now,
        net.add_host("eve", limits=SMALL_LIMITS).address,
        content("s", "t", b"", blob),
        "keeps the blob's number",
    )
    send(net, ada, bob, blob)
    net.call_at(2.5, lambda: (ada.endpoint.cancel(1), send(net, ada, bob, blob, key=2), net.pump(ada)))
    net.call_at(0.5, lambda: (ada.endpoint.connected(net.now), net.pump(ada)))  # its answer is on the way at the cancel
    net.run()
    assert sum(tap.sizes) == len(BLOB)


def test_a_long_frame_that_a_broker_drops_shows_as_a_transfer_without_progress():
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    net.should_drop = lambda frame, receiver: len(frame.payload) > 16_000
    send(net, ada, bob, ada.add(BLOB[:40_000]))
    net.run(60.0)
    assert ada.endpoint.transfers() == [TransferProgress("bob", True, 0, 40_000)]


def test_nodes_that_never_return_hold_only_so_much_memory(monkeypatch):
    monkeypatch.setattr(receiver_module, "MAX_RESUMABLE_BYTES", 2 * len(BLOB))
    net = FaultyNetwork()
    bob, senders = host_group(net, 5, SMALL_LIMITS)
    net.should_drop = lambda frame, receiver: net.now > 0.05
    for seed, sender in enumerate(senders):
        send(net, sender, bob, sender.add(random_bytes(len(BLOB), seed)))
    net.run(2 * SMALL_LIMITS.idle_s)
    assert sum(source.resumable_blobs.small_bytes for source in bob.endpoint._receiver._sources.values()) == 2 * len(
        BLOB
    )


def test_a_blob_that_another_node_is_to_bring_is_left_to_it_again_after_an_outage():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap = Tap(net)
    ada.endpoint.send(net.now, bob.address, content("s", "t", b"", ada.add(BLOB)), 1, defer_s=30.0)
    net.run(1.0)
    net.disconnect("bob", reconnect_at=100.0)
    net.run(129.0)
    assert tap.sizes == []
    net.run(200.0)
    assert only_blob(bob) == BLOB


def test_a_slow_downlink_gets_no_second_copy_of_a_blob_that_a_neighbour_is_still_bringing():
    net = FaultyNetwork(delay_s=5.0)
    ada, bob = host_pair(net, SMALL_LIMITS)
    neighbour = net.add_host("eve", limits=SMALL_LIMITS)
    bob.endpoint.set_link(LinkRates(down=THIN))
    tap = Tap(net)
    ada.endpoint.send(net.now, bob.address, content("s", "t", b"", ada.add(BLOB)), 1, defer_s=30.0)
    send(net, neighbour, bob, neighbour.add(BLOB))
    net.run(60.0)
    assert bob.arrived == []
    net.run()
    assert len(bob.arrived) == 2
    assert sum(tap.sizes) == len(BLOB)


def test_small_blobs_leave_the_offers_frame_when_that_never_gets_through():
    net = FaultyNetwork()
    ada, bob = host_pair(net)
    bob.endpoint.set_link(LinkRates(down=THIN))
    net.should_drop = lambda frame, receiver: len(frame.payload) > 3 * MIN_FRAME_BYTES
    send(net, ada, bob, ada.add(BLOB[:60_000]))
    net.run()
    assert only_blob(bob) == BLOB[:60_000]


def test_both_ends_report_the_progress():
    net = FaultyNetwork()
    ada, bob = host_pair(net, SMALL_LIMITS)
    tap = Tap(net, budget=20)
    send(net, ada, bob, ada.add(BLOB))
    net.run(1.0)
    (sent,) = ada.endpoint.transfers()
    assert (sent.node, sent.sending, sent.size_bytes) == ("bob", True, len(BLOB))
    assert (
        sum(tap.sizes[: -SMALL_LIMITS.window_chunks // 2]) <= sent.done_bytes <= sum(tap.sizes)
    )  # what was acknowledged
    assert bob.endpoint.transfers() == [TransferProgress("ada", False, sum(tap.sizes), len(BLOB))]


@pytest.mark.parametrize(
    ("measured", "rates"),
    [
        ((None, None, 0.001), LinkRates()),
        ((None, None, 0.08), LinkRates(up=65_536)),
        ((5e6, 8e3, 0.08), LinkRates(down=8000)),
        ((5e6, None, 0.001, 50_000), LinkRates(50_000, 50_000)),
    ],
)
def test_a_far_link_counts_as_slow_until_it_is_measured_and_a_cap_counts_as_its_rate(measured, rates):
    assert LinkRates.of(*measured) == rates
