"""The table of who may send each wire message to whom, and what the message can cause.

docs/design/security.md refers to this command, which prints the table:

    python -m fog_common.runtime.message_permissions

The sender of a message is the user that the broker authenticated. What a message claims about its origin counts only if
it agrees with that. Tests check the rows against the unions of message types, and against what the coordinator and the
agent do with a message from each kind of sender.

In the rows, a job's "table" is its placement table. A checkpoint of the root is "safe" once its replica holder has a
copy. To "seal" means to protect cryptographically, and to "mark" means to authenticate with a MAC.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from fog_common.runtime.effects import Fetch, Missing, Replica, Result, SafeLabelNotice
from fog_common.transfer.frames import Ack, Chunk, Offer, StateProbe
from fog_common.wire.control.logs import LogChunk, LogQuery
from fog_common.wire.control.messages import (
    Announce,
    Desired,
    Goodbye,
    Heartbeat,
    HeartbeatDelta,
    Identify,
    MessagePart,
    Presence,
    Probe,
    Reply,
    Request,
)
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery
from fog_common.wire.data.examples import ExampleAnswer, ExampleQuery
from fog_common.wire.data.recordings import RecordingAnswer, RecordingQuery
from fog_common.wire.files.chunks import ChunkQuery, ChunkRefusal
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRequest, Renewal, TrustUpdate
from fog_common.wire.serving.alarms import AlarmReceipt, AlarmReport

Party = Literal["node", "coordinator", "operator", "host"]
"""Who sends or receives. "node" is a node's agent, "operator" is a user who manages nodes and jobs, and "host" is the
worker process of one job on a node.
"""


class MessageRule(NamedTuple):
    """One row of the table. `condition` restricts the sender, and `effect` is everything that the message can do."""

    message: type[Any]
    sender: Party | Literal["all"]
    condition: str
    receiver: Party | Literal["all"]
    effect: str


RULES: Final = (
    MessageRule(Presence, "node", "about itself", "coordinator", "the node counts as online or gone"),
    MessageRule(
        Announce,
        "node",
        "about itself",
        "coordinator",
        "the node's hardware and links, for placement; jobs that a lost coordinator takes over, if their seal is right",
    ),
    MessageRule(
        Heartbeat,
        "node",
        "about itself",
        "coordinator",
        "state of its own tasks; of the job's history only if it runs the root",
    ),
    MessageRule(
        HeartbeatDelta,
        "node",
        "about itself",
        "coordinator",
        "as the `Heartbeat` that it holds; without one, the node stays online",
    ),
    MessageRule(Goodbye, "node", "about itself", "coordinator", "its tasks move away"),
    MessageRule(
        Desired,
        "coordinator",
        "",
        "node",
        # A device runs no agent, and only asks served models for predictions.
        "jobs that run on the node; all others stop; the files of removed jobs are deleted; which devices may ask; "
        "the key of a sealed job, in a table that the coordinator has signed",
    ),
    MessageRule(Identify, "coordinator", "", "node", "the node announces itself again"),
    MessageRule(Probe, "node", "to itself", "node", "its link is measured"),
    # A node's policy is the part of its configuration that limits what it does for others.
    MessageRule(
        LogQuery, "coordinator", "", "node", "the node sends a part of its own or a worker's log, if its policy allows"
    ),
    MessageRule(LogChunk, "node", "that was asked", "coordinator", "printable lines for the operator who asked"),
    MessageRule(
        StatsQuery,
        "coordinator",
        "",
        "node",
        "the node measures a data set and seals the statistics for the operator, if its policy allows",
    ),
    MessageRule(
        StatsAnswer, "node", "that was asked", "coordinator", "its own statistics go to the operator who asked"
    ),
    MessageRule(
        RecordingQuery,
        "coordinator",
        "",
        "node",
        "the node records a source that its policy names, or stops, deletes or lists its recordings",
    ),
    MessageRule(
        RecordingAnswer, "node", "that was asked", "coordinator", "the names and counts go to the operator who asked"
    ),
    MessageRule(
        ExampleQuery,
        "coordinator",
        "",
        "node",
        "the node encrypts examples or events for an operator whom its policy names, or stores that operator's labels",
    ),
    MessageRule(
        ExampleAnswer, "node", "that was asked", "coordinator", "the encrypted answer goes to the operator who asked"
    ),
    MessageRule(
        AlarmReport,
        "node",
        "that has announced its consent",
        "coordinator",
        "the alarms and states of its own sources are stored",
    ),
    MessageRule(
        AlarmReceipt,
        "coordinator",
        "",
        "node",
        "the node stops repeating a report, and takes the time and the signed settings",
    ),
    MessageRule(
        EnrolRequest,
        "node",
        "with a one-time key, or that key's user",
        "coordinator",
        "the first public key gets the node's certificate",
    ),
    MessageRule(
        EnrolAnswer,
        "coordinator",
        "",
        "node",
        "`fog-agent join` stores the certificate, if the one-time key has marked the answer",
    ),
    MessageRule(
        Renewal,
        "coordinator",
        "",
        "node",
        "the node uses the certificate, if it has the same name and key, and ends later or is of its newer CA",
    ),
    MessageRule(
        TrustUpdate,
        "coordinator",
        "",
        "node",
        "the node trusts the listed CAs, if the newest CA that it trusts has signed the list",
    ),
    MessageRule(
        Request,
        "operator",
        # In a sealed fleet, the coordinator and its nodes encrypt their messages end to end.
        "with the right to that command; in a sealed fleet, with its signature for changes and files",
        "coordinator",
        "what the command does",
    ),
    MessageRule(Reply, "coordinator", "", "operator", "the answer to a request of that session"),
    MessageRule(MessagePart, "all", "as for the whole message", "all", "none before the last part"),
    MessageRule(
        ChunkQuery,
        "node",
        "whose last `Desired` names the file; an operator after `file.open`",
        "coordinator",
        "a chunk of that file is sent; in an upload the coordinator asks the operator",
    ),
    MessageRule(ChunkRefusal, "all", "who was asked for a chunk", "all", "this try to fetch the file fails"),
    MessageRule(
        Offer,
        "host",
        "of a node that the job's table names",
        "host",
        "a message; its blobs are taken in, within the node's budget",
    ),
    MessageRule(Chunk, "host", "that offered the blob", "host", "a chunk of that blob"),
    MessageRule(
        StateProbe, "host", "of a node that the job's table names", "host", "an acknowledgement of a bounded length"
    ),
    MessageRule(
        Ack,
        "host",
        "to which something was sent",
        "host",
        "messages to that node count as delivered, or are sent again",
    ),
    MessageRule(
        Replica,
        "host",
        "that runs the task",
        "host",
        "a replica of the task's checkpoint is kept, if the table makes the receiver its replica holder",
    ),
    MessageRule(
        Fetch, "host", "to which the table gives the task", "host", "the task's latest checkpoint is sent there"
    ),
    MessageRule(Missing, "host", "that was asked", "host", "the next replica holder is asked"),
    MessageRule(
        SafeLabelNotice,
        "host",
        "of a node that the job's table names",
        "host",
        # The nodes above are those of the root and of the parents of the receiver's tasks. Only they are believed.
        "none; its envelope says which checkpoint of the root is safe, as every message does, "
        "and counts from the nodes above",
    ),
    MessageRule(
        Result,
        "host",
        "that runs the job's root",
        "coordinator",
        "the job ends with this model, if it fits the job and its history",
    ),
)


def markdown_lines() -> Iterator[str]:
    """Yield the lines of the table in Markdown."""
    yield "| message | who may send it | to | effect |"
    yield "|---|---|---|---|"
    for rule in RULES:
        sender = f"{rule.sender} {rule.condition}" if rule.condition else rule.sender
        yield f"| `{rule.message.__name__}` | {sender} | {rule.receiver} | {rule.effect} |"


if __name__ == "__main__":
    sys.stdout.write("\n".join(markdown_lines()) + "\n")
