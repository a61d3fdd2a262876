"""A Learner's state takes each round once, is checkpointed before its update leaves, and stays on its node."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.runtime.machine import Delivered, Handle, OpCompleted, Peer, Ref, RunOp, SaveCheckpoint, Send
from fog_common.runtime.ref_traversal import refs_in
from fog_learning.core.registry import plan_of
from fog_learning.protocols.buffered.messages import LocalRoundCall, ModelVersion
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.star.messages import RoundCall
from fog_learning.validation.job_reader import job_from

WEIGHTS = Handle("weights")


def train(state: LearnerState, number: int, part: int = 0) -> str:
    """Return the name of the state with which the training began; each state is named after its trainings."""
    before = state.begin(number, part).get("own", Handle(""))
    assert isinstance(before, Handle)
    state.on_trained({"own": Handle(f"{before.name} {number}.{part}".strip())})
    state.commit()
    return before.name


def test_a_repeated_round_replaces_itself_and_the_later_ones():
    state = LearnerState(max_undo_rounds=4)
    assert [train(state, number) for number in (1, 2, 3, 3, 2, 4, 1)] == [
        "",
        "1.0",
        "1.0 2.0",
        "1.0 2.0",
        "1.0",
        "1.0 2.0",
        "",
    ]


def test_a_training_that_is_not_committed_leaves_no_trace():
    state = LearnerState(max_undo_rounds=4)
    state.begin(1)
    state.on_trained({"own": Handle("late")})
    state.discard_training()
    state.commit()
    assert train(state, 2) == ""


def test_few_states_are_kept_however_many_subrounds_there_were():
    state = LearnerState(max_undo_rounds=2)
    for number in (1, 2, 3):
        for part in (1, 2, 3):
            train(state, number, part)
    assert [(each.round, each.subround) for each in state.history] == [(2, 1), (3, 1), (3, 2), (3, 3)]
    assert train(state, 3, 2).endswith("2.3 3.1")
    assert train(state, 2, 2) == "1.1 1.2 1.3", "an earlier round is repeated from its beginning"


def trainer_of(**keys: Any) -> Any:
    job = job_from({"name": "a", "method": {"name": "fedavg"}, "learner": {"import": "a:B"}, **keys})
    method, plan = plan_of(job)
    return method.build(job, plan, Peer("trainer-0", "trainer", 0, "node", "home", "edge", 1))


def answer(trainer: Any, call: object, state: Ref | None) -> tuple[Ref | None, list[type]]:
    """Return the state that the training began with, and the order of checkpoint and update."""
    commands = trainer.step(Delivered("server", call), 0.0)
    began = commands[0].refs.get("own")
    while isinstance(run := commands[0], RunOp):
        refs = {"weights": WEIGHTS, "change": WEIGHTS, **({"own": state} if state and run.op == "train" else {})}
        commands = trainer.step(OpCompleted(run.tag, refs, {"examples": 3.0}), 0.0)
    assert state not in [ref for command in commands for ref in refs_in(command)]
    assert trainer.personalised_model(WEIGHTS) is None
    return began, [type(command) for command in commands]


def test_a_star_trainer_checkpoints_before_sending_only_if_it_has_a_state():
    trainer, first, third = trainer_of(), Handle("first"), Handle("third")
    assert answer(trainer, RoundCall(1, WEIGHTS), None) == (None, [Send])
    assert answer(trainer, RoundCall(2, WEIGHTS), first) == (None, [SaveCheckpoint, Send])
    assert answer(trainer, RoundCall(3, WEIGHTS), None) == (first, [SaveCheckpoint, Send])
    assert answer(trainer, RoundCall(4, WEIGHTS), third) == (None, [SaveCheckpoint, Send])
    assert trainer.state_before_round(3) == first, "the round that emptied the state can be repeated"


@pytest.mark.parametrize(("state", "commands"), [(None, [Send]), (Handle("state"), [SaveCheckpoint, Send])])
def test_an_asynchronous_trainer_checkpoints_only_if_it_has_a_state(state: Ref | None, commands: list[type]):
    trainer = trainer_of(rounds={"mode": "async", "buffer": 2})
    assert answer(trainer, LocalRoundCall(1, (ModelVersion(0, ""),), WEIGHTS), state) == (None, commands)
    assert answer(trainer, LocalRoundCall(2, (ModelVersion(1, "a"),), WEIGHTS), None) == (state, commands)
