"""The table of who may send each wire message to whom, and what the message can cause.

docs/design/security.md refers to this command, which prints the table:

    python -m fog_common.runtime.message_permissions

The sender of a message is the user that the broker authenticated. What a message claims about its origin counts only if
it agrees with that. Tests check the rows against the unions of message types, and against what the coordinator and the
agent do with a message from each kind of sender.

In the rows, "node" is a node's agent, "operator" is a user who manages nodes and jobs, and "host" is the worker process
of one job on a node. The words after a sender restrict it, and the effect is everything that the message can do. A
job's "table" is its placement table. A checkpoint of the root is "safe" once its replica holder has a copy, and the
"nodes above" are those of the root and of the parents of the receiver's tasks. To "seal" means to protect
cryptographically, and to "mark" means to authenticate with a MAC.
"""

import sys
from typing import Final

TABLE: Final = """\
| message | who may send it | to | effect |
|---|---|---|---|
| `Presence` | node about itself | coordinator | the node counts as online or gone |
| `Announce` | node about itself | coordinator | the node's hardware and links, for placement; jobs that a lost coordinator takes over, if their seal is right |
| `Heartbeat` | node about itself | coordinator | state of its own tasks; of the job's history only if it runs the root |
| `HeartbeatDelta` | node about itself | coordinator | as the `Heartbeat` that it holds; without one, the node stays online |
| `Goodbye` | node about itself | coordinator | its tasks move away |
| `Desired` | coordinator | node | jobs that run on the node; all others stop; the files of removed jobs are deleted; which devices may ask; the key of a sealed job, in a table that the coordinator has signed |
| `Identify` | coordinator | node | the node announces itself again |
| `Probe` | node to itself | node | its link is measured |
| `LogQuery` | coordinator | node | the node sends a part of its own or a worker's log, if its policy allows |
| `LogChunk` | node that was asked | coordinator | printable lines for the operator who asked |
| `StatsQuery` | coordinator | node | the node measures a data set and seals the statistics for the operator, if its policy allows |
| `StatsAnswer` | node that was asked | coordinator | its own statistics go to the operator who asked |
| `RecordingQuery` | coordinator | node | the node records a source that its policy names, or stops, deletes or lists its recordings |
| `RecordingAnswer` | node that was asked | coordinator | the names and counts go to the operator who asked |
| `ExampleQuery` | coordinator | node | the node encrypts examples or events for an operator whom its policy names, or stores that operator's labels |
| `ExampleAnswer` | node that was asked | coordinator | the encrypted answer goes to the operator who asked |
| `AlarmReport` | node that has announced its consent | coordinator | the alarms and states of its own sources are stored |
| `AlarmReceipt` | coordinator | node | the node stops repeating a report, and takes the time and the signed settings |
| `EnrolRequest` | node with a one-time key, or that key's user | coordinator | the first public key gets the node's certificate |
| `EnrolAnswer` | coordinator | node | `fog-agent join` stores the certificate, if the one-time key has marked the answer |
| `Renewal` | coordinator | node | the node uses the certificate, if it has the same name and key, and ends later or is of its newer CA |
| `TrustUpdate` | coordinator | node | the node trusts the listed CAs, if the newest CA that it trusts has signed the list |
| `Request` | operator with the right to that command; in a sealed fleet, with its signature for changes and files | coordinator | what the command does |
| `Reply` | coordinator | operator | the answer to a request of that session |
| `MessagePart` | all as for the whole message | all | none before the last part |
| `ChunkQuery` | node whose last `Desired` names the file; an operator after `file.open` | coordinator | a chunk of that file is sent; in an upload the coordinator asks the operator |
| `ChunkRefusal` | all who was asked for a chunk | all | this try to fetch the file fails |
| `Offer` | host of a node that the job's table names | host | a message; its blobs are taken in, within the node's budget |
| `Chunk` | host that offered the blob | host | a chunk of that blob |
| `StateProbe` | host of a node that the job's table names | host | an acknowledgement of a bounded length |
| `Ack` | host to which something was sent | host | messages to that node count as delivered, or are sent again |
| `Replica` | host that runs the task | host | a replica of the task's checkpoint is kept, if the table makes the receiver its replica holder |
| `Fetch` | host to which the table gives the task | host | the task's latest checkpoint is sent there |
| `Missing` | host that was asked | host | the next replica holder is asked |
| `SafeLabelNotice` | host of a node that the job's table names | host | none; its envelope says which checkpoint of the root is safe, as every message does, and counts from the nodes above |
| `Result` | host that runs the job's root | coordinator | the job ends with this model, if it fits the job and its history |
"""

if __name__ == "__main__":
    sys.stdout.write(TABLE)
