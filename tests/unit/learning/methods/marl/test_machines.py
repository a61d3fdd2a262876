"""The mixer, agent and world state machines, driven directly with stub ops."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.runtime.machine import (
    Broadcast,
    CloseRound,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    OpCompleted,
    Peer,
    RollBack,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_learning.methods.marl.messages import (
    Actions,
    AgentReady,
    AgentRestarted,
    Observations,
    PrepareRound,
    QGradients,
    QValues,
    RoundCheckpointed,
    StartUpdates,
    TaskFailed,
)
from fog_learning.validation.job_reader import job_from, resolve_method
from support.few import example_count

STEPS, UPDATES, ROUNDS, TRANSITIONS = 2, 2, 3, 10
PEERS = {
    task: Peer(task, task.partition("-")[0], int(task.partition("-")[2] or -1), f"n-{task}", "home", "edge", 1)
    for task in ("mixer", "world", "agent-0", "agent-1")
}


class Team:
    """Events of a task keep their order, messages do not: `rng` chooses the next one, and may deliver it
    again later.
    """

    def __init__(self, rng: random.Random | None = None, **keys: Any) -> None:
        method = {"name": "marl", "agents": 2, "environment": {"name": "uav"}, "updates": UPDATES, **keys}
        job = job_from(
            {"name": "t", "method": method, "model": {"name": "mlp"}, "train": {"rounds": ROUNDS, "batch_size": 4}}
        )
        descriptor, plan = resolve_method(job)
        self.machines: dict[str, Any] = {task: descriptor.build(job, plan, peer) for task, peer in PEERS.items()}
        self.rng, self.firsts = rng, dict.fromkeys(PEERS, 0)
        self.own: dict[str, deque[Event]] = {task: deque() for task in PEERS}
        self.mail: list[tuple[str, Delivered]] = []
        self.done: dict[str, list[Any]] = defaultdict(list)
        """Task -> its commands, apart from messages and timers."""
        self.sent: list[tuple[str, Any]] = []
        self._steps = 0
        for task in PEERS:
            self.give(task, Started(tuple(PEERS.values())))

    def give(self, task: str, event: Event) -> list[Command]:
        commands: list[Command] = self.machines[task].step(event, 0.0)
        for command in commands:
            match command:
                case Send(to, message) | Broadcast(to, message):
                    self.sent.append((task, message))
                    self.mail += [
                        (peer.task, Delivered(task, message)) for peer in PEERS.values() if to in (peer.task, peer.role)
                    ]
                case SetTimer():
                    self.own[task].append(TimerFired())
                case _:
                    self.done[task].append(command)
                    if isinstance(command, RunOp):
                        self.own[task].append(self._result(task, command))
        return commands

    def run(self, until: type | None = None) -> Team:
        """until: stop before a message of this type is delivered."""
        while ready := [*(task for task in PEERS if self.own[task]), *range(len(self.mail))]:
            choice = ready[0] if self.rng is None else self.rng.choice(ready)
            if isinstance(choice, str):
                self.give(choice, self.own[choice].popleft())
            elif until is not None and isinstance(self.mail[choice][1].message, until):
                break
            else:
                again = self.rng is not None and self.rng.random() < 0.3
                self.give(*(self.mail[choice] if again else self.mail.pop(choice)))
        return self

    def _result(self, task: str, run: RunOp) -> OpCompleted:
        name = f"{task} {run.op} {len(self.done[task])}".encode()
        self._steps = {"begin_episodes": 0, "step_episodes": self._steps + 1}.get(run.op, self._steps)
        numbers = {"first": float(self.firsts[task]), "loss": 1.0}
        if run.op == "step_episodes" and self._steps == STEPS:
            numbers |= {"transitions": TRANSITIONS, "return": -3.0}
        several = tuple(name + bytes([place]) for place in range(3))
        return OpCompleted(
            run.tag,
            {"weights": Handle("w"), "sum": Handle("s")},
            numbers,
            result=name if task.startswith("agent") else several,
        )

    @property
    def history(self) -> list[Any]:
        return [command.record for command in self.done["mixer"] if isinstance(command, CloseRound)]


KINDS = [
    {"mix": "vdn"},
    {"mix": "qmix"},
    {"mix": "team"},
    {"mix": "vdn", "share": True},
    {"mix": "independent", "share": True},
]


@settings(max_examples=example_count(40))
@given(st.sampled_from(KINDS), st.integers(0, 2**32))
def test_reordered_and_duplicated_messages_give_the_same_ops_checkpoints_and_rounds(keys: dict[str, Any], seed: int):
    orderly, shuffled = Team(**keys).run(), Team(random.Random(seed), **keys).run()
    assert shuffled.done == orderly.done
    assert isinstance(orderly.done["mixer"][-1], Finish) and not orderly.done["mixer"][-1].why


def test_the_first_round_has_no_updates_and_totals_accumulate_over_rounds():
    history = Team().run().history
    assert [(record.round, record.updates, record.examples) for record in history] == [
        (1, 0, 10),
        (2, 2, 10),
        (3, 2, 10),
    ]
    assert [(record.numbers["updates_so_far"], record.numbers["transitions_so_far"]) for record in history] == [
        (0, 10),
        (2, 20),
        (4, 30),
    ]
    assert (
        "loss" not in history[0].numbers and "served" not in history[0].numbers and history[0].numbers["return"] == -3.0
    )


def test_agents_that_learn_alone_send_nothing_for_an_update():
    assert not [message for _, message in Team(mix="team").run().sent if isinstance(message, QValues | QGradients)]


def test_an_agent_reports_its_round_only_after_its_checkpoint():
    team = Team().run(until=RoundCheckpointed)
    assert team.done["agent-0"][-1] == SaveCheckpoint(1) and not team.history


@pytest.mark.parametrize("task", ["agent-1", "mixer"])
def test_ids_that_one_replay_lacks_are_not_drawn(task: str):
    team = Team(mix="qmix")
    team.firsts[task] = TRANSITIONS
    team.run()
    assert [
        (message.first_transition_id, message.completed_updates)
        for _, message in team.sent
        if isinstance(message, StartUpdates)
    ] == [(TRANSITIONS, 0)]
    assert [record.updates for record in team.history] == [0, 0, UPDATES]
    assert team.machines["mixer"].status_note() == f"round 2 began: {task} with an empty replay"


def test_a_job_without_any_update_fails_and_gives_no_untrained_networks():
    team = Team()
    team.firsts["agent-0"] = 10**9
    assert "no round had 4 transitions" in team.run().done["mixer"][-1].why


def test_the_mixer_reports_which_tasks_it_waits_for():
    team = Team().run(until=QValues)
    team.give(*team.mail.pop(0))
    waiting = team.machines["mixer"].waiting(0.0)
    assert (waiting.what, waiting.have, waiting.need, waiting.who) == ("answers in update 1", 1, 2, ("agent-1",))
    team.give("mixer", Left(PEERS["world"]))
    assert team.machines["mixer"].waiting(0.0).who == ("world",)


@pytest.mark.parametrize(
    ("task", "until", "back"),
    [("agent-1", QValues, 1), ("agent-1", Actions, 0), ("world", Actions, 0), ("world", QValues, None)],
)
def test_the_mixer_rolls_back_if_a_task_in_the_current_phase_restarts(task: str, until: type, back: int | None):
    commands = Team().run(until).give("mixer", Joined(PEERS[task]))
    assert [command.label for command in commands if isinstance(command, RollBack)] == ([] if back is None else [back])


def test_an_agent_that_restarts_while_a_round_is_prepared_is_asked_again_alone():
    team = Team().run(until=AgentReady)
    team.give(*team.mail.pop(0))
    assert [command.to for command in team.give("mixer", Joined(PEERS["agent-0"])) if isinstance(command, Send)] == [
        "agent-0"
    ]
    assert team.machines["mixer"].waiting(0.0).who == ("agent-0", "agent-1")
    assert len(team.run().history) == ROUNDS


def test_an_agent_rolls_back_only_for_a_newer_attempt_and_with_unsaved_changes():
    team = Team().run(until=QValues)
    agent = team.machines["agent-0"]
    life, generation = agent.attempt
    assert team.give("agent-0", Delivered("mixer", PrepareRound((life, generation - 1), (0, 0, 0, 0)))) == []
    assert team.give("agent-0", Delivered("mixer", PrepareRound((life, generation + 1), agent.cursor))) == [RollBack(1)]
    acting = Team().run(until=Actions)
    assert [
        command.op for command in acting.give("agent-0", Delivered("mixer", PrepareRound((life + 1, 1), (0, 0, 0, 0))))
    ] == ["recall"]


def test_messages_from_the_wrong_role_are_ignored():
    team = Team().run(until=Observations)
    attempt = team.machines["agent-0"].attempt
    assert team.give("agent-0", Delivered("world", PrepareRound((1, 99), (0, 0, 0, 0)))) == []
    assert team.give("agent-0", Delivered("mixer", Observations(attempt, 0, b""))) == []
    assert (
        team.give("mixer", Delivered("world", RoundCheckpointed(attempt)))
        == team.give("mixer", Delivered("world", AgentRestarted()))
        == []
    )
    assert not team.machines["mixer"].answers


def test_a_failed_op_ends_the_job_unless_it_belongs_to_another_attempt():
    team = Team().run(until=Actions)
    life, generation = team.machines["mixer"].attempt
    assert team.give("mixer", Delivered("world", TaskFailed((life, generation + 7), "old"))) == []
    assert team.give("mixer", Delivered("world", TaskFailed((life, generation), "NaN"))) == [
        Finish(why="world in round 1: NaN")
    ]
