"""The root's side of federated evaluation outside the training rounds (`evaluation.where: federated`).

The root sends a model to its peers, the tasks with data, and each evaluates it on its held-out rows. The root does not
keep the model, so that its checkpoints stay small. A peer that leaves or does not answer is left out. Only for the
job's final model does the root wait briefly for a peer that has left.

Nothing here does I/O.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Broadcast, Command, Metrics, Ref, Send, Waiting
from fog_common.runtime.personalised_models import RESTART_GRACE_S
from fog_learning.protocols.evaluator.remote import EvaluationRequest, EvaluationResult, RequestId


class PendingEvaluation(Struct):
    """An evaluation of one round's model that still waits for answers."""

    request_id: RequestId = field(name="ticket")
    awaited_peers: list[str] = field(name="owed")
    """Peers that have not answered."""
    started_at: float = field(name="since")
    deadline_at: float = field(name="until")
    metrics_by_peer: dict[str, Metrics] = field(default_factory=dict, name="parts")
    absent_until: dict[str, float] = field(default_factory=dict, name="away")
    """For each peer that has left, the time until which its return is awaited."""


class PeerEvaluations(Struct):
    """Tracks the evaluations that the root has requested from its peers."""

    wait_s: float
    """How long to wait for the next answer."""
    pending: dict[int, PendingEvaluation] = field(default_factory=dict, name="open")
    """The unfinished evaluations, by round."""

    def begin(
        self,
        request_id: RequestId,
        round_number: int,
        weights: Ref,
        peers: Iterable[str],
        now: float,
        role: str = "peer",
    ) -> list[Command]:
        """Ask all participants of the kind `role` to evaluate the weights, and await the answers of `peers`."""
        self.pending[round_number] = PendingEvaluation(request_id, list(peers), now, now + self.wait_s)
        return [Broadcast(role, EvaluationRequest(request_id, round_number, weights))]

    def ask_again(self, peer: str, round_number: int, weights: Ref, now: float) -> list[Command]:
        """Ask a peer that has come back, unless it has answered."""
        request = self.pending.get(round_number)
        if request is None or peer in request.metrics_by_peer:
            return []
        request.absent_until.pop(peer, None)
        request.awaited_peers = sorted({*request.awaited_peers, peer})
        request.deadline_at = now + self.wait_s
        return [Send(peer, EvaluationRequest(request.request_id, round_number, weights))]

    def on_left(self, peer: str, last_round: int, now: float) -> None:
        """Stop waiting for a peer. The evaluation of `last_round`, the job's result, gives it time to restart."""
        for round_number, request in self.pending.items():
            if peer in request.awaited_peers:
                request.awaited_peers.remove(peer)
                if round_number == last_round:
                    request.absent_until[peer] = now + RESTART_GRACE_S

    def receive_answer(self, peer: str, answer: EvaluationResult, now: float) -> None:
        for request in self.pending.values():
            if request.request_id == answer.request_id and peer in request.awaited_peers:
                request.awaited_peers.remove(peer)
                request.metrics_by_peer[peer] = answer.metrics
                request.deadline_at = now + self.wait_s

    def pop_finished(self, now: float) -> dict[int, dict[str, Metrics]]:
        """Remove the evaluations that wait no more, and return their answers by round and peer."""
        for request in self.pending.values():
            request.absent_until = {peer: until for peer, until in request.absent_until.items() if now < until}
        finished_rounds = [
            round_number
            for round_number, request in self.pending.items()
            if not (request.awaited_peers or request.absent_until) or now >= request.deadline_at
        ]
        return {
            round_number: self.pending.pop(round_number).metrics_by_peer for round_number in sorted(finished_rounds)
        }

    def wake_times(self) -> list[float]:
        """Return the times at which a wait runs out, for the root's timer."""
        return [
            time for request in self.pending.values() for time in (request.deadline_at, *request.absent_until.values())
        ]

    def waiting(self, role: str = "peer") -> Waiting | None:
        """Describe the wait for the newest evaluation, for the job's status."""
        if not self.pending:
            return None
        request = self.pending[max(self.pending)]
        answer_count = len(request.metrics_by_peer)
        awaited_peers = (*request.awaited_peers, *request.absent_until)
        return Waiting(
            f"the {role}s' evaluations",
            have=answer_count,
            need=answer_count + len(awaited_peers),
            who=awaited_peers,
            since=request.started_at,
            until=request.deadline_at,
            then="ends without them",  # what happens at the deadline
        )
