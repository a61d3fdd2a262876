"""Collects the peers' last models at the end of decentralised SGD. Their mean, weighted by examples, is the result.

It asks a few peers at a time, in a fixed order, and adds their models in that order. It therefore holds only a few
models however many peers there are, and the rounding of the sum does not depend on the network. None of this is
checkpointed. The peers keep their models, and a restored observer collects them again.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Handle, OpCompleted, OpFailed, Ref, RunOp, Send, Waiting
from fog_common.runtime.personalised_models import RESTART_GRACE_S
from fog_common.wire.api.slots import PeerModelOutcome
from fog_common.wire.text import printable
from fog_learning.methods.gossip.messages import ModelRequest

MAX_MODELS_IN_FLIGHT: Final = 4
"""How many models may be in transit, or waiting to be added, at one time."""
RESULT_TAG: Final = "result"
"""The first element of the tags of the collector's ops."""


class FinalModelCollector(Struct):
    """Requests the peers' models, checks them, and adds them up one at a time.

    The observer passes events in, and calls `advance` after each to get the next commands. Once no peer is awaited and
    at least one model has been added, a last op computes the mean.
    """

    round: int
    wait_s: float
    """How many seconds to wait for one peer's model."""
    template_from_peer: bool = field(name="borrows")
    """Whether a peer's model serves as `template`, because the observer cannot create the job's initial weights.

    That model is first checked against the tensor names and shapes that the nodes reported before the job began.
    """
    waiting_since: float = field(name="since")
    queue: list[str] = field(default_factory=list, name="due")
    """The peers whose models are still to be added, in that order."""
    request_deadlines: dict[str, float] = field(default_factory=dict, name="asked")
    """The time until which each requested model is awaited."""
    received_models: dict[str, tuple[Ref, int]] = field(default_factory=dict, name="come")
    """Each peer's model and example count. While `is_op_running`, the op works on the first peer in `queue`."""
    return_deadlines: dict[str, float] = field(default_factory=dict, name="away")
    """The time until which each peer that has left is expected back."""
    outcomes: dict[str, PeerModelOutcome] = field(default_factory=dict, name="parts")
    """What became of each peer's model. It is "away" if the peer left, and "silent" if its request timed out."""
    first_refusal: str = field(default="", name="refusal")
    """Why the first refused model was refused, or an empty string."""
    template: Ref | None = field(default=None, name="like")
    """The model against whose tensor names and shapes the others are checked. Ops call it `like`."""
    running_sum: Ref | None = field(default=None, name="sum")
    is_op_running: bool = field(default=False, name="busy")
    is_closed: bool = field(default=False, name="closed")
    """Whether the op that computes the mean has started, so that no further model is accepted."""

    def on_joined(self, name: str) -> None:
        """Queue a request to a peer, unless its model has arrived. A request to its earlier instance is lost."""
        self.return_deadlines.pop(name, None)
        self.request_deadlines.pop(name, None)
        if self._needs_model_of(name) and name not in self.queue:
            self.queue.append(name)

    def on_left(self, name: str, now: float) -> None:
        """Wait a short while for a peer that has left, since a worker that restarts is soon back."""
        if self._needs_model_of(name):
            self._record_outcome(name, "away")
            self.return_deadlines[name] = now + min(RESTART_GRACE_S, self.wait_s)

    def receive_model(self, name: str, weights: Ref | None, examples: int) -> None:
        """Accept a peer's first answer, even a late one. `weights` is None if the peer has no model that it trained."""
        if not self._needs_model_of(name):
            return
        self.return_deadlines.pop(name, None)
        if weights is None:
            self._record_outcome(name, "untrained")
            return
        self.request_deadlines.pop(name, None)
        self.received_models[name] = (weights, examples)
        if name not in self.queue:
            self.queue.append(name)

    def on_op_ended(self, event: OpCompleted | OpFailed) -> str | None:
        """Handle the end of the op for the first model in the queue. Return why the job cannot continue, or None."""
        name = self.queue[0]
        self.is_op_running = False
        is_template_op = event.tag[1] == "like"
        if isinstance(event, OpCompleted) and is_template_op:
            self.template = event.refs["weights"]
            return None
        if isinstance(event, OpCompleted):
            self.running_sum = event.refs["sum"]
        elif is_template_op and not self.template_from_peer:
            return f"creating the initial weights failed: {event.why}"
        else:
            self.first_refusal = self.first_refusal or f"the model of {name} was refused: {printable(event.why, 300)}"
            if self.template_from_peer and self.running_sum is None:
                self.template = None
        self._record_outcome(name, "averaged" if isinstance(event, OpCompleted) else "refused")
        return None

    def advance(self, now: float) -> list[Command]:
        """Give up on overdue peers, ask the next ones, and start the next op. The last op computes the mean."""
        overdue_peers = [name for name, deadline_at in self.request_deadlines.items() if now >= deadline_at]
        for name in overdue_peers:
            self._record_outcome(name, "silent")
        self.return_deadlines = {
            name: deadline_at for name, deadline_at in self.return_deadlines.items() if now < deadline_at
        }
        to_ask = [
            name
            for name in self.queue[:MAX_MODELS_IN_FLIGHT]
            if name not in self.request_deadlines and name not in self.received_models
        ]
        self.request_deadlines |= dict.fromkeys(to_ask, now + self.wait_s)
        return [*(Send(name, ModelRequest(self.round)) for name in to_ask), *self._start_next_op()]

    @property
    def is_empty(self) -> bool:
        """Whether no peer is awaited and no model has been added."""
        return not self.queue and not self.return_deadlines and self.running_sum is None

    def wake_times(self) -> list[float]:
        return [*self.request_deadlines.values(), *self.return_deadlines.values()]

    def waiting(self) -> Waiting | None:
        """Describe the wait for the job's status: for what, how far it is, for whom, since and until when."""
        if self.is_closed:
            return None
        averaged_count = sum(outcome == "averaged" for outcome in self.outcomes.values())
        awaited_tasks = (*self.request_deadlines, *self.return_deadlines)
        if not awaited_tasks:
            awaited_tasks = tuple(name for name in self.outcomes if self._needs_model_of(name))
        needed_count = max(1, averaged_count + len(self.queue) + len(self.return_deadlines))
        return Waiting(
            "the peers' last models",
            averaged_count,
            needed_count,
            awaited_tasks,
            self.waiting_since,
            max(self.wake_times(), default=None),
            "goes on without them",
        )

    def _needs_model_of(self, name: str) -> bool:
        """Whether the model is still wanted: the peer has no outcome yet, or one that a late answer can change."""
        return (
            not self.is_closed
            and name not in self.received_models
            and self.outcomes.get(name, "away") in ("away", "silent")
        )

    def _record_outcome(self, name: str, outcome: PeerModelOutcome) -> None:
        self.outcomes[name] = outcome
        self.queue = [other for other in self.queue if other != name]
        self.request_deadlines.pop(name, None)
        self.received_models.pop(name, None)

    def _start_next_op(self) -> list[Command]:
        if self.is_op_running or self.is_closed:
            return []
        if not self.queue and not self.return_deadlines and self.running_sum is not None:
            # `off_grid` turns off the op's rounding of the mean to multiples of 2^-32.
            mean_op = RunOp("mean", {"sum": self.running_sum}, (RESULT_TAG, "mean"), {"off_grid": 1})
            self.is_closed = True
            self.template = None
            self.running_sum = None
            return [mean_op]
        if not self.queue or self.queue[0] not in self.received_models:
            return []
        self.is_op_running = True
        weights, examples = self.received_models[self.queue[0]]
        if self.template is None:
            # `init` returns the job's initial weights. Given the input `first`, it checks that model and takes it as
            # them.
            init_inputs = {"first": weights} if self.template_from_peer else {}
            return [RunOp("init", init_inputs, (RESULT_TAG, "like"), {"layers": ""})]  # "" means all layers
        sum_handle = Handle("result")  # names a sum that stays in this process and is updated in place
        refs = {"add": weights, "like": self.template}
        if self.running_sum is not None:
            refs["sum"] = self.running_sum
        return [RunOp("accumulate", refs, (RESULT_TAG, "added"), {"n": examples}, {"sum": sum_handle})]
