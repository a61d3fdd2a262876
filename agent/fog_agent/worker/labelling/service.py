"""The node's end of the channels in which operators see examples and events, and send labels.

The daemon has checked the node's policy against the name that the coordinator gave. A node with a certificate does not
take that name on trust: it encrypts the channel's key for that operator's certificate, so only the operator can read an
answer or write an order. See `fog_common.wire.data.examples`.
"""

from __future__ import annotations

import logging
import queue
import secrets
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from fog_agent.shared.captured_rows import Feedback
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.events.messages import Answer
from fog_agent.worker.labelling.examples import shown_event, shown_example
from fog_agent.worker.request_errors import HttpError
from fog_common.crypto.cipher import KEY_BYTES
from fog_common.errors import FogError, Refused, WireError
from fog_common.grouping import drop_oldest
from fog_common.identity.envelopes import seal_envelope
from fog_common.identity.example_channel import decrypt, encrypt, wrap_for_one_time_key
from fog_common.identity.keyring import Keyring
from fog_common.system.threads import start_thread
from fog_common.system.token_bucket import TokenBucket
from fog_common.wire.data.evidence import Evidence
from fog_common.wire.data.examples import (
    MAX_ANSWER_BYTES,
    MAX_EVENTS,
    AnswerContent,
    Example,
    ExampleAction,
    ExampleAnswer,
    ExampleLabel,
    ExampleQuery,
    OrderContent,
)
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.serving.alarms import CONSENT_LINE
from fog_common.wire.text import printable
from fog_common.wire.types import decode_checked

if TYPE_CHECKING:
    from fog_agent.shared.capture_store import CaptureStore

log = logging.getLogger(__name__)

PAGE_BYTES: Final = 80_000
"""An answer holds fewer examples than were asked for if they would take more than this, but at least one."""
BYTES_PER_S: Final = 16_000.0
"""The most that examples and events take of the node's link, for all operators together, after a burst."""
BURST_BYTES: Final = 400_000
MAX_CHANNELS: Final = 32
CHANNEL_LIFETIME_S: Final = 900.0
"""A channel that is not used for this long is closed."""
MAX_PENDING_QUERIES: Final = 32
RecentEvents = Callable[[], tuple[int, Sequence[tuple[str, Answer]]]]
"""Returns the number of events so far, and the latest of each source with the source's name."""

_order_decoder = msgspec.msgpack.Decoder(OrderContent)


@dataclass(slots=True)
class _Channel:
    key: bytes
    used_at: float
    answer: ExampleAnswer
    """The last answer, which is sent again if its order is repeated."""
    number: int = 0


class LabellingService:
    """Answers the queries for one served model, on a thread of its own so that no inference request waits for it.

    `require_store` returns the model's captured rows, or raises a FogError that says why there are none.
    """

    def __init__(
        self,
        setup: WorkerSetup,
        model: str,
        require_store: Callable[[], CaptureStore],
        recent_events: RecentEvents,
        send: Callable[[ExampleAnswer], None],
        show_evidence: Callable[[ExampleAction, OrderContent, float], Evidence] | None = None,
    ) -> None:
        self._show_evidence = show_evidence
        self._setup = setup
        self._model = model
        self._require_store = require_store
        self._recent_events = recent_events
        self._send = send
        self._channels: dict[tuple[str, str], _Channel] = {}
        """The open channels by operator and id, with the most recently used one last."""
        self._first_event_number = secrets.randbits(48)
        self._link_budget = TokenBucket(BYTES_PER_S, BURST_BYTES)
        self._queries = queue.SimpleQueue[ExampleQuery | None]()

    def start(self) -> None:
        start_thread("labelling", self._run)

    def submit(self, query: ExampleQuery) -> None:
        if self._queries.qsize() < MAX_PENDING_QUERIES:  # otherwise the coordinator repeats it
            self._queries.put(query)

    def close(self) -> None:
        self._queries.put(None)

    def _run(self) -> None:
        while (query := self._queries.get()) is not None:
            if answer := self.answer(query, time.monotonic()):
                self._send(answer)

    def answer(self, query: ExampleQuery, now: float) -> ExampleAnswer | None:
        """Return the answer, or None if it has to wait for the link, until the coordinator repeats the query."""
        try:
            answer = self._answer(query, now)
        except HttpError as error:  # from `require_store`
            return self._refusal(query, str(error))
        except WireError as error:
            return self._refusal(query, f"the order fails its check: {error}")
        except FogError as error:
            return self._refusal(query, str(error))
        except Exception as error:  # its text may quote an example
            trace = "".join(traceback.format_tb(error.__traceback__))
            log.error("examples cannot be shown error=%s\n%s", type(error).__name__, trace)
            return self._refusal(query, f"internal error ({type(error).__name__}); the worker's log has the details")
        if query.order.action not in ("open", "label") and isinstance(answer.content, bytes):
            return answer if self._link_budget.try_take(now, len(answer.content)) else None
        return answer

    def _refusal(self, query: ExampleQuery, reason: str) -> ExampleAnswer:
        return ExampleAnswer(self._setup.node, query.order.ticket, refusal=printable(reason, 500))

    def _answer(self, query: ExampleQuery, now: float) -> ExampleAnswer:
        user, order, node = query.user, query.order, self._setup.node
        if order.model != self._model:
            raise Refused(f"job {self._setup.job} does not serve {order.model} here")
        self._channels = {
            name: channel for name, channel in self._channels.items() if now < channel.used_at + CHANNEL_LIFETIME_S
        }
        channel = self._channels.get((user, order.channel))
        if channel is not None and channel.answer.ticket == order.ticket:
            return channel.answer
        if order.action == "open":
            key = secrets.token_bytes(KEY_BYTES)
            channel = _Channel(key, now, ExampleAnswer(node, order.ticket, self._encrypted_key(query, key)))
        elif channel is None:
            return ExampleAnswer(node, order.ticket, is_closed=True)
        else:
            encoded = decrypt(channel.key, order.content, order.purpose("order", user, node))
            if order.number <= channel.number:
                raise WireError("it is a replay, or a later one has overtaken it")
            channel.number = order.number
            content, labelled = self._carry_out(query, decode_checked(_order_decoder, encoded, "its content"))
            encrypted = encrypt(channel.key, msgspec.msgpack.encode(content), order.purpose("answer", user, node))
            if len(encrypted) > MAX_ANSWER_BYTES:
                raise Refused(f"its classes and one example take more than the {MAX_ANSWER_BYTES} bytes of an answer")
            channel.answer = ExampleAnswer(node, order.ticket, encrypted, labelled)
            channel.used_at = now
        self._channels.pop((user, order.channel), None)
        self._channels[user, order.channel] = channel
        drop_oldest(self._channels, keep=MAX_CHANNELS)
        return channel.answer

    def _encrypted_key(self, query: ExampleQuery, key: bytes) -> bytes | SealedEnvelope:
        user, order = query.user, query.order
        purpose = order.purpose("answer", user, self._setup.node)
        if self._setup.identity is None:
            return wrap_for_one_time_key(key, order.one_time_key, purpose)
        if not order.certificate:
            raise Refused(
                "it checks each labeller's certificate; "
                f"name the files of `fogctl broker init --operator {user}` under `identity:` in fogctl.yaml"
            )
        keys = Keyring.read(self._setup.identity)  # the certificate may have been renewed
        operator = keys.verify_certificate(order.certificate)
        if (operator.name, operator.kind) != (user, "operator"):
            raise WireError(f"the certificate does not belong to operator {user}")
        if operator.expires_at <= time.time():
            raise Refused(f"the certificate of {user} has expired by this node's clock; renew it, or set the clock")
        return seal_envelope(keys, operator, purpose, key)

    def _carry_out(self, query: ExampleQuery, content: OrderContent) -> tuple[AnswerContent, int]:
        """Return the content of the answer, and the number of labels that were stored."""
        action = query.order.action
        if action == "events":
            return self._events(content.known_events), 0
        if action in ("evidence", "history", "erase"):
            if self._show_evidence is None:
                raise Refused(f"it keeps no evidence; add `{CONSENT_LINE}` under `policy` in its agent.yaml")
            return AnswerContent(evidence=self._show_evidence(action, content, time.monotonic())), 0
        store = self._require_store()
        if action == "label":
            return _store_labels(store, content.labels)
        if action == "mistakes" and "rating" in self._setup.withhold:
            raise Refused(
                "it keeps the model's mistakes to itself; remove `rating` from `policy.withhold` of its agent"
            )
        return _examples(store, content, only_mistakes=action == "mistakes"), 0

    def _events(self, known_count: int) -> AnswerContent:
        count, events = self._recent_events()
        count += self._first_event_number
        newest = [] if count == known_count else sorted(events, key=lambda event: -event[1].arrived_at)[:MAX_EVENTS]
        return AnswerContent(events=tuple(shown_event(*event) for event in newest), event_count=count)


def _store_labels(store: CaptureStore, labels: Sequence[ExampleLabel]) -> tuple[AnswerContent, int]:
    outcomes = store.add_labels([Feedback(label.key, label.label, replace=label.replace) for label in labels])
    problems = tuple(
        "somebody has given it another label meanwhile" if outcome.result == "conflict" else outcome.error
        for outcome in outcomes
    )
    return AnswerContent(label_problems=problems), sum(outcome.result == "accepted" for outcome in outcomes)


def _examples(store: CaptureStore, content: OrderContent, only_mistakes: bool) -> AnswerContent:
    rows = store.rows_to_show(content.count, content.skip, only_mistakes)
    signature = store.signature()
    if signature is None:
        return AnswerContent()
    examples: list[Example] = []
    size_bytes = 0
    for row in rows:
        if (tensors := store.inputs([row.key]).get(row.key)) is None:  # it has just been erased
            continue
        example = shown_example(row, tensors, signature)
        size_bytes += len(msgspec.msgpack.encode(example))
        if examples and size_bytes > PAGE_BYTES:
            break
        examples.append(example)
    return AnswerContent(signature.classes if examples else (), tuple(examples))
