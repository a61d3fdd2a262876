"""Fetches the captured examples and the latest events of a served model from its nodes, and sends them labels.

Each node decides whether this operator may do so, and everything travels in an encrypted channel to that node (see
`fog_common.wire.data.examples`). A slow node holds up no other: its order stays open, and a later call collects the
answer.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import islice, zip_longest
from math import ceil
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from fog_common.crypto.cipher import KEY_BYTES
from fog_common.errors import ConfigError, WireError
from fog_common.identity.envelopes import open_envelope
from fog_common.identity.example_channel import OneTimeKey, decrypt, encrypt
from fog_common.wire.api.alarms import MODEL_KINDS, Alarm, Machine
from fog_common.wire.api.requests import ListJobs, ReadJob, ReadLoops, RelayExamples
from fog_common.wire.api.retraining import LoopStatus
from fog_common.wire.api.serving import ServingNodeInfo
from fog_common.wire.data.evidence import HISTORY_S, MAX_PICTURE_SIDE, Evidence
from fog_common.wire.data.examples import (
    MAX_EXAMPLES,
    MAX_PHOTO_SIDE,
    MAX_SKIPPED,
    AnswerContent,
    Example,
    ExampleAction,
    ExampleAnswer,
    ExampleLabel,
    ExampleOrder,
    OrderContent,
    RecentEvent,
)
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.text import format_list, printable
from fog_common.wire.types import decode_checked
from foglearn.client import Client

POLL_S: Final = 0.1
MAX_CONCURRENT_NODES: Final = 32
LOOK_WAIT_S: Final = 2.5
"""How long a call waits for examples or events before it returns what it has."""
LABEL_WAIT_S: Final = 25.0
ABANDONED_AFTER_S: Final = 30.0
"""An order that nobody has polled for this long is out of date."""
EVENTS_EVERY_S: Final = 4.0
"""A node is asked for its events at most this often."""
RETRY_REFUSED_S: Final = 10.0
"""A node that has refused to show something is left alone for this long."""

_answer_decoder = msgspec.msgpack.Decoder(AnswerContent)


class NodeExample(Example, frozen=True, kw_only=True):
    node: str


class LabellingNode(Struct, frozen=True):
    node: str
    problem: str = ""
    """Why the node shows no examples, and what to do."""
    waiting: bool = False
    """Its answer is still on its way, and a later call collects it."""


class ExampleList(Struct, frozen=True, kw_only=True):
    """Examples of a served model, and how far its labelling has got."""

    model: str
    version: int
    """The version that is served."""
    classes: tuple[str, ...]
    """The classes that the `examples` can be given."""
    examples: tuple[NodeExample, ...]
    """The newest of each node, with the nodes in turn. The order does not depend on the model's answers."""
    nodes: tuple[LabellingNode, ...]
    labelled: int
    """How many examples on all nodes have a label."""
    judged: int
    right: int
    """The served version was `right` on so many of the `judged` labelled examples that were drawn at random."""
    loop: LoopStatus | None


class LabelsStored(Struct, frozen=True):
    problems: dict[str, str]
    """Why a label was not stored, by the key of its example. All others were."""


class NodeEvents(Struct, frozen=True):
    node: str
    events: tuple[RecentEvent, ...] = ()
    """The latest events, newest first."""
    problem: str = ""
    """Why the node withholds them, and what to do."""
    waiting: bool = False
    """Its first answer is still on its way."""


class EventList(Struct, frozen=True):
    model: str
    nodes: tuple[NodeEvents, ...]


class ModelServer(Struct, frozen=True):
    """A node that a job has chosen to serve the model."""

    job: str
    version: int
    info: ServingNodeInfo


def servers_of(client: Client, model: str) -> list[ModelServer]:
    """Return the nodes that take requests for the model. Raise ConfigError if it is not served."""
    jobs = [(job.job, job.serving) for job in client.ask(ListJobs(active=True)).jobs if job.serving is not None]
    served_models = sorted({serving.model for _, serving in jobs})
    if model not in served_models:
        others = f", only {format_list(served_models)}" if served_models else ""
        raise ConfigError(f"{model} is not served{others}; `fogctl serve {model}` starts to serve a trained model")
    servers = []
    for job, serving in jobs:
        if serving.model == model:
            full = (client.ask(ReadJob(job)).serving if serving.nodes_hidden else None) or serving
            servers += [ModelServer(job, full.version, info) for info in full.nodes if info.state != "helping"]
    return servers


class _Channel:
    """The client's end of one channel, which carries one kind of order to one node. Hold `lock` to use it."""

    def __init__(self, model: str, job: str, node: str, action: ExampleAction) -> None:
        self.node = node
        self.lock = threading.Lock()
        self.answer: AnswerContent | None = None
        self.problem = ""
        """Once an order has ended, either `answer` or `problem` is its outcome."""
        self.ended_at = -float("inf")
        self._template = ExampleOrder("", secrets.token_hex(12), job, model, action)
        self._key: bytes | None = None
        self._one_time_key = OneTimeKey()
        self._number = 0
        self._content: OrderContent | None = None
        """What the open order asks for."""
        self._order: ExampleOrder | None = None
        self._polled_at = 0.0
        self._may_reopen = False

    @property
    def is_waiting(self) -> bool:
        return self._content is not None

    def begin(self, content: OrderContent, now: float) -> None:
        """Begin an order, unless an earlier one is still open."""
        if not self.is_waiting or now >= self._polled_at + ABANDONED_AFTER_S:
            self._content, self._order = content, None
            self._polled_at = now
            self._may_reopen = True

    def end(self, now: float, answer: AnswerContent | None = None, problem: str = "") -> None:
        self._content = self._order = None
        self.answer, self.problem, self.ended_at = answer, printable(problem, 600), now
        if problem:  # a new key also voids an order that may still be on its way
            self._key = None

    def poll(self, client: Client) -> None:
        """Send the open order, or ask for its answer. The channel is opened first if need be."""
        order = self._order = self._order or self._next_order(client)
        relayed = client.ask(RelayExamples(self.node, order))
        now = self._polled_at = client.now()
        answer = relayed.answer
        if answer is None:
            if relayed.absent:
                self.end(now, problem=relayed.absent)
        elif answer.refusal:
            self.end(now, problem=answer.refusal)
        elif answer.is_closed and self._may_reopen:
            self._key = self._order = None
            self._may_reopen = False
        else:
            try:
                self._on_answer(client, order, answer)
            except WireError as error:
                self.end(now, problem=f"its answer fails its check: {error}")

    def _next_order(self, client: Client) -> ExampleOrder:
        self._number += 1
        order = replace(self._template, ticket=secrets.token_hex(12), number=self._number)
        if self._key is None:
            self._one_time_key = OneTimeKey()
            certificate = client.signer.keys.certificate if client.signer is not None else b""
            return replace(order, action="open", certificate=certificate, one_time_key=self._one_time_key.public_key)
        purpose = order.purpose("order", client.user, self.node)
        return replace(order, content=encrypt(self._key, msgspec.msgpack.encode(self._content), purpose))

    def _on_answer(self, client: Client, order: ExampleOrder, answer: ExampleAnswer) -> None:
        purpose = order.purpose("answer", client.user, self.node)
        if self._key is None:
            key = self._decrypt_key(client, answer.content, purpose)
            if len(key) != KEY_BYTES:
                raise WireError("it holds no key")
            self._key, self._order = key, None
            return
        if isinstance(answer.content, SealedEnvelope):
            raise WireError("it is not the answer to this order")
        content = decode_checked(_answer_decoder, decrypt(self._key, answer.content, purpose), "its content")
        assert self._content is not None
        if len(content.label_problems) != len(self._content.labels):
            raise WireError("it does not account for each label")
        for example in content.examples:
            _check_media(example)
        self.end(client.now(), content)

    def _decrypt_key(self, client: Client, encrypted: bytes | SealedEnvelope, purpose: tuple[str | int, ...]) -> bytes:
        """A user with a certificate believes a node without one only with `broker.insecure` set."""
        signer = client.signer
        if isinstance(encrypted, bytes):
            if signer is not None and not signer.insecure:
                raise WireError(f"it is not signed; run `fogctl enroll {self.node}`")
            return self._one_time_key.unwrap(encrypted, purpose)
        if signer is None:
            raise WireError("it is sealed, and fogctl has no `identity:`")
        return open_envelope(signer.keys, encrypted, purpose, (self.node, "node"))


class Labeller:
    """One operator's channels to the nodes. Several threads may use it, each with a client of its own."""

    def __init__(self) -> None:
        self._channels: dict[tuple[str, str, str, ExampleAction], _Channel] = {}

    def examples(
        self,
        client: Client,
        model: str,
        count: int = MAX_EXAMPLES,
        skip: Mapping[str, Sequence[str]] | None = None,
        mistakes: bool = False,
        nodes: Sequence[str] = (),
    ) -> ExampleList:
        """Return about `count` examples that need a label, or with `mistakes` those whose label differs from the guess.

        `skip` holds the keys of the examples that the caller has already, by node. Only `nodes` are asked, or else
        all, and none with a `count` of 0. Raises ConfigError if the model is not served.
        """
        skip = skip or {}
        servers = _servers_by_node(client, model).values()
        problems = {server.info.node: _unavailable(server) or _not_capturing(server, model) for server in servers}
        if nodes:
            problems = {node: problem for node, problem in problems.items() if node in nodes}
        able_nodes = {node for node, problem in problems.items() if not problem}
        asked = [server for server in servers if count and server.info.node in able_nodes]
        action: ExampleAction = "mistakes" if mistakes else "unlabelled"
        channels = [self._channel(model, server, action) for server in asked]
        examples_by_node: list[list[NodeExample]] = []
        classes: dict[str, None] = {}
        waiting = set()
        with _locked(channels):
            willing = [channel for channel in channels if not _has_just_refused(channel, client.now())]
            for channel in willing:
                share = min(MAX_EXAMPLES, ceil(count / len(willing)))
                channel.begin(OrderContent(share, tuple(skip.get(channel.node, ())[-MAX_SKIPPED:])), client.now())
            _poll(client, channels, LOOK_WAIT_S)
            for channel in channels:
                problems[channel.node] = channel.problem
                if channel.is_waiting:
                    waiting.add(channel.node)
                elif channel.answer is not None:
                    classes |= dict.fromkeys(channel.answer.classes)
                    examples = channel.answer.examples
                    examples_by_node.append([NodeExample(**asdict(each), node=channel.node) for each in examples])
        captures = [server.info.capture for server in servers if server.info.capture is not None]
        return ExampleList(
            model=model,
            version=max((server.version for server in servers), default=0),
            classes=tuple(classes),
            examples=tuple(example for turn in zip_longest(*examples_by_node) for example in turn if example),
            nodes=tuple(LabellingNode(node, problem or "", node in waiting) for node, problem in problems.items()),
            labelled=sum(capture.labelled for capture in captures),
            judged=sum(capture.judged for capture in captures),
            right=sum(round(capture.judged * (capture.accuracy or 0.0)) for capture in captures),
            loop=next((loop for loop in client.ask(ReadLoops()).loops if loop.model == model), None),
        )

    def label(self, client: Client, model: str, node: str, labels: Sequence[ExampleLabel]) -> LabelsStored:
        """Store labels on a node. If it does not answer, they may or may not be stored, and can be sent again."""
        if (server := _servers_by_node(client, model).get(node)) is None:
            raise ConfigError(f"{node} does not serve {model}")
        channel = self._channel(model, server, "label")
        with channel.lock:
            _ask(client, channel, OrderContent(labels=tuple(labels)))
            problems = channel.answer.label_problems if channel.answer else [channel.problem] * len(labels)
        pairs = zip(labels, problems, strict=True)
        return LabelsStored({label.key: printable(problem, 600) for label, problem in pairs if problem})

    def events(self, client: Client, model: str) -> EventList:
        """Return the latest events of each node's sources. Raises ConfigError if the model is not served."""
        servers = [s for s in servers_of(client, model) if s.info.sources or s.info.unreported_sources]
        problems = [_unavailable(server) for server in servers]
        channels = [self._channel(model, server, "events") for server in servers]
        nodes = []
        with _locked(channels):
            known = [channel.answer or AnswerContent() for channel in channels]
            for channel, problem, earlier in zip(channels, problems, known, strict=True):
                now = client.now()
                if not (problem or _has_just_refused(channel, now) or now < channel.ended_at + EVENTS_EVERY_S):
                    channel.begin(OrderContent(known_events=earlier.event_count), now)
            _poll(client, channels, LOOK_WAIT_S)
            for channel, problem, earlier in zip(channels, problems, known, strict=True):
                if channel.answer is not None and channel.answer.event_count == earlier.event_count:
                    channel.answer = earlier
                if problem := problem or channel.problem:
                    nodes.append(NodeEvents(channel.node, problem=problem))
                elif channel.answer is None:
                    nodes.append(NodeEvents(channel.node, waiting=True))
                else:
                    nodes.append(NodeEvents(channel.node, channel.answer.events))
        return EventList(model, tuple(nodes))

    def evidence(self, client: Client, alarm: Alarm, erase: bool = False) -> Evidence:
        """Return an alarm's curves or photos, or erase them. If that fails, `problem` says why."""
        if alarm.kind not in MODEL_KINDS or alarm.is_drift:
            return Evidence(problem="an alarm of this kind has no evidence")
        if alarm.evidence_problem:
            return Evidence(problem=alarm.evidence_problem)
        try:
            server = _servers_by_node(client, alarm.model).get(alarm.node)
        except ConfigError:
            server = None
        if server is None:
            return Evidence(problem=f"{alarm.node} shows its evidence only while it serves {alarm.model}")
        channel = self._channel(alarm.model, server, "erase" if erase else "evidence")
        return _fetch_evidence(client, channel, OrderContent(episodes=alarm.episodes))

    def history(self, client: Client, machine: Machine, span_s: float = HISTORY_S) -> Evidence:
        """Return a machine's recent curves, and a camera's picture. If that fails, `problem` says why."""
        if machine.state == "withheld":
            return Evidence(problem=machine.reason)
        name: tuple[str, str, str, ExampleAction] = (machine.model, machine.job, machine.node, "history")
        channel = self._channels.get(name) or self._channels.setdefault(name, _Channel(*name))
        return _fetch_evidence(
            client, channel, OrderContent(machine=machine.machine, source=machine.source, span_s=span_s)
        )

    def _channel(self, model: str, server: ModelServer, action: ExampleAction) -> _Channel:
        name = (model, server.job, server.info.node, action)
        return self._channels.get(name) or self._channels.setdefault(name, _Channel(*name))


def _ask(client: Client, channel: _Channel, content: OrderContent) -> None:
    """Carry out one order, to its end. The caller holds the channel's lock."""
    channel.begin(content, client.now())
    try:
        _poll(client, [channel], LABEL_WAIT_S)
    finally:
        if channel.is_waiting:
            channel.end(client.now(), problem=f"it has not answered within {LABEL_WAIT_S:g} s")


def _fetch_evidence(client: Client, channel: _Channel, content: OrderContent) -> Evidence:
    with channel.lock:
        _ask(client, channel, content)
        if channel.answer is None or (evidence := channel.answer.evidence) is None:
            return Evidence(problem=f"{channel.node}: {channel.problem or 'its answer is empty'}")
    if not all(0 < _jpeg_side(photo.jpeg) <= MAX_PICTURE_SIDE for photo in evidence.photos):
        return Evidence(problem=f"{channel.node}: a photo is not a JPEG file of at most {MAX_PICTURE_SIDE} pixels")
    return replace(
        evidence,
        quantities=tuple(replace(curve, name=printable(curve.name)) for curve in evidence.quantities),
        photos=tuple(replace(photo, caption=printable(photo.caption)) for photo in evidence.photos),
        causes=tuple(map(printable, evidence.causes)),
        problem=printable(evidence.problem),
    )


def _locked(channels: Sequence[_Channel]) -> ExitStack:
    """Lock the channels, in an order that all threads share."""
    stack = ExitStack()
    for channel in sorted(channels, key=id):
        stack.enter_context(channel.lock)
    return stack


def _poll(client: Client, channels: Sequence[_Channel], wait_s: float) -> None:
    """Poll until all open orders have ended, or the time is up."""
    deadline = client.now() + wait_s
    while True:
        for channel in islice((channel for channel in channels if channel.is_waiting), MAX_CONCURRENT_NODES):
            channel.poll(client)
        if client.now() >= deadline or not any(channel.is_waiting for channel in channels):
            return
        time.sleep(POLL_S)


def _has_just_refused(channel: _Channel, now: float) -> bool:
    return bool(channel.problem) and now < channel.ended_at + RETRY_REFUSED_S


def _servers_by_node(client: Client, model: str) -> dict[str, ModelServer]:
    """Two jobs that serve a model on one node share its examples. Prefer one that answers."""
    servers = sorted(servers_of(client, model), key=lambda server: (server.info.node, server.info.state == "answering"))
    return {server.info.node: server for server in servers}


def _unavailable(server: ModelServer) -> str | None:
    info = server.info
    if info.state == "offline":
        return f"it is offline; `fogctl node show {info.node}` says why"
    if info.state == "starting":
        return "it is still loading the model"
    if info.state in ("refused", "failed"):
        return f"it does not serve the model at present; `fogctl job status {server.job}` says why"
    return None


def _not_capturing(server: ModelServer, model: str) -> str | None:
    """A node that captures, but has a problem with it, may still have examples from before."""
    capture = server.info.capture
    if capture is None:
        return f"it keeps no examples; add `{model}` to `policy.capture.models` in its agent.yaml and restart its agent"
    return f"it keeps no examples: {capture.problem}" if capture.problem and not capture.rows else None


def _check_media(example: Example) -> None:
    """Raise WireError unless a photo and a sound are what they claim, so that a browser decodes nothing else."""
    if example.jpeg and not 0 < _jpeg_side(example.jpeg) <= MAX_PHOTO_SIDE:
        raise WireError(f"a photo is not a JPEG file of at most {MAX_PHOTO_SIDE} pixels")
    if example.wav and (example.wav[:4], example.wav[8:16], example.wav[20:24]) != (b"RIFF", b"WAVEfmt ", b"\1\0\1\0"):
        raise WireError("a sound is not an uncompressed WAV file with one channel")


def _jpeg_side(file: bytes) -> int:
    """Return the longer side of a baseline JPEG file, or 0 if it is none."""
    position = 2 if file.startswith(b"\xff\xd8") else len(file)
    while file[position : position + 2] in (b"\xff\xe0", b"\xff\xdb", b"\xff\xc4"):  # JFIF and the tables
        position += 2 + int.from_bytes(file[position + 2 : position + 4], "big")
    frame = file[position : position + 9]
    if len(frame) < 9 or not frame.startswith(b"\xff\xc0"):
        return 0
    return max(int.from_bytes(frame[5:7], "big"), int.from_bytes(frame[7:9], "big"))
