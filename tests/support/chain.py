"""Drives the state machines of split inference by direct calls, for unit tests of their protocol.

A model is cut into blocks of layers. The entry task takes requests and computes the first blocks, and helper tasks on
other nodes compute the rest. The path of a request through these tasks is a chain. Here the ops (the tensor
computations that a machine requests) run at once, by default on a stand-in model, and each message waits until the test
delivers it.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from msgspec.structs import replace

from fog_common.files.store import MemoryFileStore
from fog_common.runtime.machine import (
    Delivered,
    Event,
    Handle,
    Machine,
    OpCompleted,
    Peer,
    RunOpWithArgument,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.serving_events import Deployed, RequestReceived, Respond
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import Deployment, EarlyExit, Export, Release
from fog_common.wire.serving.split import Hop, NodeSplit, SegmentChain
from fog_learning.core.backend import open_backend
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.inference.messages import InferAnswer, InferRequest, InferTensor
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_testkit.campaigns.split_model import INPUT, StandinBlocks
from support.serving import serving_job

BLOCKS: Final = StandinBlocks(random.Random(0))
ENTRY, FIRST, LAST, SPARE = "entry-pi", "segment-edge", "segment-cloud", "segment-spare"
CHAIN: Final = SegmentChain(ENTRY, 1, (Hop(FIRST, 1), Hop(LAST, 3)))
"""For version 1 of the model: ENTRY computes block 0, FIRST the blocks 1 and 2, and LAST those from 3 on."""


def rows_request(seed: int = 0, rows: int = 1, first: float | None = None, **fields: Any) -> InferRequest:
    """Return a request with random input rows. `first` replaces its very first value."""
    values = np.random.default_rng(seed).random((rows, *INPUT.shape[1:]), np.float32)
    if first is not None:
        values[0, 0] = first
    return InferRequest((InferTensor(INPUT.name, "FP32", values.shape, values.tobytes()),), **fields)


def is_correct_answer(request: InferRequest, reply: object) -> bool:
    data = request.inputs[0].data
    row_bytes = 4 * INPUT.shape[1]
    scores = b"".join(
        BLOCKS.trace(data[offset : offset + row_bytes], ())[-1] for offset in range(0, len(data), row_bytes)
    )
    return isinstance(reply, InferAnswer) and reply.outputs[0].data == scores


def peer_of(task: str, incarnation: int = 1) -> Peer:
    """Describe a task that is named ROLE-NODE. Its `incarnation` rises with each restart."""
    role, _, node = task.partition("-")
    return Peer(task, role, 0 if role == "entry" else -1, node, "home", "edge", incarnation, since=incarnation)


class ManualChain:
    """Four started tasks, of which ENTRY, FIRST and LAST are ready to serve CHAIN, and SPARE is an idle helper.

    Without a `chain`, ENTRY runs the whole file. `contents` are the files of a real model, which then runs in ONNX Runtime. With `recodes`, each task is encoded and
    decoded after every step, and so is each message. `plan` holds further keys of the job's `method` section.
    """

    def __init__(
        self,
        export: Export = BLOCKS.export,
        chain: SegmentChain | None = CHAIN,
        contents: Iterable[bytes] = (),
        early_exits: Sequence[EarlyExit] = (),
        scale: Scale | None = None,
        streams: bool = False,
        recodes: bool = False,
        **plan: Any,
    ) -> None:
        self._job = job_from(serving_job(method={"name": "serve", "cut": "b1,b3", **plan}))
        self._release = Release(1, export, scale, exits=tuple(early_exits))
        self._chain, self._streams, self._recodes = chain, streams, recodes
        self._fallback = plan.get("fallback", True)
        self.backend = open_backend("onnx" if contents else "standin", self._job, {}, 1)
        self._files = MemoryFileStore()
        for content in contents or BLOCKS.contents:
            self._files.put(content)
        self._sessions: dict[Any, Any] = {}
        self._timers: dict[str, float] = {}
        self._next_request_id = 0
        self.now = 0.0
        self.machines: dict[str, Machine] = {}
        self.pending_messages: list[tuple[str, Send]] = []
        self.replies: dict[int, Any] = {}
        self.sent: list[Send] = []
        """All messages that have been sent so far."""
        for task in (ENTRY, FIRST, LAST, SPARE) if chain else (ENTRY,):
            self.start(task)
        self.deliver_all()

    def start(self, task: str, incarnation: int = 1) -> None:
        """Start or restart a task, and deploy its blocks. With `fallback`, the entry can also compute all blocks."""
        method, plan = resolve_method(self._job)
        self.machines[task] = method.build(self._job, plan, peer_of(task, incarnation))
        chains = (self._chain,) if self._chain and task in self._chain.tasks else ()
        if task == ENTRY and self._fallback:
            chains += (SegmentChain(ENTRY, 1),)
        block_count = self._release.export.block_count
        blocks = tuple(sorted({block for chain in chains for block in chain.blocks_of(task, block_count)}))
        release = replace(
            self._release, split=NodeSplit(chains, blocks, blocks, is_tight=self._streams, streams=self._streams)
        )
        release = release if self._chain else replace(self._release, is_stored=True)
        self.step(task, Started(tuple(map(peer_of, (ENTRY, FIRST, LAST, SPARE)))))
        self.step(task, Deployed(Deployment("m", release, task=task, is_helper=task != ENTRY)))

    def step(self, task: str, *events: Event) -> list[Any]:
        """Give events to a task, and return the messages that it sends. Its ops complete after the last event."""
        pending_events = list(events)
        first_new = len(self.pending_messages)
        while pending_events:
            for command in self.machines[task].step(pending_events.pop(0), self.now):
                match command:
                    case RunOpWithArgument():
                        pending_events.append(self._run(task, command))
                    case Send():
                        self.pending_messages.append((task, replace(command, message=self._recoded(command.message))))
                        self.sent.append(command)
                    case Respond(request_id, reply):
                        assert request_id not in self.replies
                        self.replies[request_id] = reply
                    case SetTimer(at):
                        self._timers[task] = at
            self.machines[task] = self._recoded(self.machines[task])
        return [send.message for _, send in self.pending_messages[first_new:]]

    def _recoded(self, value: Any) -> Any:
        return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=type(value)) if self._recodes else value

    def send_requests(self, *requests: InferRequest) -> list[int]:
        """Give requests to the entry, and return their keys in `replies`. All but the first share one batch."""
        request_ids = list(range(self._next_request_id, self._next_request_id + len(requests)))
        self._next_request_id += len(requests)
        self.step(ENTRY, *map(RequestReceived, request_ids, requests))
        return request_ids

    def deliver_all(self, dropped_types: type | tuple[type, ...] = ()) -> list[Any]:
        """Deliver messages until none is left. Those of `dropped_types` are lost instead, and are returned."""
        dropped = []
        while self.pending_messages:
            sender, send = self.pending_messages.pop(0)
            if isinstance(send.message, dropped_types):
                dropped.append(send.message)
            elif send.to in self.machines:
                self.step(send.to, Delivered(sender, send.message))
        return dropped

    def replies_to(self, requests: Sequence[InferRequest]) -> list[Any]:
        request_ids = self.send_requests(*requests)
        self.deliver_all()
        return [self.replies[request_id] for request_id in request_ids]

    def wait(self, seconds: float, dropped_types: type | tuple[type, ...] = ()) -> None:
        """Advance the virtual time, firing timers and delivering messages as `deliver_all` does."""
        end = self.now + seconds
        self.deliver_all(dropped_types)
        while due := sorted((at, task) for task, at in self._timers.items() if at <= end):
            _, due_task = due[0]
            self.now = max(self.now, self._timers.pop(due_task))
            self.step(due_task, TimerFired())
            self.deliver_all(dropped_types)
        self.now = end

    def _run(self, task: str, run: RunOpWithArgument) -> OpCompleted:
        sessions = {name: self._sessions[ref] for name, ref in run.refs.items()}
        inputs = {"argument": run.argument, "files": self._files} | sessions
        outputs = self.backend.run(run.op, task, inputs, run.numbers)[0]
        refs = {}
        if "session" in outputs:
            refs["session"] = Handle(f"h{len(self._sessions)}")
            self._sessions[refs["session"]] = outputs["session"]
        return OpCompleted(run.tag, dict(refs), seconds=0.001, result=outputs.get("result"))


def cut_evenly(files: ExportFiles, stages: int, **options: Any) -> ManualChain:
    """Serve a real model in up to four stages, without a fallback."""
    count = files.export.block_count
    assert count >= stages
    hops = tuple(
        Hop(task, at * count // stages) for at, task in zip(range(1, stages), (FIRST, LAST, SPARE), strict=False)
    )
    options = {"cut": "auto", "fallback": False, **options}
    return ManualChain(files.export, SegmentChain(ENTRY, 1, hops), files.contents.values(), **options)


def served_whole(files: ExportFiles, **options: Any) -> ManualChain:
    """Serve the whole file by an entry that knows nothing of blocks."""
    return ManualChain(files.export, None, files.contents.values(), cut="none", **options)
