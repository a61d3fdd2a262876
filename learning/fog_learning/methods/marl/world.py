"""The world of multi-agent Q-learning: the task that steps the environment.

`fog_learning.methods.marl.mixer` describes the protocol.

The environment itself runs in ops. It saves no checkpoints, because its episodes depend only on the job's seed, the
round and the actions.
"""

from __future__ import annotations

from typing import Final

from msgspec import field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Machine,
    OpCompleted,
    OpFailed,
    RunOpWithArgument,
    Send,
    Started,
    Waiting,
)
from fog_learning.methods.marl.messages import (
    MIXER,
    NO_ATTEMPT,
    Actions,
    Attempt,
    EpisodesOver,
    Observations,
    PlayEpisodes,
    TaskFailed,
    agent_slots,
    is_newer_attempt,
)

WORLD_STATE: Final = Handle("~playing")
"""Refers to the open environment and its episodes, which stay in this process between ops.

The `~` declares that the value is never encoded or sent.
"""


class WorldTask(Machine, kw_only=True):
    """Plays a round's episodes when the mixer asks for them.

    It sends each agent its observations, waits for the actions of all, and steps the environment, until every episode
    has ended. It then reports to the agents and the mixer. A newer attempt at a round replaces the one in progress.
    """

    slot_count: int = field(name="slots")
    step_flops: float
    """The FLOPs of one step in all parallel episodes."""
    agents: dict[str, int] = field(default_factory=dict)
    """The slot of each agent's task."""
    attempt: Attempt = NO_ATTEMPT
    round: int = 0
    step_index: int = field(default=-1, name="index")
    """The index of the step whose observations were sent last."""
    actions_by_slot: dict[int, bytes] | None = field(default=None, name="moves")
    """The actions received for this step, or None unless the world is waiting for actions."""
    is_op_running: bool = field(default=False, name="busy")
    waiting_since: float = field(default=0.0, name="since")

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, Actions(self.attempt, self.step_index, actions)) if (
                self.actions_by_slot is not None and sender in self.agents
            ):
                self.actions_by_slot.setdefault(self.agents[sender], actions)
                if len(self.actions_by_slot) == self.slot_count:
                    actions_by_slot, self.actions_by_slot = self.actions_by_slot, None
                    self.is_op_running = True
                    self.waiting_since = now
                    ordered_actions = tuple(actions_by_slot[slot] for slot in range(self.slot_count))
                    return [
                        RunOpWithArgument(
                            "step_episodes",
                            {"playing": WORLD_STATE},
                            self.attempt,  # the tag, which comes back in OpCompleted or OpFailed
                            {"cost": self.step_flops},  # the op's FLOPs
                            argument=ordered_actions,
                        )
                    ]
            case OpCompleted(self.attempt, _, metrics):
                self.is_op_running = False
                self.waiting_since = now
                if "transitions" in metrics:  # only the last step of the episodes reports this
                    return self._send_episode_reports(metrics, event.result)
                return self._send_observations(event.result)
            case Delivered("mixer", PlayEpisodes(attempt, round_number)) if is_newer_attempt(attempt, self.attempt):
                self.attempt = attempt
                self.round = round_number
                self.step_index = -1
                self.actions_by_slot = None
                self.is_op_running = True
                self.waiting_since = now
                return [
                    RunOpWithArgument(
                        "begin_episodes",
                        {"playing": WORLD_STATE},
                        attempt,
                        {"round": round_number, "cost": self.step_flops},
                        into={"playing": WORLD_STATE},  # where the op's output is kept
                        argument=b"",
                    )
                ]
            case OpFailed(self.attempt, reason):
                return [Send(MIXER, TaskFailed(self.attempt, reason))]
            case Started(roster):  # the tasks that are running already
                self.agents = agent_slots(roster)
            case Joined(peer):
                self.agents |= agent_slots((peer,))
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.actions_by_slot is None:
            return Waiting(
                f"the environment's step {self.step_index + 1}" if self.is_op_running else "the mixer's call",
                since=self.waiting_since,
            )
        missing = tuple(task for task, slot in self.agents.items() if slot not in self.actions_by_slot)
        return Waiting(
            f"the actions of step {self.step_index + 1}",
            len(self.actions_by_slot),
            self.slot_count,
            missing,
            self.waiting_since,
        )

    def progress(self) -> int:
        return self.round

    def _send_observations(self, observations: tuple[bytes, ...]) -> list[Command]:
        self.step_index += 1
        self.actions_by_slot = {}
        return [
            Send(task, Observations(self.attempt, self.step_index, observations[slot]))
            for task, slot in self.agents.items()
        ]

    def _send_episode_reports(self, metrics: dict[str, float], reports: tuple[bytes, ...]) -> list[Command]:
        """Send each agent its rewards and last observations. `reports` has one entry per slot, and then the mixer's.

        The metric `served` is the fraction of requests that were served, in an environment whose users make requests.
        """
        transitions = int(metrics["transitions"])
        agent_sends = [
            Send(task, EpisodesOver(self.attempt, transitions, reports[slot])) for task, slot in self.agents.items()
        ]
        return [
            *agent_sends,
            Send(MIXER, EpisodesOver(self.attempt, transitions, reports[-1], metrics["return"], metrics.get("served"))),
        ]
