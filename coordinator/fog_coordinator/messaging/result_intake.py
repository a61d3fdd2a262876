"""Receives the results of jobs, which come in chunks. Each job has its own endpoint. Pure."""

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


@dataclass(slots=True)
class JobInbox:
    """An endpoint and what it holds."""

    endpoint: Endpoint
    blobs: MemoryBlobs
    undecided: list[ReceivedMessage] = field(default_factory=list)
    """Results that are neither accepted nor refused."""

    def mark_decided(self, message: ReceivedMessage) -> None:
        self.undecided = [other for other in self.undecided if other is not message]
        self.drop_unneeded_blobs()

    def drop_unneeded_blobs(self) -> None:
        """Drop the bytes of letters that were decided about, or given up on their way."""
        needed = self.endpoint.digests() | {meta.digest for message in self.undecided for meta in message.content.blobs}
        for digest in self.blobs.keys() - needed:
            del self.blobs[digest]


@dataclass(frozen=True, slots=True)
class ReceivedResult:
    """A result with its blobs; waits for accept() or refuse()."""

    inbox: JobInbox
    message: ReceivedMessage
    result: Result

    @property
    def weights(self) -> memoryview | None:
        return self.inbox.blobs.get(self.digest)

    @property
    def kept_models(self) -> dict[int, Blob]:
        """Round -> its model, of the earlier rounds that the job keeps."""
        return {int(name): ref for name, ref in self.result.refs.items() if name.isdecimal()}

    @property
    def contents(self) -> dict[str, memoryview]:
        """Digest -> bytes, of the result's blobs that came with it."""
        blobs = [
            *self.result.refs.values(),
            *(model for model in (self.result.personalised_models or {}).values() if isinstance(model, Blob)),
        ]
        return {blob.digest: content for blob in blobs if (content := self.content(blob)) is not None}

    def content(self, blob: Blob) -> memoryview | None:
        return self.inbox.blobs.get(blob.digest)

    @property
    def digest(self) -> str:
        ref = self.result.refs.get("weights") or next(iter(self.result.refs.values()), None)
        return ref.digest if ref is not None else ""

    def accept(self) -> None:
        self.inbox.endpoint.accept(self.message)
        self.inbox.mark_decided(self.message)

    def refuse(self, reason: str) -> None:
        self.inbox.endpoint.refuse(self.message, reason)
        self.inbox.mark_decided(self.message)


class ResultIntake:
    """All mailboxes. publish: takes every frame that leaves, as (topic, payload)."""

    def __init__(
        self,
        fleet: str,
        incarnation: int,
        publish: Callable[[str, bytes], None],
        address_of: Callable[[str, str], tuple[str, str] | None],
        sealer_of: Callable[[str], Sealer | None],
        space: LargeBlobSpace | None,
    ) -> None:
        """boots: grows with every start of the coordinator: its incarnation as a sender.

        address_of: (job, node) -> (site, tier) of a node that may hand in something for that job, None for any other.
        sealer_of: job -> its sealer, None unless it is sealed.
        """
        self._fleet = fleet
        self._address_of, self._sealer_of = address_of, sealer_of
        self._incarnation, self._space = incarnation, space
        self._publish = publish
        self._inboxes: dict[str, JobInbox] = {}

    def on_frame(self, now: float, route: topics.Route, payload: bytes) -> list[ReceivedResult]:
        """WireError for a frame that is dropped, as those of an unknown job or sender are."""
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
        times = [time for inbox in self._inboxes.values() if (time := inbox.endpoint.next_timer()) is not None]
        return min(times, default=None)

    def forget(self, job: str) -> None:
        """Drop the mailbox of a job."""
        self._inboxes.pop(f"{topics.BULK}~{job}", None)

    def flush(self) -> None:
        """Send the answers that accept() and refuse() left in the mailboxes."""
        for inbox in list(self._inboxes.values()):
            self._drain_endpoint(inbox)

    def _open_inbox(self, kind: str) -> None:
        blobs, limits = MemoryBlobs(), TransferLimits(unknown_sender_bytes=0)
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
        """Address of a node that may send letters to this kind's mailbox."""
        site_and_tier = self._address_of(kind.split("~", 1)[1], node)
        return Address(node, *site_and_tier, kind) if site_and_tier is not None else None

    def _drain_endpoint(self, inbox: JobInbox) -> list[ReceivedResult]:
        received = []
        while outputs := inbox.endpoint.take():
            for output in outputs:
                match output:
                    case PublishFrame(topic, payload, _):
                        self._publish(topic, bytes(payload))
                    case MessageArrived(message):
                        if (result := self._on_message_arrived(inbox, message)) is not None:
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
