"""Everything between the bus and the core: what arrives is checked and handed to the core, what the core says becomes frames. Pure.

The live service and the simulator drive it the same way: call a handler, then perform what `take()` returns, in order, until it returns
nothing; call `on_timer(now)` when `next_timer()` is reached. A result is told to the core after it is stored, and accepted after the
core's record of it is durable: a crash between the steps loses nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.bus.base import BusEvent, Connected, Denied, Disconnected, Received
from fog_common.errors import TooLarge, WireError
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.sealing.sealer import Sealer
from fog_common.transfer.blobs import Space
from fog_common.wire import topics
from fog_common.wire.control import heartbeat_delta
from fog_common.wire.control.fragments import MAX_MESSAGE_BYTES, ControlCodec, smallest
from fog_common.wire.control.logs import LogPiece
from fog_common.wire.control.messages import Announce, Control, Desired, Goodbye, Heartbeat, HeartbeatDelta, Presence, Reply, Request
from fog_common.wire.data.data_stats import StatsAnswer
from fog_common.wire.security.enrolment import EnrolRequest
from fog_coordinator.core import Core
from fog_coordinator.files.stored_files import NOT_NAMED
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.jobs.node_revocation import LAST_WORD
from fog_coordinator.jobs.personalised_results import believed_models
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.messaging.result_intake import Came, ResultIntake
from fog_coordinator.registry.result_files import ResultFiles, result_files
from fog_coordinator.retraining.controller import step_loops
from fog_coordinator.security import user_directories
from fog_coordinator.security.job_keys import key_holder
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import Answer, Erase, Tell
from fog_coordinator.state.effects import Effect as CoreEffect
from fog_coordinator.state.nodes.unknown_nodes import Strangers

BYTES_AT_ONCE: Final = 2 * MAX_MESSAGE_BYTES
"""Control messages that a user may send at once. To read 15 MB of them takes the coordinator about a second."""
BYTES_PER_S: Final = 1_000_000
"""And later."""


class Store(Struct, frozen=True):
    """Make the result durable, then call on_stored; performed at once, not behind records that wait for the journal."""

    came: Came
    files: tuple[memoryview, ...] = ()
    """Those of its blobs that belong into the store of files."""


class Accept(Struct, frozen=True):
    """Call on_accepted, after the records before this effect are durable."""

    came: Came
    refusal: str | None = None
    """If set, the answer is a refusal for this reason. It waits too, because the state that it follows from is lost if a write fails."""


class Turned(Struct, frozen=True):
    """A result was refused; the node keeps it no longer."""

    job: str
    node: str
    reason: str


class Unsent(Struct, frozen=True):
    """The Desired of a node is too large to send; emitted once per content."""

    node: str
    why: str


Effect = CoreEffect | Store | Accept | Turned | Unsent


def filters(fleet: str) -> tuple[str, ...]:
    """Topic filters of the coordinator's inbox."""
    return topics.TO.filter(fleet=fleet, site=CLOUD_SITE, node=COORDINATOR), topics.PRESENCE.filter(fleet=fleet), topics.REQUEST.filter(fleet=fleet)


class Exchange:
    """Owns the letters; the core belongs to the shell."""

    def __init__(self, fleet: str, core: Core, boots: int, publish: Callable[[str, bytes], None], space: Space | None = None) -> None:
        """boots: grows with every start of the coordinator. publish: takes every frame of letters, as (topic, payload), for QoS 0."""
        self._core = core
        self._fleet = fleet
        self._publish = publish
        self._codec = ControlCodec(f"coordinator-{boots}")
        self._ration = RateLimit(BYTES_AT_ONCE, BYTES_PER_S)
        self._max_payload = 0
        """Largest payload that the broker announces, in bytes; 0 = unknown."""
        self._file_limit = (0.0, 0)
        """(time until which it holds, `_longest` for frames of files)."""
        self._letters = ResultIntake(fleet, boots, publish, self._place_of, self._sealer_of, space)
        self._revoked = Strangers(core.rules.resend_s)
        """Revoked nodes that were told so lately."""
        self._out: list[Effect] = []
        self._asked: tuple[str, str, str] | None = None
        """(user, session, id) of the request that is being answered."""

    # -- out ---------------------------------------------------------------------------------

    def take(self) -> list[Effect]:
        """Effects to perform now, in order."""
        self._collect()
        effects, self._out = self._out, []
        return effects

    def drop(self, why: str) -> Answer | None:
        """Forget the effects of a handler that raised; returns the answer to the request that it had in hand, if it had one."""
        self._core.take()
        self._out = []
        asked, self._asked = self._asked, None
        return Answer(*asked[:2], Reply(asked[2], exit_code=1, error=why)) if asked is not None else None

    def frames(self, now: float, effect: Tell | Answer) -> list[tuple[str, bytes]]:
        """(topic, payload) pairs of a control message, for QoS 1, in this order. Of a message that is too large: the error instead of an
        answer; for a node nothing, and the core knows why."""
        if isinstance(effect, Answer):
            self._codec.connected(self._longest)
            topic = topics.TO.at(fleet=self._fleet, site=CLOUD_SITE, node=effect.user, sender=COORDINATOR, kind=f"reply~{effect.session}")
            try:
                payloads = self._codec.payloads(effect.reply)
            except TooLarge as error:
                text = f"the answer is {error.size_bytes} B, more than the {error.limit_bytes} B of a message: ask for less"
                payloads = self._codec.payloads(Reply(effect.reply.id, exit_code=1, error=text))
            return [(topic, payload) for payload in payloads]
        topic = topics.from_coordinator(self._fleet, effect.site, effect.node, effect.kind)
        node = self._core.registry.get(effect.node)
        self._codec.connected(smallest(self._max_payload, node.profile.payload_bytes if node is not None else 0))
        message = effect.message
        if isinstance(message, Desired) and not message.revoked:
            link = "metered" if node is not None and node.metered else "normal"
            message = replace(message, term=self._core.term.told(effect.node) or UNSET, link=link)
        try:
            return [(topic, payload) for payload in self._codec.payloads(message)]
        except TooLarge as error:
            if (why := self._core.on_unsent(now, effect.node, error.size_bytes, error.limit_bytes)) is not None:
                self._out.append(Unsent(effect.node, why))
            return []

    @property
    def _longest(self) -> int:
        """Longest message that passes all brokers, in bytes; 0 = of any length, as far as is known."""
        return smallest(self._max_payload, *(node.profile.payload_bytes for node in self._core.registry))

    def next_timer(self) -> float | None:
        """None: only another event can change anything."""
        times = (self._core.next_timer(), self._letters.next_timer(), self._core.broker_users.next_timer())
        return min((time for time in times if time is not None), default=None)

    # -- in ----------------------------------------------------------------------------------

    def on_bus(self, now: float, event: BusEvent) -> None:
        """WireError for a message that is dropped; its `reason` says why."""
        match event:
            case Connected(max_payload, refused):
                self._max_payload = max_payload
                self._core.denied = refused
                self._core.on_connected(now)
                self._core.broker_users.on_connected()
                self._letters.connected(now)
            case Denied(refused):
                self._core.denied = (*self._core.denied, *refused)
            case Disconnected():
                self._core.on_disconnected(now)
                self._core.broker_users.on_disconnected()
                self._letters.disconnected(now)
            case Received(user_directories.RESPONSES, payload):
                self._core.on_broker_users(now, payload)
            case Received(topic, payload):
                route = topics.parse(topic)
                if route.sender in self._core.revocations:
                    for site in self._revoked.ask(now, route.sender, self._core.registry):
                        self._out.append(Tell(route.sender, site, LAST_WORD))
                    raise WireError(f"{route.sender!r} is revoked", "revoked")
                try:
                    self._receive(now, route, payload)
                except WireError as error:
                    if error.reason != NOT_NAMED:
                        self._core.senders.refuse(route.sender, error.reason)
                    raise

    def on_timer(self, now: float) -> None:
        self._core.broker_users.on_timer(now)
        at = self._core.next_timer()
        if at is not None and at <= now:
            if self._core.files.uploads.under_way():
                self._core.files.uploads.payload_bytes = self._longest
            step_loops(self._core, now)
            self._core.on_timer(now)
            self._send_files(self._core.files.uploads.take())
        at = self._letters.next_timer()
        if at is not None and at <= now:
            for came in self._letters.on_timer(now):
                self.on_result(now, came)

    def on_result(self, now: float, came: Came) -> None:
        """A result arrived; called again for one that the shell could not store."""
        result, node = came.result, came.letter.node
        why = "revoked" if node in self._core.revocations else self._core.expects(result.job, result.task, node)
        if why is None and (misfit := self._misfit(now, came)):
            self._out.append(Turned(result.job, node, misfit))
            self._answer(came, "unfit")
        elif why is None:
            contents = came.contents
            self._out.append(Store(came, tuple(contents[digest] for digest in self._files_of(came).digests)))
        elif why:
            self._out.append(Turned(result.job, node, why))
            self._answer(came, why)
        else:
            self._answer(came)  # stored already: the acknowledgement was lost

    def on_stored(self, now: float, came: Came) -> None:
        """The result is durable."""
        result = came.result
        kept = {number: blob.digest for number, blob in came.kept.items()}
        self._core.on_result(now, result.job, result.numbers, came.digest, result.why, result.history, kept, self._files_of(came))
        self._answer(came)

    def on_accepted(self, effect: Accept) -> None:
        """The core's records are durable: the node may forget the result."""
        if effect.refusal:
            effect.came.refuse(effect.refusal)
        else:
            effect.came.accept()
        self._letters.pump()

    # -- inside ------------------------------------------------------------------------------

    def _answer(self, came: Came, refusal: str | None = None) -> None:
        self._collect()
        self._out.append(Accept(came, refusal))

    def _collect(self) -> None:
        for effect in self._core.take():
            if isinstance(effect, Erase):
                self._letters.forget(effect.job)
            if isinstance(effect, Answer):
                self._out.append(replace(effect, reply=self._core.callers.sealed(effect.user, effect.session, effect.reply)))
            else:
                self._out.append(effect)

    def _files_of(self, came: Came) -> ResultFiles:
        entry, result, contents = self._core.book[came.result.job], came.result, came.contents
        own = {} if result.why else believed_models(entry, result.own or {}, came.weights, contents)
        return replace(result_files(entry.method, result, came.digest, contents), own=own)

    def _misfit(self, now: float, came: Came) -> str | None:
        try:
            self._files_of(came)
        except WireError as error:
            return self._core.misfit(now, came.result, {}, str(error))
        return self._core.misfit(now, came.result, {0: came.weights, **{number: came.content(blob) for number, blob in came.kept.items()}})

    def _place_of(self, job: str, node: str) -> tuple[str, str] | None:
        """(site, tier) of the node that has the job's root, which alone may hand in a result; None for any other."""
        entry, known = self._core.book.get(job), self._core.registry.get(node)
        root = entry.job.seat(entry.job.root) if entry is not None else None
        if known is None or root is None or root.node != node or (entry is not None and entry.job.sealed and key_holder(known) is None):
            return None
        return known.profile.site, known.profile.tier

    def _sealer_of(self, name: str) -> Sealer | None:
        job = self._core.book[name].job
        return self._core.job_keys.sealer(job) if job.sealed else None

    def _receive(self, now: float, route: topics.Route, payload: bytes) -> None:
        core = self._core
        if core.senders.is_quarantined(now, route.sender):
            raise WireError(f"{route.sender!r} is in quarantine: its messages caused internal errors", "quarantined")
        if route.kind.startswith(f"{topics.BULK}~"):
            self._letter(now, route, payload)
            return
        kind, _, session = route.kind.partition("~")
        if kind == topics.FILES and core.files.uploads.on_frame(now, FilePeer(route.sender, session), payload):
            self._send_files(core.files.uploads.take())
            return
        if not self._ration.take(now, route.sender, amount=len(payload)):
            raise WireError(f"{route.sender!r} sends more than {BYTES_PER_S // 1_000_000} MB of control messages a second", "too_many_bytes")
        if kind == topics.FILES:
            self._serve_file(now, FilePeer(route.sender, session), payload)
        else:
            self._control(now, route, payload)

    def _letter(self, now: float, route: topics.Route, payload: bytes) -> None:
        for came in self._letters.on_frame(now, route, payload):
            self.on_result(now, came)

    def _serve_file(self, now: float, peer: FilePeer, payload: bytes) -> None:
        if now >= self._file_limit[0]:
            self._file_limit = (now + 1.0, self._longest)  # not for each frame: it looks at all nodes
        self._send_files([(peer, frame) for frame in self._core.files.on_frame(now, peer, payload, self._file_limit[1])])

    def _send_files(self, frames: list[tuple[FilePeer, bytes]]) -> None:
        for peer, payload in frames:
            node = self._core.registry.get(peer.user)
            site = node.profile.site if node is not None else CLOUD_SITE
            self._publish(topics.from_coordinator(self._fleet, site, peer.user, topics.files_kind(peer.session)), payload)

    def _control(self, now: float, route: topics.Route, payload: bytes) -> None:
        core = self._core
        message = self._codec.message(route.sender, f"{route.plane} {route.kind}", payload)
        if message is None:
            return
        if isinstance(message, Request):
            if route.plane != "ctl" or not route.kind.startswith("request~"):
                raise WireError("a request outside the operators' topic", "not_allowed")
            user, session = route.sender, route.kind.removeprefix("request~")
            if (reply := core.callers.screen(now, user, session, message)) is not None:
                core.answer(now, user, session, reply)
                return
            self._asked = (user, session, message.id)
            request_dispatch.answer(core, now, user, session, message)
            self._asked = None
            return
        if (node := core.registry.get(route.sender)) is not None:
            if isinstance(message, HeartbeatDelta) and message.data:
                message = heartbeat_delta.expanded(message, node.keyframe) or message
            elif isinstance(message, Heartbeat) and len(payload) <= heartbeat_delta.MAX_KEYFRAME_BYTES:
                node.keyframe = bytes(payload)
        if isinstance(message, Presence | Announce | Heartbeat | Goodbye | LogPiece | StatsAnswer) and (
            message.node != route.sender or message.node == COORDINATOR
        ):
            raise WireError(f"{type(message).__name__} of {message.node!r} came from {route.sender!r}", "wrong_sender")
        if isinstance(message, Heartbeat) and message.term and not core.registry.records.lack(message.node):
            core.term.heard(now, message.node, message.term)
            if message.term < core.term.told(message.node):  # the number that it confirms is one of an earlier term
                message = replace(message, desired=0)
        self._hear(now, route, message)

    def _hear(self, now: float, route: topics.Route, message: Control) -> None:
        core = self._core
        match message:
            case Presence() if route.plane == "node":
                core.on_presence(now, message)
            case Announce() if route.kind == topics.CONTROL:
                core.on_announce(now, message)
            case Heartbeat() if route.kind == topics.CONTROL:
                core.on_heartbeat(now, message)
            case HeartbeatDelta() if route.kind == topics.CONTROL and route.sender != COORDINATOR:
                core.on_delta(now, route.sender, message)
            case Goodbye() if route.kind == topics.CONTROL:
                core.on_goodbye(now, message)
            case LogPiece() if route.kind == topics.CONTROL:
                core.log_relay.on_piece(message)
            case StatsAnswer() if route.kind == topics.CONTROL:
                core.stats_relay.on_answer(now, message)
            case EnrolRequest() if route.kind == topics.ENROL:
                core.enrolments.on_request(now, route.sender, message)
            case _:
                raise WireError(f"the coordinator takes no {type(message).__name__} on this topic", "not_for_coordinator")
