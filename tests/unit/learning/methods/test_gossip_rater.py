"""The observer of gossip with a rater: models come from different peers, in any order."""

from __future__ import annotations

from fog_common.runtime.machine import Blob, Delivered, Finish, Peer, Rewound, Send, Started, WakeAt, Woke
from fog_common.runtime.slots import Slots
from fog_learning.job.sections import Evaluation
from fog_learning.methods.gossip.messages import Report, Told
from fog_learning.methods.gossip.observer import Observer
from fog_learning.rater.messages import RATER, ModelRated
from fog_learning.rater.remote import RemoteRating
from fog_learning.rounds.ledger import Ledger

ROSTER = (Peer("peer-0", "peer", 0, "a", "s", "edge", 1, 1), Peer(RATER, RATER, -1, "a", "s", "edge", 1, 1))


def told_backwards() -> Observer:
    """Both rounds wait for their rating, the last one first."""
    observer = Observer(ledger=Ledger(2, Evaluation(by="data_node", wait_s=30.0)), seed=0, remote=RemoteRating("observer"))
    observer.step(Started(ROSTER), 0.0)
    for message in (*(Report(number, 10, Slots.of(0), {"loss": 1.0}) for number in (1, 2)), *(Told(number, Blob("w", 4), 2) for number in (2, 1))):
        observer.step(Delivered("peer-0", message), 1.0)
    return observer


def test_the_wait_for_an_older_rating_ends_after_the_last_one_has_come():
    observer = told_backwards()
    assert WakeAt(32.0) in observer.step(Delivered(RATER, ModelRated((0, 1), {"accuracy": 0.5})), 2.0)
    assert isinstance(observer.step(Woke(), 32.0)[-1], Finish)


def test_a_restored_observer_asks_no_peer_for_a_model_that_is_being_rated():
    assert {command.to for command in told_backwards().step(Rewound(2, ROSTER), 2.0) if isinstance(command, Send)} == {RATER}
