"""The tags of messages on the wire: they outlive the names of classes, so that nodes of two versions understand each
other.
"""

from __future__ import annotations

import pytest

from fog_common.runtime import machine
from fog_common.wire.control import messages
from fog_learning.core.registry import METHODS, method_of
from fog_learning.validation.job_reader import job_from

TAGS = {
    "fedavg": "Round Update Trouble RateModel ModelRated C U Behind CatchUp Given Shared AskFirstWeights FirstWeights",
    "fog": (
        "Call Lacking Pass Passed Unserved Ready Update Trouble Links Settled More Pull Stuck Share LeanCall Lagging "
        "ModelWay Parcel Used Report Flows Given Shared RateModel ModelRated AskFirstWeights FirstWeights"
    ),
    **dict.fromkeys(("per_fedavg", "ditto", "fedper"), "Round Update Trouble RateModel ModelRated C U Behind CatchUp"),
    "distill": "Round Update Trouble",
    "network_aware": "Round Update Trouble RateModel ModelRated Parcel Used Report Flows C U Behind CatchUp",
    "gossip": "Here SyncResult InRange Silent Model Share Report Trouble Ask Told RateModel ModelRated",
    "fcddt": (
        "Step Go Rows Features Heads Cut Local Trouble Forward Backward Loan Commit RollCall Here StageFailed HeldBatch "
        "Evaluate HeldRows HeldOutputs Evaluated"
    ),
    "centralized": "Ask Samples Trouble RateModel ModelRated",
    "fpl": "Return Here Begin Forward Backward Parameters MeanBranch Trouble",
    "split": "Return Here Begin Forward Backward Parameters MeanBranch Trouble",
    "marl": (
        "Muster Mustered Uncalled Draw QValues QSlopes Practised SharedNetwork Play Sight Moves EpisodesOver "
        "RoundKept CannotGoOn"
    ),
}


@pytest.mark.parametrize("name", sorted(TAGS))
def test_the_messages_of_a_method_keep_their_tags(name: str) -> None:
    assert [kind.__struct_config__.tag for kind in METHODS[name].messages] == TAGS[name].split()


def test_the_messages_of_asynchronous_rounds_keep_their_tags() -> None:
    job = job_from(
        {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "rounds": {"mode": "async", "buffer": 2}}
    )
    assert [kind.__struct_config__.tag for kind in method_of(job).messages][:5] == [
        "TurnCall",
        "TurnUpdate",
        "TurnTrouble",
        "CodedTurnCall",
        "TurnBehind",
    ]


def test_control_messages_and_commands_keep_their_tags() -> None:
    control = "Presence Announce Heartbeat Goodbye Desired Identify Probe Request Reply"
    assert {kind.__struct_config__.tag for kind in messages.ControlMessage.__args__} >= set(control.split())
    commands = "Send Cast Run Cancel WakeAt Save Rewind Close Measure Finish Respond Offering"
    assert [kind.__struct_config__.tag for kind in machine.Command.__args__] == commands.split()
