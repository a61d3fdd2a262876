"""Receives the results that nodes send to the coordinator when their jobs end.

A result is a message with blobs, files such as the weights that are named by their digest. It arrives in many frames
(MQTT payloads), which each job's own transfer endpoint reassembles. A frame's route is its parsed topic, whose `kind`
ends in `~JOB`. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from fog_common.errors import WireError
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.runtime.effects import RESULT_ADDRESSEE, Result, decode_result
from fog_common.runtime.machine import Blob
from fog_common.sealing.sealer import Sealer
from fog_common.transfer.blobs import LargeBlobSpace, MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, MessageArrived, PublishFrame, ReceivedMessage, TransferLimits
from fog_common.wire import topics
from fog_common.wire.clocks import earliest


@dataclass(slots=True)
class JobInbox:
    """One job's transfer endpoint, with the blobs that it has received."""

    endpoint: Endpoint
    blobs: MemoryBlobs
    undecided: list[ReceivedMessage] = field(default_factory=list)
    """The results that have been neither accepted nor refused yet."""

    def mark_decided(self, message: ReceivedMessage) -> None:
        self.undecided = [other for other in self.undecided if other is not message]
        self.drop_unneeded_blobs()

    def drop_unneeded_blobs(self) -> None:
        """Free the blobs of messages that were accepted, refused, or abandoned in transit."""
        needed = self.endpoint.digests() | {meta.digest for message in self.undecided for meta in message.content.blobs}
        for digest in self.blobs.keys() - needed:
            del self.blobs[digest]


@dataclass(frozen=True, slots=True)
class ReceivedResult:
    """A result that has arrived with its blobs, and waits for `accept()` or `refuse()`."""

    inbox: JobInbox
    message: ReceivedMessage
    result: Result

    @property
    def weights(self) -> memoryview | None:
        return self.inbox.blobs.get(self.digest)

    @property
    def kept_models(self) -> dict[int, Blob]:
        """The models that the job keeps from earlier rounds, by round. The result names each by its round number."""
        return {int(name): ref for name, ref in self.result.refs.items() if name.isdecimal()}

    @property
    def contents(self) -> dict[str, memoryview]:
        """The bytes of the blobs that came with the result, by digest."""
        blobs = [
            *self.result.refs.values(),
            *(model for model in (self.result.personalised_models or {}).values() if isinstance(model, Blob)),
        ]
        return {blob.digest: content for blob in blobs if (content := self.content(blob)) is not None}

    def content(self, blob: Blob) -> memoryview | None:
        return self.inbox.blobs.get(blob.digest)

    @property
    def digest(self) -> str:
        """The digest of the weights, or else of the first blob. It is empty if the result has no blob."""
        ref = self.result.refs.get("weights") or next(iter(self.result.refs.values()), None)
        return ref.digest if ref else ""

    def accept(self) -> None:
        self.inbox.endpoint.accept(self.message)
        self.inbox.mark_decided(self.message)

    def refuse(self, reason: str) -> None:
        self.inbox.endpoint.refuse(self.message, reason)
        self.inbox.mark_decided(self.message)


class ResultIntake:
    """Holds the inboxes of all jobs. An inbox is opened by the first frame from a node that may deliver the result."""

    def __init__(
        self,
        fleet: str,
        incarnation: int,
        publish: Callable[[str, bytes], None],
        address_of: Callable[[str, str], tuple[str, str] | None],
        sealer_of: Callable[[str], Sealer | None],
        space: LargeBlobSpace | None,
    ) -> None:
        """Create the intake without any inbox.

        Args:
            publish: Sends an outgoing frame, given as topic and payload.
            address_of: Given a job and a node, returns the node's (site, tier) if it may deliver the result, or else
                None. A site is a local network, and a tier is a kind of node, such as edge or cloud.
            sealer_of: Returns the object that encrypts and decrypts a job's frames, or None if they are not encrypted.
        """
        self._fleet = fleet
        self._address_of = address_of
        self._sealer_of = sealer_of
        self._incarnation = incarnation
        self._space = space
        self._publish = publish
        self._inboxes: dict[str, JobInbox] = {}

    def on_frame(self, now: float, route: topics.Route, payload: bytes) -> list[ReceivedResult]:
        """Return the results that this frame completes.

        Raises:
            WireError: The frame is dropped, as for an unknown job or sender.
        """
        if route.kind not in self._inboxes:
            if self._sender_address(route.kind, route.sender) is None:
                raise WireError(
                    f"frame of {route.sender} for an unknown job, or one that is not its own: {route.kind!r}",
                    "unknown_job",
                )
            self._open_inbox(route.kind)
        inbox = self._inboxes[route.kind]
        reason = inbox.endpoint.on_frame(now, route, payload)
        received = self._drain_endpoint(inbox)
        if reason and not received:
            raise WireError(f"frame of {route.sender} for {route.kind!r}: {reason}", reason)
        return received

    def on_connected(self, now: float) -> None:
        for inbox in self._inboxes.values():
            inbox.endpoint.connected(now)
        self.flush()

    def on_disconnected(self, now: float) -> None:
        for inbox in self._inboxes.values():
            inbox.endpoint.disconnected(now)

    def on_timer(self, now: float) -> list[ReceivedResult]:
        received = []
        for inbox in self._inboxes.values():
            inbox.endpoint.on_timer(now)
            received += self._drain_endpoint(inbox)
            inbox.drop_unneeded_blobs()
        return received

    def next_timer(self) -> float | None:
        return earliest(inbox.endpoint.next_timer() for inbox in self._inboxes.values())

    def forget(self, job: str) -> None:
        """Drop the inbox of a job."""
        self._inboxes.pop(f"{topics.BULK}~{job}", None)

    def flush(self) -> None:
        """Send the answers that `accept()` and `refuse()` have left in the inboxes."""
        for inbox in list(self._inboxes.values()):
            self._drain_endpoint(inbox)

    def _open_inbox(self, kind: str) -> None:
        blobs = MemoryBlobs()
        limits = TransferLimits(unknown_sender_bytes=0)  # drop frames from unknown nodes instead of buffering them
        local_address = Address(COORDINATOR, CLOUD_SITE, "cloud", kind)
        job = kind.split("~", 1)[1]
        endpoint = Endpoint(
            local_address,
            self._fleet,
            job,
            self._incarnation,
            blobs,
            limits,
            sealer=self._sealer_of(job),
            space=self._space,
        )
        endpoint.address_of = lambda node: self._sender_address(kind, node)
        self._inboxes[kind] = JobInbox(endpoint, blobs)

    def _sender_address(self, kind: str, node: str) -> Address | None:
        """Return the node's address if it may send to the inbox of this topic kind, or else None."""
        site_and_tier = self._address_of(kind.split("~", 1)[1], node)
        return Address(node, *site_and_tier, kind) if site_and_tier else None

    def _drain_endpoint(self, inbox: JobInbox) -> list[ReceivedResult]:
        received = []
        while outputs := inbox.endpoint.take():
            for output in outputs:
                match output:
                    case PublishFrame(topic, payload, _):
                        self._publish(topic, bytes(payload))
                    case MessageArrived(message):
                        if result := self._on_message_arrived(inbox, message):
                            received.append(result)
        return received

    def _on_message_arrived(self, inbox: JobInbox, message: ReceivedMessage) -> ReceivedResult | None:
        try:
            if message.content.to != RESULT_ADDRESSEE:
                raise WireError("only results come to the coordinator", "not_for_coordinator")
            received = ReceivedResult(inbox, message, decode_result(message.content.body))
        except WireError as error:
            inbox.endpoint.refuse(message, error.reason)
            inbox.drop_unneeded_blobs()
            return None
        inbox.undecided.append(message)
        return received
