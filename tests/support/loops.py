"""Helpers for tests of retraining loops, which retrain a served model as labels for its requests arrive.

On each serving node, a monitor captures requests and measures drift. A cycle of a loop is one training job together
with the rollout of its model.
"""

import numpy as np
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.monitor.monitor import Monitor
from fog_common.bus.base import BrokerConfig
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.requests import ReadLoops, StartLoop
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.monitoring import CaptureState, DriftState, LabelCounts, MonitorState
from fog_coordinator.registry import registrar
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.request_sample import RequestSample
from support.operated import spec
from support.serving import SIGNATURE, ServingWorld, standin_version

LOOP = {"model": "m", "job": spec("m", rounds=4), "trigger": {"labels": 300, "rest_s": 0}, "gate": {"promote": "auto"}}
# Comparisons of two versions: the labelled rows, and how many both, only the old, and only the new one got right.
BETTER, SAME = LabelCounts(20, 10, 1, 8), LabelCounts(20, 10, 3, 3)
WORSE = LabelCounts(20, 10, 8, 1)


class MonitoredNode:
    """A node's real monitor, which runs only when the test calls it.

    The pretend model's scores for the classes a, b and c are the first three of its four inputs.
    """

    def __init__(self, folder, withhold=(), every_s=0.0, signature=SIGNATURE, **capture):
        (folder / "jobs/s").mkdir(parents=True, exist_ok=True)
        policy = CapturePolicy(**{"models": ("m",), "rows_per_minute": 1e6, **capture})
        self.setup = WorkerSetup(
            "pi", "home", "edge", "main", BrokerConfig(), str(folder), "s", 1, withhold=withhold, capture=policy
        )
        self.answered = RequestSample(4096)
        self.version = 1
        self.signature = signature
        self.deployment = None
        self.sessions = {}
        self.monitor = Monitor(self.setup, "m", Drift(every_s=every_s), 1.0, self._snapshot, self.sessions)
        self.store = self.monitor.store

    def _snapshot(self, max_requests):
        answered = self.answered
        self.answered = RequestSample(max_requests, self.answered.serial)
        return answered, ServedVersions("m", self.version, {self.version: self.signature}), self.deployment

    def answer(self, rows, id="", device="", tick=True):
        """Record that the model has answered a request with these rows. With `tick`, let the monitor process it."""
        x = np.array(rows, np.float32)
        self.answered.offer(
            self.version,
            device,
            id,
            (array_tensor(SIGNATURE.inputs[0], x),),
            (array_tensor(SIGNATURE.outputs[0], x[:, :3]),),
        )
        if tick:
            self.monitor.tick()

    def state(self):
        self.monitor.tick()
        return self.monitor.state(ServingState(self.version))


class LoopWorld(ServingWorld):
    """A simulated fleet in which the job `s` serves version 1 of the model `m` on three nodes.

    The nodes report the monitor states that the test puts in `monitors`. Each version that a job produces can be served
    at once, without an export to ONNX.
    """

    def __init__(self, patch):
        super().__init__()
        self.monitors = {f"node-{index}": MonitorState(DriftState(), CaptureState(), BETTER) for index in (1, 2, 3)}
        card = ModelCard(job="m", model=LOOP["job"]["model"], inputs=Inputs((4,), (0.0,), (1.0,)))
        version_of = registrar._version_from_result
        on_state = AgentCore.on_worker_state

        def with_monitor_state(core, job, state, *rest):
            tasks = (
                replace(task, serving=replace(task.serving, monitor=self.monitors[core.node])) if task.serving else task
                for task in state.tasks
            )
            on_state(core, job, replace(state, tasks=tuple(tasks)), *rest)

        first = replace(standin_version(b"first"), format="safetensors", card=card)
        patch.setattr(AgentCore, "on_worker_state", with_monitor_state)
        patch.setattr(
            registrar,
            "_version_from_result",
            lambda *arguments: replace(version_of(*arguments), exports=first.exports, card=card),
        )
        self.wait(3.0)
        self.coordinator.files.put(b"first")
        self.serve(self.coordinator.core.models.add(first).ref)

    def report(self, *nodes, **fields):
        """Change fields of the monitor state of these nodes, or of all nodes if none is named."""
        self.monitors |= {node: replace(self.monitors[node], **fields) for node in nodes or self.monitors}

    def report_labels(self, rows_per_node, accuracy=0.7):
        """Let each node report this many labelled rows, of which a fifth are held out from training."""
        capture = CaptureState(
            rows=rows_per_node,
            size_bytes=0,
            labelled=rows_per_node,
            held_out=rows_per_node // 5,
            labels_total=rows_per_node,
            judged=min(200, rows_per_node),
            accuracy=accuracy,
            has_labellers=True,
        )
        self.report(capture=capture)

    def start_loop(self, **keys):
        return self.coordinator.ask(StartLoop("m", LOOP | keys))

    @property
    def loop(self):
        return self.coordinator.ask(ReadLoops("m")).loops[0]

    def wait_for_cycle(self, number=1):
        def has_ended():
            if not self.coordinator.core:
                return False
            cycles = self.loop.cycles
            return len(cycles) >= number and cycles[number - 1].ended_at

        self.wait_until(has_ended)
        return self.loop.cycles[number - 1]
