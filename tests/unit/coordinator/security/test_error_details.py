"""The full text of an error on its way from a worker of a sealed job to an operator."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.error_filter import ErrorFilter
from fog_common.bus.base import BrokerConfig
from fog_common.disclosure import Problem
from fog_common.identity.authority import CertificateAuthority
from fog_common.sealing.error_details import seal_error_details
from fog_common.wire.control.messages import DesiredJob, Placement, Reply, WorkerState
from fog_common.wire.security.job_key import KeyGrant
from fog_coordinator.security.signed_requests import ErrorDetailsTable, RequestAuthenticator
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.wall_clock import WallClock
from support.identities import keyring

CA = CertificateAuthority.new("main")
COORDINATOR, PI = keyring(CA, "coordinator", "coordinator"), keyring(CA, "pi")
JOB = DesiredJob(
    "ward", {}, Placement("ward", 1, "", ()), submitted_at=5.0, grant=KeyGrant("aes-gcm", b"", COORDINATOR.certificate)
)


def report(*cells: str) -> WorkerState:
    error_filter = ErrorFilter(WorkerSetup("pi", "home", "edge", "main", BrokerConfig(), "", "ward", 1))
    problems = tuple(
        error_filter.redact(Problem(f"{cell} is no number", "a value is no number"), JOB, PI) for cell in cells
    )
    return WorkerState(
        "ward", 1, "refused", problems=problems, submitted_at=5.0, error_details=error_filter.sealed_envelope
    )


def test_redacted_errors_are_replaced_by_their_full_texts_throughout_a_reply() -> None:
    state, table = report("kestrel", "finch", "kestrel"), ErrorDetailsTable()
    table.receive(COORDINATOR, "pi", None, state)
    reply = table.with_full_texts(Reply("1", {"jobs": [state]}, error=f"pi: {state.problems[1]}; and more"))
    assert b"kestrel" not in msgspec.msgpack.encode(state)
    assert state.problems[0] == state.problems[2]
    assert reply.body["jobs"][0]["problems"] == ["kestrel is no number", "finch is no number", "kestrel is no number"]
    assert reply.error == "pi: finch is no number; and more"


def test_the_first_notes_of_a_sealed_job_arrive_whole_and_the_others_keep_their_remedy() -> None:
    notes = [f"column c{number} has the code -9999, {'which is odd, ' * 30}so ignore it" for number in range(7)]
    error_filter = ErrorFilter(WorkerSetup("pi", "home", "edge", "main", BrokerConfig(), "", "ward", 1))
    sent = error_filter.redact_notes(notes, JOB, PI)
    assert all("-9999" not in text and "so ignore it; run `fog-agent check`" in text for text in sent)
    table = ErrorDetailsTable()
    state = WorkerState("ward", 1, "ready", submitted_at=5.0, error_details=error_filter.sealed_envelope)
    table.receive(COORDINATOR, "pi", None, state)
    assert table.with_full_texts(Reply("1", {"notes": sent})).body["notes"] == [*notes[:5], *sent[5:]]


def test_the_reply_to_an_unsigned_request_keeps_the_short_text() -> None:
    state, callers = report("kestrel"), RequestAuthenticator("n", Credentials(COORDINATOR), WallClock())
    callers.error_details.receive(COORDINATOR, "pi", None, state)
    reply = Reply("1", error=state.problems[0])
    assert callers.seal_reply("ada", "session", reply) == reply


STATE = report("kestrel")


@pytest.mark.parametrize(
    ("node", "state"),
    [
        ("other", STATE),
        ("pi", replace(STATE, submitted_at=6.0)),
        (
            "pi",
            replace(
                STATE, error_details=seal_error_details(PI, COORDINATOR.local_holder, ("ward", 5.0), {"number": "lie"})
            ),
        ),
    ],
    ids=["another node", "another job", "no reference"],
)
def test_details_that_fail_their_check_change_nothing(node: str, state: WorkerState) -> None:
    table, reply = ErrorDetailsTable(), Reply("1", error=STATE.problems[0])
    table.receive(COORDINATOR, node, None, state)
    assert table.with_full_texts(reply) == reply
