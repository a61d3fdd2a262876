"""Defines every MQTT topic that foglearn uses.

A topic has at most 7 slashes, and ids never contain '+', '#', '/' or dots. `{sender}` is the user of the connection
that publishes, which the broker's ACL enforces.

A node's inbox is the set of topics addressed to it. The last level, the *kind*, says what a topic carries:

- `ctl`: control messages between an agent and the coordinator.
- `bulk~{job}`: messages and tensors, cut into frames, for the job's worker on that node. The coordinator receives those
  of any job.
- `reply~{session}` and `bulk~{session}`: replies and frames for one session of fogctl, the command-line client.
- `files` and `files~{session}`: files that the coordinator stores, such as models (see `fog_common.files`).
- `infer~{model}` and `answer~{model}`: inference requests of devices, and the replies.
- `feedback~{model}`: the true labels that devices send for earlier requests.
- `enrol`: the messages of a node that joins (see `fog_common.wire.security.enrolment`).
- `probe`: an empty message from the coordinator to itself, which tests its link.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Final, NamedTuple

from fog_common.errors import WireError
from fog_common.ids import CLOUD_SITE, COORDINATOR

PREFIX: Final = "fog/v1"


@dataclass(frozen=True, slots=True)
class Topic:
    """The template of a topic. QoS and the retain flag are chosen per message, in `Bus.publish`."""

    template: str

    def format(self, **parts: str) -> str:
        """Return the topic with its levels filled in. Raise ValueError if a part is not a valid topic level."""
        invalid_parts = [part for part in parts.values() if not part or "+" in part or "#" in part or "/" in part]
        if invalid_parts:
            raise ValueError(f"not a topic level: {invalid_parts[0]!r}")
        return self.template.format(**parts)

    def filter(self, **parts: str) -> str:
        """Return a subscription filter with the given levels fixed, and '+' for the others."""
        return self.template.format_map(defaultdict(lambda: "+", parts))


D2D = Topic(PREFIX + "/{fleet}/d2d/{site}/{node}/{sender}/{kind}")
"""Device to device: a message to a node at the sender's own site. It is never bridged to another broker."""
CROSS_SITE = Topic(PREFIX + "/{fleet}/to/{site}/{node}/{sender}/{kind}")
"""A message to a node at another site, or to or from the coordinator. It is bridged between brokers."""
BROADCAST = Topic(PREFIX + "/{fleet}/cast/{scope}/{group}/{sender}/{kind}")
"""A message that is published once for a group, `{job}~{role}`: all participants of a job with one role, such as its
trainers. The scope is a site, or `all`, which is bridged.
"""
PRESENCE = Topic(PREFIX + "/{fleet}/node/{node}/presence")
"""Says whether a node is online."""
REQUEST = Topic(PREFIX + "/{fleet}/ctl/{sender}/{kind}")
"""A request from fogctl to the coordinator. The kind is `request~{session}`."""

BULK: Final = "bulk"
FILES: Final = "files"
CONTROL: Final = "ctl"
ENROL: Final = "enrol"
PROBE: Final = "probe"
ALL_SITES: Final = "all"
SESSION_SEPARATOR: Final = "~"
"""Separates user and session in the name of a client, as in `alice~s1`. A topic's `{sender}` is only the user."""


class Route(NamedTuple):
    """The levels of a received topic."""

    plane: str  # the family of the topic: d2d, to, cast (broadcast), node (presence) or ctl (request)
    scope: str  # the receiver's site or the broadcast's scope; empty for node and ctl
    target: str  # the receiving node, or {job}~{role} of a broadcast
    sender: str  # node (user) that published it
    kind: str


def parse(topic: str) -> Route:
    """Split a topic into its levels. Raise WireError if it is not one of foglearn's topics."""
    parts = topic.split("/")
    match parts:
        case ["fog", "v1", _, ("d2d" | "to" | "cast") as plane, scope, target, sender, kind]:
            return Route(plane, scope, target, sender, kind)
        case ["fog", "v1", _, "node", node, kind]:
            return Route("node", "", node, node, kind)
        case ["fog", "v1", _, "ctl", sender, kind]:
            return Route("ctl", "", COORDINATOR, sender, kind)
        case _:
            raise WireError(f"not one of our topics: {topic[:120]!r}", "unknown_topic")


def inbox(fleet: str, site: str, node: str, sender: str, sender_site: str, kind: str) -> str:
    """Return the topic on which `sender` reaches `node`.

    It is `D2D` within a site, and the cloud counts as a site. Between sites, and to or from the coordinator, it is
    `CROSS_SITE`.
    """
    topic = D2D if site == sender_site and COORDINATOR not in (node, sender) else CROSS_SITE
    return topic.format(fleet=fleet, site=site, node=node, sender=sender, kind=kind)


def to_coordinator(fleet: str, sender: str, kind: str = CONTROL) -> str:
    return CROSS_SITE.format(fleet=fleet, site=CLOUD_SITE, node=COORDINATOR, sender=sender, kind=kind)


def from_coordinator(fleet: str, site: str, node: str, kind: str = CONTROL) -> str:
    return CROSS_SITE.format(fleet=fleet, site=site, node=node, sender=COORDINATOR, kind=kind)


def files_kind(session: str = "") -> str:
    """Return the kind on which stored files travel between the coordinator and a fogctl session or, by default, an
    agent.
    """
    return f"{FILES}~{session}" if session else FILES


def infer_kind(model: str) -> str:
    return f"infer~{model}"


def flat_infer_kind(model: str) -> str:
    """Return the kind of a request that asks for its answer in the flat form of events."""
    return f"{infer_kind(model)}~flat"


def feedback_kind(model: str) -> str:
    return f"feedback~{model}"


def answer_kind(model: str) -> str:
    return f"answer~{model}"


def answer_filter(fleet: str, site: str, user: str, model: str) -> str:
    """Return the only subscription that a device needs. It covers answers from its own site and from others."""
    return f"{PREFIX}/{fleet}/+/{site}/{user}/+/{answer_kind(model)}"


def connection_claim(fleet: str, user: str) -> str:
    """Return the topic on which a process claims to be the only one connected as `user`.

    Its kind, `seat`, is a fixed label that is used for nothing else. See `fog_common.bus.shared_state`.
    """
    return D2D.format(fleet=fleet, site=ALL_SITES, node=user, sender=user, kind="seat")


def message_cost_probe(fleet: str, site: str, node: str, job: str) -> str:
    """Return the topic on which a worker sends messages to itself to measure their cost.

    The caller appends `ping` or `pong`. The kind begins with `rally`, as in table tennis, which is used for nothing
    else. See `fog_agent.worker.message_cost`.
    """
    return D2D.format(fleet=fleet, site=site, node=node, sender=node, kind=f"rally~{job}~")


def broadcast_group(job: str, role: str) -> str:
    return f"{job}~{role}"


def inbox_filters(fleet: str, site: str, node: str, kind: str) -> list[str]:
    """Return the subscription filters for all messages of one kind to a node."""
    return [topic.filter(fleet=fleet, site=site, node=node, kind=kind) for topic in (D2D, CROSS_SITE)]


def broadcast_filters(fleet: str, site: str, job: str, role: str, kind: str, sender: str = "") -> list[str]:
    """Return the subscription filters for broadcasts to a role, from the node `sender` or, by default, from any."""
    return [
        BROADCAST.filter(fleet=fleet, scope=scope, group=broadcast_group(job, role), sender=sender or "+", kind=kind)
        for scope in (site, ALL_SITES)
    ]
