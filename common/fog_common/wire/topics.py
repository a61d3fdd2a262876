"""Every topic, once. At most 7 slashes; ids never hold '+', '#', '/' or dots.

The last level of an inbox is its kind: `ctl` (control messages, daemon and coordinator), `bulk~{job}` (frames of
fog_common.transfer for the job's worker on that node; for the coordinator, of any job), `reply~{session}` and
`bulk~{session}` (fogctl), `files` and `files~{session}` (stored files, see fog_common.files), `infer~{model}` and
`answer~{model}` (plain requests of devices and their replies, see fog_agent.worker.devices), `enrol` (a node that joins, see fog_common.wire.security.enrolment).
{sender} is the connection's user: the broker's ACL enforces it.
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
    """The template of a topic; QoS and retain are the message's (`Bus.publish`)."""

    template: str

    def format(self, **parts: str) -> str:
        """The topic with its levels filled in. ValueError for a part that is not a topic level."""
        if invalid_parts := [part for part in parts.values() if not part or "+" in part or "#" in part or "/" in part]:
            raise ValueError(f"not a topic level: {invalid_parts[0]!r}")
        return self.template.format(**parts)

    def filter(self, **parts: str) -> str:
        """The subscription filter with the named levels fixed and '+' for the others."""
        return self.template.format_map(defaultdict(lambda: "+", parts))


D2D = Topic(PREFIX + "/{fleet}/d2d/{site}/{node}/{sender}/{kind}")
"""To a node of the sender's own site: never bridged."""
CROSS_SITE = Topic(PREFIX + "/{fleet}/to/{site}/{node}/{sender}/{kind}")
"""To a node of another site, or the coordinator: bridged."""
BROADCAST = Topic(PREFIX + "/{fleet}/cast/{scope}/{group}/{sender}/{kind}")
"""One to a group ({job}~{role}), published once. scope: a site (never bridged) or `all` (bridged)."""
PRESENCE = Topic(PREFIX + "/{fleet}/node/{node}/presence")
REQUEST = Topic(PREFIX + "/{fleet}/ctl/{sender}/{kind}")
"""fogctl to the coordinator; the kind is `request~{session}`."""

BULK: Final = "bulk"
FILES: Final = "files"
CONTROL: Final = "ctl"
ENROL: Final = "enrol"
ALL_SITES: Final = "all"
SESSION_SEPARATOR: Final = "~"
"""Between user and session in the name of a peer (fog_common.runtime.delivery.ingress_sessions); topics have the user alone."""


class Route(NamedTuple):
    """A received topic, taken apart."""

    plane: str  # d2d | to | cast | node | ctl
    scope: str  # site of the receiver, or scope of the cast; '' for node and ctl
    target: str  # node, or {job}~{role} of the cast
    sender: str  # node (user) that published it
    kind: str


def parse(topic: str) -> Route:
    """WireError for anything that is none of ours."""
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
    """The topic on which `sender` reaches `node`: d2d inside a site (the cloud is a site too), else, and for the coordinator, `to`."""
    topic = D2D if site == sender_site and COORDINATOR not in (node, sender) else CROSS_SITE
    return topic.format(fleet=fleet, site=site, node=node, sender=sender, kind=kind)


def to_coordinator(fleet: str, sender: str, kind: str = CONTROL) -> str:
    return CROSS_SITE.format(fleet=fleet, site=CLOUD_SITE, node=COORDINATOR, sender=sender, kind=kind)


def from_coordinator(fleet: str, site: str, node: str, kind: str = CONTROL) -> str:
    return CROSS_SITE.format(fleet=fleet, site=site, node=node, sender=COORDINATOR, kind=kind)


def files_kind(session: str = "") -> str:
    """The kind on which stored files travel between the coordinator and a session of fogctl, or an agent ('')."""
    return f"{FILES}~{session}" if session else FILES


def infer_kind(model: str) -> str:
    return f"infer~{model}"


def feedback_kind(model: str) -> str:
    return f"feedback~{model}"


def answer_kind(model: str) -> str:
    return f"answer~{model}"


def answer_filter(fleet: str, site: str, user: str, model: str) -> str:
    """The one subscription of a device: its inbox on both planes."""
    return f"{PREFIX}/{fleet}/+/{site}/{user}/+/{answer_kind(model)}"


def connection_claim(fleet: str, user: str) -> str:
    """Where the program of this user of which only one may be connected claims its place (fog_common.bus.shared_state)."""
    return D2D.format(fleet=fleet, site=ALL_SITES, node=user, sender=user, kind="seat")


def message_cost_probe(fleet: str, site: str, node: str, job: str) -> str:
    """Where a job's worker sends messages to itself to measure their cost (fog_agent.worker.message_cost)."""
    return D2D.format(fleet=fleet, site=site, node=node, sender=node, kind=f"rally~{job}~")


def broadcast_group(job: str, role: str) -> str:
    return f"{job}~{role}"


def inbox_filters(fleet: str, site: str, node: str, kind: str) -> list[str]:
    """Filters of a node's inbox of one kind."""
    return [topic.filter(fleet=fleet, site=site, node=node, kind=kind) for topic in (D2D, CROSS_SITE)]


def broadcast_filters(fleet: str, site: str, job: str, role: str, kind: str, sender: str = "") -> list[str]:
    """Filters of the casts to a role. sender: the node that publishes them; '' = any."""
    return [
        BROADCAST.filter(fleet=fleet, scope=scope, group=broadcast_group(job, role), sender=sender or "+", kind=kind)
        for scope in (site, ALL_SITES)
    ]
