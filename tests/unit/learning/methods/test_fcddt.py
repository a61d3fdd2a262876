"""fcddt: single steps of its machines."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Cancel,
    Command,
    Delivered,
    Finish,
    Handle,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    Peer,
    Restored,
    RollBack,
    RunOp,
    Send,
    Started,
)
from fog_learning.job.sections import JobFile, Stragglers
from fog_learning.methods.fcddt.front import Front
from fog_learning.methods.fcddt.messages import (
    Backward,
    Commit,
    ContinueSteps,
    CutGradient,
    Forward,
    FrontActivations,
    FrontStepFailed,
    FrontUpdate,
    RollCall,
    StageReport,
    StepCall,
    TailGradient,
    TrunkOutputs,
)
from fog_learning.methods.fcddt.plan import Plan, cut_points
from fog_learning.methods.fcddt.stage import Stage
from fog_learning.methods.fcddt.trunk import Trunk
from fog_learning.validation.job_reader import resolve_method
from support.symbolic import job

# -- the trunk, step by step -------------------------------------------------------------------


def peer(task: str, slot: int = -1) -> Peer:
    return Peer(task, "trunk" if slot < 0 else "front", slot, f"n-{task}", "site", "edge", incarnation=1, since=1)


TRUNK, ADA, BOB = peer("trunk"), peer("ada", 0), peer("bob", 1)
TRUNK_INSTANCE = "n-trunk.1.1"


def started_trunk(*fronts: Peer, **method: Any) -> Trunk:
    the_job = job(**method)
    found, plan = resolve_method(the_job)
    trunk = found.build(the_job, plan, TRUNK)
    assert isinstance(trunk, Trunk)
    trunk.step(Started((TRUNK, *fronts)), 0.0)
    trunk.step(OpCompleted(("init",), {"local": Handle("l0"), "trunk": Handle("t0")}), 0.0)
    return trunk


def key(number=1, attempt=1):
    return TRUNK_INSTANCE, number, attempt


def rows(slot, number=1, attempt=1, piece=0):
    return FrontActivations(key(number, attempt), slot, piece, Blob(f"~{slot}", 4), 10, 10)


def kinds(commands: list[Command]) -> list[str]:
    return [command.op if isinstance(command, RunOp) else type(command).__name__ for command in commands]


def test_a_step_is_four_messages_per_front() -> None:
    trunk = started_trunk(ADA, BOB)
    assert trunk.step(Delivered("ada", rows(0)), 1.0) == []
    (run,) = trunk.step(Delivered("bob", rows(1)), 2.0)
    assert (run.op, sorted(run.refs)) == ("trunk_step", ["rows0", "rows1", "trunk", "work"])
    cuts = trunk.step(OpCompleted(run.tag, {"cut0": Handle("c0"), "cut1": Handle("c1")}, {"loss": 0.5}), 3.0)
    assert cuts == [
        Send("ada", CutGradient(key(), 0, Handle("c0"), 0, 20), once=True),
        Send("bob", CutGradient(key(), 0, Handle("c1"), 0, 20), once=True),
    ]
    trunk.step(Delivered("bob", FrontUpdate(key(), 1, Blob("~g1", 4), 10)), 4.0)
    run, update = trunk.step(Delivered("ada", FrontUpdate(key(), 0, Blob("~g0", 4), 10)), 4.0)
    assert kinds([run, update]) == ["split_apply", "trunk_update"]
    assert sorted(run.refs) == ["gradient0", "gradient1", "local", "work"]
    commands = trunk.step(OpCompleted(run.tag, dict(run.into)), 5.0)
    assert commands[1] == Broadcast("front", StepCall(key(2, 2), 2, Handle("local")), latest=True), (
        "before the trunk's own update has ended"
    )


def syncing(**method: Any) -> tuple[Trunk, Any, Any]:
    """Return a trunk that has all gradients of step 1, and the two ops that it has started."""
    trunk = started_trunk(ADA, **method)
    (run,) = trunk.step(Delivered("ada", rows(0)), 1.0)
    trunk.step(OpCompleted(run.tag, {"cut0": Handle("c0")}, {"loss": 0.5}), 2.0)
    sync, update = trunk.step(Delivered("ada", FrontUpdate(key(), 0, Blob("~g0", 4), 10)), 3.0)
    return trunk, sync, update


def test_a_checkpoint_waits_for_the_trunks_update() -> None:
    trunk, sync, update = syncing(round_steps=1)
    assert trunk.step(OpCompleted(sync.tag, sync.into), 4.0) == []
    assert {"Broadcast", "SaveCheckpoint"} <= set(kinds(trunk.step(OpCompleted(update.tag, update.into), 5.0)))


def test_an_update_that_fails_during_the_next_step_ends_the_job() -> None:
    trunk, sync, update = syncing()
    trunk.step(OpCompleted(sync.tag, sync.into), 4.0)
    (finish,) = [
        command for command in trunk.step(OpFailed(update.tag, "out of memory"), 5.0) if isinstance(command, Finish)
    ]
    assert "failed in step 1: out of memory" in finish.why


def test_a_micro_batch_begins_and_its_gradient_leaves_before_the_next_piece_has_come():
    trunk = started_trunk(ADA)
    trunk.max_pieces = 2
    (run,) = trunk.step(Delivered("ada", rows(0)), 1.0)
    assert (run.numbers["examples0"], run.numbers["total"]) == (5, 10)
    assert kinds(trunk.step(OpCompleted(run.tag, {"cut0": Handle("c0")}, {"loss": 0.25}), 2.0)) == ["Send"]
    assert trunk.waiting(2.0).who == ("ada",)
    assert kinds(trunk.step(Delivered("ada", rows(0, piece=1)), 3.0)) == ["trunk_step"]


def test_micro_batches_are_large_enough_to_pay_and_do_not_grow_with_the_fronts():
    assert [Plan().micro_batch_count(64, fronts, 10**6, 10**4) for fronts in (1, 2, 4, 1000)] == [16, 8, 4, 4]
    assert [Plan().micro_batch_count(4, 1, values, 10**4) for values in (100, 1 << 14, 197 * 768)] == [1, 2, 4]
    assert Plan(micro_batches=16).micro_batch_count(8, 1, 100, 2) == 8
    assert Plan().micro_batch_count(16, 1, 1 << 14, 25) == 1, "a ResNet-18, whose many weights see few pixels"
    assert Plan(cut=(3, 6, 9)).micro_batch_count(4, 1, 197 * 768, 2 * 197) == 4, "ViT-base"


STAGE = Peer("stage", "stage", -1, "n-stage", "site", "edge", incarnation=1, since=1)


@pytest.mark.parametrize(
    ("saved_by", "label"), [(key(4, 9), 1), (None, 0), (key(12, 8), 2)], ids=["older", "none", "another history"]
)
def test_the_chain_goes_back_to_a_checkpoint_that_every_stage_has(saved_by, label):
    trunk = started_trunk(ADA, cut=[1, 2])
    trunk.chain.saved_by, trunk.step_number, trunk.round_log.round = key(12, 20), 13, 3
    (call,) = trunk.step(Joined(STAGE), 1.0)
    assert trunk.waiting(1.0).who == ("stage",)
    assert trunk.step(Delivered("ada", StageReport(call.message.key, saved_by)), 2.0) == []
    (rollback,) = trunk.step(Delivered("stage", StageReport(call.message.key, saved_by)), 2.0)
    assert isinstance(rollback, RollBack)
    assert rollback.label == label


def test_a_stage_takes_a_message_only_from_the_task_whose_job_it_is():
    stage = Stage(plan=Plan(cut=(1, 2, 3, 4)), part=3, weights=Handle("w"))
    assert stage.step(Delivered("stage-0", RollCall(key())), 0.0) == []
    assert kinds(stage.step(Delivered("trunk", RollCall(key())), 0.0)) == ["Send"]
    forward, backward = (
        Forward(key(), 0, 1, {"rows0": Blob("~z", 4)}, 10),
        Backward(key(), 0, {"heads0": Blob("~g", 4)}),
    )
    for message, sender, op in (
        (forward, "stage-0", "trunk_forward"),
        (backward, "stage-2", "trunk_backward"),
        (Commit(key(), (), False), "trunk", "trunk_update"),
    ):
        for other in {"trunk", "stage-0", "stage-2"} - {sender}:
            assert stage.step(Delivered(other, message), 1.0) == []
        assert kinds(stage.step(Delivered(sender, message), 1.0)) == [op]


def test_waiting_names_the_step_and_who_is_missing() -> None:
    trunk = started_trunk(ADA, BOB)
    trunk.step(Delivered("ada", rows(0)), 1.0)
    waiting = trunk.waiting(2.0)
    assert waiting is not None
    assert (waiting.what, waiting.have, waiting.need, waiting.who) == ("activations of step 1", 1, 2, ("bob",))
    waiting = started_trunk().waiting(0.0)
    assert waiting is not None
    assert waiting.what == "fronts"


def test_with_a_straggler_rate_a_step_uses_the_fastest_fronts_and_drops_the_rest() -> None:
    trunk = started_trunk(ADA, BOB, peer("cyd", 2), peer("dan", 3), straggler_rate=0.5)
    trunk.step(Delivered("dan", rows(3)), 1.0)
    (run,) = trunk.step(Delivered("bob", rows(1)), 1.0)
    assert isinstance(run, RunOp)
    assert sorted(run.refs) == ["rows1", "rows3", "trunk", "work"]
    assert kinds(trunk.step(Delivered("ada", rows(0)), 1.0)) == ["ReportMetric"]


@pytest.mark.parametrize(
    ("alpha", "live", "chosen"), [(0.0, 4, 4), (0.8, 20, 4), (0.5, 5, 3), (0.99, 3, 1), (0.1, 10, 9), (0.2, 1, 1)]
)
def test_the_quorum_of_a_step_follows_the_straggler_rate(alpha: float, live: int, chosen: int) -> None:
    assert Plan(straggler_rate=alpha).quorum_size(live) == chosen


def test_a_step_restarts_if_a_front_leaves_before_sending_its_gradient() -> None:
    trunk = started_trunk(ADA, BOB)
    trunk.step(Delivered("ada", rows(0)), 1.0)
    (run,) = trunk.step(Delivered("bob", rows(1)), 2.0)
    assert isinstance(run, RunOp)
    trunk.step(OpCompleted(run.tag, {"cut0": Handle("c0"), "cut1": Handle("c1")}, {"loss": 0.5}), 3.0)
    commands = trunk.step(Left(BOB), 4.0)
    assert Broadcast("front", StepCall(key(1, 2), 1, Handle("l0")), latest=True) in commands
    assert trunk.step(Delivered("ada", FrontUpdate(key(1, 1), 0, Blob("~g", 4), 10)), 5.0) == [], (
        "a gradient of the first attempt"
    )
    assert kinds(trunk.step(Delivered("ada", rows(0, 1, 2)), 6.0)) == ["trunk_step"]


def test_when_no_front_can_go_on_the_job_fails_with_the_reason() -> None:
    trunk = started_trunk(ADA)
    commands = trunk.step(Delivered("ada", FrontStepFailed(key(1, 1), 0, "forward failed: no data set mnist")), 1.0)
    (finish,) = [command for command in commands if isinstance(command, Finish)]
    assert "slot 0: forward failed: no data set mnist" in finish.why


def test_a_trunk_restored_elsewhere_is_a_new_instance_and_restarts_its_step() -> None:
    trunk = started_trunk(ADA)
    old = trunk.step(Restored(2, (peer("trunk"), ADA)), 1.0)
    assert isinstance(old[0], Broadcast)
    assert trunk.trunk_instance == TRUNK_INSTANCE
    (broadcast,) = trunk.step(Restored(2, (Peer("trunk", "trunk", -1, "other", "site", "cloud", 7, 9), ADA)), 1.0)
    assert isinstance(broadcast, Broadcast)
    assert broadcast.message.key[0] == "other.7.9"
    assert kinds(trunk.step(Delivered("ada", rows(0)), 2.0)) == ["ReportMetric"], "rows for the previous trunk instance"


# -- the front, step by step -------------------------------------------------------------------


def front(**method: Any) -> Front:
    the_job = job(**method)
    found, plan = resolve_method(the_job)
    machine = found.build(the_job, plan, ADA)
    assert isinstance(machine, Front)
    machine.step(Started((TRUNK, ADA)), 0.0)
    return machine


def forwarded(machine: Front, number: int = 1, attempt: int = 1) -> list[Command]:
    refs = {"rows": Handle("r")}
    return machine.step(OpCompleted(("forward", *key(number, attempt), 0), refs, {"examples": 10, "labels": 10}), 1.0)


def test_a_front_forwards_its_batch_and_finishes_the_backward_with_the_gradient_of_the_cut() -> None:
    machine = front()
    (run,) = machine.step(Delivered("trunk", StepCall(key(1, 1), 1, Blob("w", 4))), 1.0)
    assert isinstance(run, RunOp)
    assert run.numbers == {"slot": 0, "step": 1, "index": 0, "count": 1}
    assert forwarded(machine) == [Send("trunk", FrontActivations(key(), 0, 0, Handle("r"), 10, 10), once=True)]
    cut = Delivered("trunk", CutGradient(key(1, 1), 0, Blob("~c", 4)))
    assert kinds(machine.step(cut, 2.0)) == ["front_backward"]
    assert machine.step(cut, 2.0) == [], "the same gradient twice"
    (send,) = machine.step(OpCompleted(("backward", *key(1, 1), 0), {"gradient": Handle("g")}), 3.0)
    assert send == Send("trunk", FrontUpdate(key(1, 1), 0, Handle("g"), 10), once=True)


def test_a_newer_step_makes_the_front_drop_the_old_one() -> None:
    machine = front()
    machine.step(Delivered("trunk", StepCall(key(1, 1), 1, Blob("w", 4))), 1.0)
    machine.step(Delivered("trunk", StepCall(key(1, 2), 1, Blob("w", 4))), 1.0)
    assert forwarded(machine) == [], "the forward of the first attempt"
    assert kinds(forwarded(machine, 1, 2)) == ["Send"]
    assert machine.step(Delivered("trunk", StepCall(key(1, 1), 1, Blob("w", 4))), 1.0) == [], "an old message"


def test_between_two_syncs_a_front_steps_by_itself_and_goes_on_at_once() -> None:
    machine = front(sync_every=2)
    machine.step(Delivered("trunk", StepCall(key(1, 1), 1, Blob("w", 4))), 1.0)
    forwarded(machine)
    commands = machine.step(Delivered("trunk", CutGradient(key(1, 1), 0, Blob("~c", 4), next_step=2)), 2.0)
    assert [kind for kind in kinds(commands) if kind != "Cancel"] == ["front_step", "front_forward"]
    assert (
        machine.step(OpCompleted(("step", *key(1, 1), 0), {"local": Handle("local"), "opt": Handle("opt")}), 2.0) == []
    )
    forwarded(machine, 2)
    machine.step(Delivered("trunk", CutGradient(key(2, 1), 0, Blob("~c", 4), next_step=0)), 2.0)
    (send,) = machine.step(OpCompleted(("step", *key(2, 1), 0), {"local": Handle("local"), "opt": Handle("opt")}), 2.0)
    assert send == Send("trunk", FrontUpdate(key(2, 1), 0, Handle("local"), 20), once=True)


def test_a_continue_message_that_overtakes_its_step_call_is_remembered() -> None:
    machine = front(backward="frozen_front")
    assert machine.step(Delivered("trunk", ContinueSteps(key(2, 1), 3)), 1.0) != [Send]
    commands = machine.step(Delivered("trunk", StepCall(key(1, 1), 2, Blob("w", 4))), 1.0)
    commands += forwarded(machine, 2)
    assert [command.numbers["step"] for command in commands if isinstance(command, RunOp)] == [2, 3]


def test_in_a_u_shaped_split_the_front_computes_the_loss() -> None:
    machine = front(u_shaped=True)
    machine.step(Delivered("trunk", StepCall(key(1, 1), 1, Blob("w", 4))), 1.0)
    forwarded(machine)
    (run,) = machine.step(Delivered("trunk", TrunkOutputs(key(1, 1), 0, Blob("~f", 4), 25)), 2.0)
    assert isinstance(run, RunOp)
    assert (run.op, run.numbers["total"]) == ("front_head", 25)
    (send,) = machine.step(OpCompleted(("head", *key(1, 1), 0), {"heads": Handle("h")}, {"loss": 0.25}), 3.0)
    assert send == Send("trunk", TailGradient(key(), 0, 0, Handle("h"), 0.25), once=True)
    (run,) = machine.step(Delivered("trunk", CutGradient(key(1, 1), 0, Blob("~c", 4))), 4.0)
    assert isinstance(run, RunOp)
    assert sorted(run.refs) == ["cut", "work"]


def test_a_front_reports_a_failed_op_to_the_trunk() -> None:
    machine = front()
    machine.step(Delivered("trunk", StepCall(key(1, 1), 1, Blob("w", 4))), 1.0)
    assert machine.step(OpFailed(("forward", *key(1, 1), 0), "no data"), 2.0)[-1:] == [
        Send("trunk", FrontStepFailed(key(1, 1), 0, "forward failed: no data"))
    ]


def test_a_frozen_front_gives_up_the_steps_that_closed_without_it() -> None:
    machine = front(backward="frozen_front")
    machine.step(Delivered("trunk", StepCall(key(1, 1), 2, Blob("w", 4))), 1.0)
    waiting = {1}
    for number in range(2, 50):
        for command in machine.step(Delivered("trunk", ContinueSteps(key(number, 1), number + 1)), float(number)):
            if isinstance(command, RunOp):
                waiting.add(int(command.numbers["step"]))
            elif isinstance(command, Cancel):
                waiting.discard(int(command.tag[2]))
        assert waiting == {number}


# -- the plan ----------------------------------------------------------------------------------

CNN = ("c1", "c2", "f1", "head")


@pytest.mark.parametrize(
    ("section", "text"),
    [
        ({"cut": 0}, "method.cut: 0 puts every block on the trunk"),
        ({"cut": 4}, "method.cut: 4 puts every block on the nodes"),
        ({"cut": -1}, "method.cut"),
        ({"cut": "head"}, "method.cut: 'head' puts every block on the nodes"),
        ({"cut": "conv9"}, "no block 'conv9'; it has c1, c2, f1, head"),
        ({"cut": 3, "u_shaped": True}, "method.tail: 1 blocks after the cut at 3 leave the trunk none"),
        ({"cut": [2, 2]}, "method.cut: 2 leaves a stage without blocks; list the cuts in the model's order"),
        ({"cut": []}, "method.cut"),
        ({"micro_batches": 0}, "method.micro_batches"),
        ({"straggler_rate": 1.0}, "method.straggler_rate"),
        ({"sync_every": 3}, "method.sync_every must divide method.round_steps"),
        ({"sync_every": 2, "backward": "frozen_front"}, "method.sync_every"),
        ({"u_shaped": True, "backward": "frozen_front"}, "method.u_shaped"),
        ({"wire": "int4"}, "method.wire"),
    ],
)
def test_bad_settings_are_refused_with_their_key(section: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        resolve_method(job(**section))


def test_fcddt_refuses_the_stragglers_section() -> None:
    with pytest.raises(ConfigError, match="stragglers: method fcddt does not read this section"):
        resolve_method(JobFile("x", {"name": "fcddt"}, {"name": "cnn"}, stragglers=Stragglers(quorum=0.5)))


def test_a_cut_is_a_number_of_blocks_or_the_last_block_on_the_nodes() -> None:
    assert cut_points(Plan(cut=2), CNN) == cut_points(Plan(cut="c2"), CNN) == (2, 4)
    assert cut_points(Plan(cut="c1", u_shaped=True, tail=2), CNN) == (1, 2)
    assert cut_points(Plan(cut=("c1", 3)), CNN) == (1, 3, 4)
