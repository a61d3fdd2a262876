"""Runs the faults that people have confirmed on this node through both versions of a rollout."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from fog_agent.shared.lesson_store import LessonStore
from fog_common.wire.data.baselines import HISTORY_INPUT, MACHINE_INPUT
from fog_common.wire.data.windows import is_same_rate
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.monitoring import MAX_FAULT_TESTS, FaultResult, FaultTest
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.checks import DTYPES, request_problem
from fog_learning.serving.inference.messages import InferRequest, InferTensor, InferTensors, pack_texts
from fog_learning.serving.inference.session import ModelSession
from fog_learning.sums.baseline.teaching.samples import AlarmSample, MachineData, is_caught
from fog_learning.sums.baseline.teaching.stored_inputs import unpack_inputs

STEP_S: Final = 0.5
SIMILAR_LENGTH: Final = 0.8


class FaultComparison:
    """The comparison for one `attempt`. It follows the verdicts that are given or taken back meanwhile."""

    def __init__(self, attempt: int, state_dir: Path, model: str) -> None:
        self.attempt = attempt
        self.tests: tuple[FaultTest, ...] | None = None
        self._store, self._model = LessonStore(state_dir), model
        self._finished: dict[str, FaultTest] = {}

    def advance(self, old: ModelSession, new: ModelSession) -> None:
        """Run some more tests. Errors of the store are passed on."""
        tests = [
            (machine, lesson, lesson.given.alarm)
            for machine in self._store.machines(self._model)
            for lesson in machine.lessons
            if lesson.given and lesson.given.verdict == "fault"
        ]
        ends_at = time.monotonic() + STEP_S
        for machine, lesson, alarm in tests:
            if lesson.key not in self._finished:
                result = _compare(old, new, machine, lesson.read())
                numbers = (_number(machine, each.signature) for each in (old, new))
                self._finished[lesson.key] = FaultTest(alarm, result, *numbers)
                if time.monotonic() > ends_at:
                    break
        self.tests = tuple(
            sorted(
                (self._finished.get(lesson.key, FaultTest(alarm, "pending")) for _, lesson, alarm in tests),
                key=lambda test: (test.result not in ("lost", "pending"), -test.alarm),
            )[:MAX_FAULT_TESTS]
        )


def _compare(old: ModelSession, new: ModelSession, machine: MachineData, sample: AlarmSample | None) -> FaultResult:
    if sample is None or not sample.inputs:
        return "expired"
    if (catches := _catches(new, old.signature, machine, sample)) is None:
        return "unfit"
    return "passed" if catches or _catches(old, old.signature, machine, sample) is False else "lost"


def _catches(session: ModelSession, old: Signature, machine: MachineData, sample: AlarmSample) -> bool | None:
    """Return None if the version cannot be tested on this sample."""
    signature = session.signature
    if old.windows and signature.windows and not is_same_rate(old.windows.period, signature.windows.period):
        return None
    # Only `baseline` has scores that are multiples of its threshold.
    if old.accepted_image != signature.accepted_image or (sample.threshold != 1 and not signature.baselines):
        return None
    anomalies = []
    try:
        for kept in sample.inputs:
            inputs = _inputs(kept.content, sample.features, signature, old, machine)
            if request_problem(InferRequest(inputs), signature):
                return None
            arrays = session.run(session.make_feed(inputs))
            outputs = {spec.name: array for spec, array in zip(signature.outputs, arrays, strict=True)}
            anomalies.append(
                bool((outputs["score"] > sample.threshold if signature.baselines else outputs["anomaly"]).item())
            )
    except Exception:  # its text may quote a reading
        return None
    return is_caught(anomalies)


def _inputs(
    content: bytes, features: tuple[str, ...], signature: Signature, old: Signature, machine: MachineData
) -> InferTensors:
    arrays = dict(unpack_inputs(content))
    order = [features.index(name) for name in signature.features]
    if features != signature.features:
        (spec,) = signature.inputs
        arrays[spec.name] = arrays[spec.name].take(order, 1)
    specs = (spec for spec in signature.inputs if spec.name in arrays)
    inputs = [array_tensor(spec, arrays[spec.name].astype(DTYPES[spec.datatype])) for spec in specs]
    if signature.baselines:
        learned = signature.baselines.machine(_number(machine, signature))
        inputs.append(InferTensor(MACHINE_INPUT, "BYTES", (1,), pack_texts([learned.name])))
        lengths = learned.long_rows, old.baselines.machine(_number(machine, old)).long_rows if old.baselines else 0
        # A long window of another length would look unusual even without a fault.
        if HISTORY_INPUT in arrays and min(lengths) > SIMILAR_LENGTH * max(lengths):
            history = arrays[HISTORY_INPUT].reshape(2, -1).take(order, 1).reshape(1, -1)
            inputs.append(array_tensor(TensorSpec(HISTORY_INPUT, "FP64", history.shape), history))
    return tuple(inputs)


def _number(machine: MachineData, signature: Signature) -> int:
    return machine.place.number_in(signature.baselines, machine.series) if signature.baselines else 0
