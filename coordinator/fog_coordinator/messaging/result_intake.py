"""Receives the results of jobs, which come in chunks. Each job has its own endpoint. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from fog_common.errors import WireError
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.runtime.effects import RESULT, Result, decode_result
from fog_common.runtime.machine import Blob
from fog_common.sealing.sealer import Sealer
from fog_common.transfer.blobs import MemoryBlobs, Space
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, Arrived, Letter, PublishFrame, TransferLimits
from fog_common.wire import topics


@dataclass(slots=True)
class Mailbox:
    """An endpoint and what it holds."""

    endpoint: Endpoint
    blobs: MemoryBlobs
    undecided: list[Letter] = field(default_factory=list)
    """Results that are neither accepted nor refused."""

    def decided(self, letter: Letter) -> None:
        self.undecided = [other for other in self.undecided if other is not letter]
        self.sweep()

    def sweep(self) -> None:
        """Drop the bytes of letters that were decided about, or given up on their way."""
        needed = self.endpoint.digests() | {meta.digest for letter in self.undecided for meta in letter.content.blobs}
        for digest in self.blobs.keys() - needed:
            del self.blobs[digest]


@dataclass(frozen=True, slots=True)
class Came:
    """A result with its blobs; waits for accept() or refuse()."""

    mailbox: Mailbox
    letter: Letter
    result: Result

    @property
    def weights(self) -> memoryview | None:
        return self.mailbox.blobs.get(self.digest)

    @property
    def kept(self) -> dict[int, Blob]:
        """Round -> its model, of the earlier rounds that the job keeps."""
        return {int(name): ref for name, ref in self.result.refs.items() if name.isdecimal()}

    @property
    def contents(self) -> dict[str, memoryview]:
        """Digest -> bytes, of the result's blobs that came with it."""
        blobs = [*self.result.refs.values(), *(model for model in (self.result.own or {}).values() if isinstance(model, Blob))]
        return {blob.digest: content for blob in blobs if (content := self.content(blob)) is not None}

    def content(self, blob: Blob) -> memoryview | None:
        return self.mailbox.blobs.get(blob.digest)

    @property
    def digest(self) -> str:
        ref = self.result.refs.get("weights") or next(iter(self.result.refs.values()), None)
        return ref.digest if ref is not None else ""

    def accept(self) -> None:
        self.mailbox.endpoint.accept(self.letter)
        self.mailbox.decided(self.letter)

    def refuse(self, reason: str) -> None:
        self.mailbox.endpoint.refuse(self.letter, reason)
        self.mailbox.decided(self.letter)


class ResultIntake:
    """All mailboxes. publish: takes every frame that leaves, as (topic, payload)."""

    def __init__(
        self,
        fleet: str,
        boots: int,
        publish: Callable[[str, bytes], None],
        address_of: Callable[[str, str], tuple[str, str] | None],
        sealer_of: Callable[[str], Sealer | None],
        space: Space | None,
    ) -> None:
        """boots: grows with every start of the coordinator: its incarnation as a sender.

        address_of: (job, node) -> (site, tier) of a node that may hand in something for that job, None for any other.
        sealer_of: job -> its sealer, None unless it is sealed.
        """
        self._fleet = fleet
        self._address_of, self._sealer_of = address_of, sealer_of
        self._boots, self._space = boots, space
        self._publish = publish
        self._mailboxes: dict[str, Mailbox] = {}

    def on_frame(self, now: float, route: topics.Route, payload: bytes) -> list[Came]:
        """WireError for a frame that is dropped, as those of an unknown job or sender are."""
        if route.kind not in self._mailboxes:
            if self._sender(route.kind, route.sender) is None:
                raise WireError(f"frame of {route.sender} for an unknown job, or one that is not its own: {route.kind!r}", "unknown_job")
            self._open(route.kind)
        mailbox = self._mailboxes[route.kind]
        why = mailbox.endpoint.on_frame(now, route, payload)
        came = self._pump(mailbox)
        if why and not came:
            raise WireError(f"frame of {route.sender} for {route.kind!r}: {why}", why)
        return came

    def connected(self, now: float) -> None:
        for mailbox in self._mailboxes.values():
            mailbox.endpoint.connected(now)
        self.pump()

    def disconnected(self, now: float) -> None:
        for mailbox in self._mailboxes.values():
            mailbox.endpoint.disconnected(now)

    def on_timer(self, now: float) -> list[Came]:
        came = []
        for mailbox in self._mailboxes.values():
            mailbox.endpoint.on_timer(now)
            came += self._pump(mailbox)
            mailbox.sweep()
        return came

    def next_timer(self) -> float | None:
        times = [time for mailbox in self._mailboxes.values() if (time := mailbox.endpoint.next_timer()) is not None]
        return min(times, default=None)

    def forget(self, job: str) -> None:
        """Drop the mailbox of a job."""
        self._mailboxes.pop(f"{topics.BULK}~{job}", None)

    def pump(self) -> None:
        """Send the answers that accept() and refuse() left in the mailboxes."""
        for mailbox in list(self._mailboxes.values()):
            self._pump(mailbox)

    def _open(self, kind: str) -> None:
        blobs, limits = MemoryBlobs(), TransferLimits(guest_bytes=0)
        me = Address(COORDINATOR, CLOUD_SITE, "cloud", kind)
        job = kind.split("~", 1)[1]
        endpoint = Endpoint(me, self._fleet, job, self._boots, blobs, limits, sealer=self._sealer_of(job), space=self._space)
        endpoint.address_of = lambda node: self._sender(kind, node)
        self._mailboxes[kind] = Mailbox(endpoint, blobs)

    def _sender(self, kind: str, node: str) -> Address | None:
        """Address of a node that may send letters to this kind's mailbox."""
        place = self._address_of(kind.split("~", 1)[1], node)
        return Address(node, *place, kind) if place is not None else None

    def _pump(self, mailbox: Mailbox) -> list[Came]:
        came = []
        while outputs := mailbox.endpoint.take():
            for output in outputs:
                match output:
                    case PublishFrame(topic, payload, _):
                        self._publish(topic, bytes(payload))
                    case Arrived(letter):
                        if (result := self._arrived(mailbox, letter)) is not None:
                            came.append(result)
        return came

    def _arrived(self, mailbox: Mailbox, letter: Letter) -> Came | None:
        try:
            if letter.content.to != RESULT:
                raise WireError("only results come to the coordinator", "not_for_coordinator")
            came = Came(mailbox, letter, decode_result(letter.content.body))
        except WireError as error:
            mailbox.endpoint.refuse(letter, error.reason)
            mailbox.sweep()
            return None
        mailbox.undecided.append(letter)
        return came
