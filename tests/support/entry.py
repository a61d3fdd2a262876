"""Drives the core (the logic, without I/O) of a worker that serves a model, for unit tests of serving.

The worker runs one entry task, which is the task that takes inference requests. Its ops, the computations `load` and
`infer`, run only when the test says so, and time passes only then too.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.worker import hosting
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import LogException, LogMessage, PublishReply
from fog_common.bus.base import BrokerConfig, Connected
from fog_common.files.store import MemoryFileStore
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.effects import Compute
from fog_common.runtime.machine import Peer
from fog_common.runtime.refs import NoDisk
from fog_common.runtime.serving_events import Respond
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.serving.deployment import Deployment, Export, Release, ServingState, Signature, TensorSpec
from fog_learning.core.backend import open_backend
from fog_learning.serving.inference.messages import InferRequest, InferTensor
from fog_learning.validation.job_reader import job_from

SIGNATURE: Final = Signature(
    (TensorSpec("x", "FP32", (-1, 3)),), (TensorSpec("y", "FP32", (-1, 3)),), classes=("a", "b", "c")
)
PEER: Final = Peer("entry-pi-1", "entry", 0, "pi-1", "home", "edge", incarnation=1, since=1)


def request(rows: Any = ((1, 2, 3),), **fields: Any) -> InferRequest:
    array = np.asarray(rows, np.float32)
    return InferRequest((InferTensor("x", "FP32", array.shape, array.tobytes()),), **fields)


def desired_job(
    deployment: Deployment | None, view: int = 1, tasks: tuple[Peer, ...] = (PEER,), **plan: Any
) -> DesiredJob:
    """Return the serving job as the coordinator would send it.

    Args:
        deployment: The versions of the model to serve.
        view: The version number of the job's placement on nodes.
        plan: Further keys of the job's `method` section.
    """
    spec = {"name": "digits", "method": {"name": "serve", **plan}, "model": {"registry": "digits:1"}}
    return DesiredJob("digits", spec, Placement("digits", view, "", tasks), deployment=deployment, torch_free=True)


class ManualWorker:
    """A prepared and connected worker, whose replies, log lines (`notes`) and errors are collected for the test."""

    def __init__(self, backend: str = "standin", **plan: Any) -> None:
        self.now = 0.0
        self.files = MemoryFileStore()
        self.last_request_id = 0
        self.pending_ops: list[Compute] = []
        self.replies: dict[int, Any] = {}
        self.published: list[PublishReply] = []
        self.notes: list[str] = []
        self.errors: list[Exception] = []
        self.job = job_from(desired_job(None, **plan).spec)
        self.backend = open_backend(backend, self.job, {}, 1)
        self.core = WorkerCore(WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), "", "digits", 1), 0.0)
        self.core.on_assign(0.0, desired_job(None, **plan))
        self.core.on_prepared(0.0, hosting.PreparedJob(self.job, self.backend, NoDisk(), CheckpointIndex()))
        self.core.on_bus(0.0, Connected())
        assert self.core.host is not None, self.core.problems
        self.host = self.core.host

    def release(self, version: int, content: bytes = b"", signature: Signature = SIGNATURE) -> Release:
        """Store a model file on the node, and return the version that serves it."""
        return Release(
            version, Export("float32", self.files.put(content or b"v%d" % version), signature), is_stored=True
        )

    def deploy(self, active: Release, standby: Release | None = None, load: bool = True, **fields: Any) -> None:
        """Tell the worker which version to serve and which to keep ready. With `load`, also let it load them."""
        self.core.on_assign(self.now, desired_job(Deployment("digits", active, standby, **fields), self.host.view))
        self.perform_effects()
        while load and self.run_op("load"):
            pass

    def send_request(self, infer_request: Any) -> int:
        """Give a request to the worker, and return the key that its reply will have in `replies`."""
        self.last_request_id += 1
        self.core.on_request(self.now, self.last_request_id, infer_request)
        self.perform_effects()
        return self.last_request_id

    def reply_to(self, infer_request: Any) -> Any:
        return self.replies_to([infer_request])[0]

    def replies_to(self, requests: list[Any]) -> list[Any]:
        """Send all requests before any is computed, and return their replies."""
        request_ids = [self.send_request(infer_request) for infer_request in requests]
        while self.run_op():
            pass
        return [self.replies.pop(request_id) for request_id in request_ids]

    def run_op(self, op: str = "infer", seconds: float = 0.0) -> Compute | None:
        """Run the oldest pending op of this name as if it took `seconds`. Return it, or None if there is none."""
        compute = next((pending for pending in self.pending_ops if pending.op == op), None)
        if compute is not None:
            self.pending_ops.remove(compute)
            self.now += seconds
            self.core.on_op_completed(
                self.now, compute, *hosting.run_op(self.host, self.job, self.backend, compute, self.files), seconds
            )
            self.perform_effects()
        return compute

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while (at := self.core.next_timer()) <= end:
            self.now = max(self.now, at)
            self.core.on_timer(self.now)
            self.perform_effects()
        self.now = end

    def perform_effects(self) -> None:
        """Collect all that the core has asked for since the last call."""
        for effect in self.core.take():
            match effect:
                case Compute():
                    self.pending_ops.append(effect)
                case Respond(request_id, message):
                    assert request_id not in self.replies
                    self.replies[request_id] = message
                case PublishReply():
                    self.published.append(effect)
                case LogMessage(text):
                    self.notes.append(text)
                case StateReport(state):
                    self.report = state
                case LogException(_, error):
                    self.errors.append(error)

    @property
    def state(self) -> ServingState:
        assert not self.errors
        serving = self.host.task_states(self.now)[0].serving
        assert serving is not None
        return serving
