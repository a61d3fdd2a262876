"""The backend of a job with a Learner: the user's code trains and evaluates in a process of its own, and numpy does the rest (ADR 52)."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec import UNSET

from fog_common.disclosure import framed, problem_of, public
from fog_common.errors import FogError, OpError
from fog_common.telemetry.node_speed import Speed
from fog_common.wire import tensors
from fog_common.wire.data.inputs import ExampleSet, Inputs, LearnerCosts, SharedWeights
from fog_common.wire.text import listed
from fog_learning.core.array_backend import run_plain
from fog_learning.core.arrays import ARRAY_TYPES, TYPE_NAMES, Arrays
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.core.model_card import short_digest
from fog_learning.core.registry import method_of
from fog_learning.features.metrics import missing_metrics
from fog_learning.job.base_weights import local_name
from fog_learning.job.sections import JobFile
from fog_learning.strategies.custom import BESIDE, Untrained, config_of, dtype_beside, extras_of, first_value, model_of, returned_beside
from fog_learning.strategies.fedavg import on_grid
from fog_learning.strategies.update_checks import is_finite, require_fit
from fog_learning.training.backends.base_weights import load_weights
from fog_learning.training.backends.flower import FlowerServer
from fog_learning.training.process.child import GROWING
from fog_learning.training.process.export_trial import export_warnings
from fog_learning.training.process.parent import LearnerProcess

TRIAL_S: Final = 10.0
"""The preflight interrupts a training or an evaluation that takes longer."""
TRIAL_STEPS: Final = 2
"""Of DP-SGD in the preflight."""
STATE_COPIES: Final = 5
"""Of `round.state` that a worker may hold, so that rounds can be repeated."""
MAX_WARNINGS: Final = 8
"""Of one slot."""
UNCHANGED: Final = (
    "a round of training changed no weight; check that train returns the new weights, that the optimiser steps the model's parameters, "
    "and that the learning rate is above 0"
)
ELSEWHERE: Final = "this node only evaluates; to leave that to nodes with data, set evaluation.where: federated, or evaluation.by: data_node"


class LearnerBackend(BackendDefaults):
    """slots, roster_size, paths, weights, allow_models, env: as of TorchBackend. project: as of LearnerProcess.

    roles: of the tasks here; None: all, as in the simulator. trial: the preflight trains and evaluates once, which a job that has begun
    does not need. on_unfit: is told why a task that came later cannot run here, before its op fails. try_export: the trial on slot 0 also
    exports the Learner, within the `memory_bytes` of the node's workers (0: no limit).
    """

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        paths: Mapping[str, str] | None = None,
        *,
        weights: Mapping[str, str] | None = None,
        allow_models: Sequence[str] = (),
        project: Path | None = None,
        env: Mapping[str, str] | None = None,
        roles: Collection[str] | None = None,
        trial: bool = True,
        on_unfit: Callable[[str], None] = lambda why: None,
        try_export: bool = False,
        memory_bytes: int = 0,
    ) -> None:
        assert job.learner is not UNSET
        self.job, self._section, self._method = job, job.learner, method_of(job)
        self._options: dict[str, Any] = {"project": project, "allow_models": allow_models, "paths": paths, "weights": weights, "env": env}
        self._slots, self._roster_size, self._trial, self._on_unfit = dict(slots), roster_size, trial, on_unfit
        self._try_export, self._memory_bytes = try_export, memory_bytes
        evaluators = {self._method.root} if job.evaluation.at_root else {role.name for role in self._method.roles if role.rates}
        self._evaluates = job.evaluation.where == "central" and (roles is None or not evaluators.isdisjoint(roles))
        self._process: LearnerProcess | None = None
        self._flower = FlowerServer(job, self._warn)
        self._first: Arrays | None = None
        """Taken before the Learner trains; None on a node that does not run it."""
        self._shared: SharedWeights | None = None
        self._rows: dict[int, int] = {}
        self._opened: list[str] = []
        """The weights that a process which has ended asked for."""
        self._declarations: dict[int, str] = {}
        self._data_sets: set[str] = set()
        self._problems: list[str] | None = None
        self.warnings: dict[str, set[int]] = {}
        """What the user should know although the job goes on -> the slots that it concerns."""
        self.unfit_slot: int | None = None
        """The slot to which the preflight's problem belongs, if others here do not have it."""
        self.seconds: dict[str, float] = {}
        """Op -> its time in the preflight's trial, on the lowest slot."""

    # -- Backend ---------------------------------------------------------------------------

    def preflight(self) -> list[str]:
        if self._problems is None:
            try:
                self._inspect()
                self._problems = []
            except FogError as error:
                self._problems = [problem_of(error)]
                self.close()
        return self._problems

    def speed(self) -> Speed:
        """Without figures of ops, because the standard op needs torch."""
        return Speed()

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._slots, self._roster_size = dict(slots), roster_size
        if self._shared is None and inputs is not None and inputs.shared is not UNSET:
            self._shared = inputs.shared
        if inputs is not None:
            self._flower.warn(begun=True)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        row = self._method.op(op)
        if op == "mean" and not self._rounds_to_grid:
            numbers = {**numbers, "off_grid": 1.0}
        if "first" in inputs or (row.strategy and op != "aggregate" and "strategy" in inputs):
            given = copy(self)
            given._first = first = self._received(self._model(inputs["first"])) if "first" in inputs else self.first_arrays()
            if "strategy" in inputs:
                given._first = first_value(inputs["strategy"], first, bool(numbers.get("repeated")))
            return run_plain(given, row, task, {name: value for name, value in inputs.items() if name != "first"}, numbers)
        if row.engine == "plain":
            return run_plain(self, row, task, inputs, numbers)
        if op == "evaluate":
            return {}, self._defined(self._evaluate(inputs["weights"], central=True)["numbers"], 0)
        slot = int(numbers.get("slot", self._slots.get(task, 0)))
        if op == "evaluate_local":
            return {}, self._defined(self._evaluate(inputs["weights"], slot, state=inputs.get("own"))["numbers"], slot)
        if op != "train":
            raise OpError(f"a Learner cannot run the op {op}")
        if not self._section.flower and not self.count_rows(slot):
            return {"weights": Arrays({name: array.copy() for name, array in inputs["weights"].items()})}, {"examples": 0.0}
        answer, outputs = self._train(
            inputs["weights"], inputs.get("own") or Arrays(), slot, int(numbers["round"]), mechanism=inputs.get("mechanism")
        )
        examples = answer["examples"] if "examples" in answer else self.count_rows(slot)
        if examples and not self.job.privacy.dp and self._is_unchanged(outputs["weights"], inputs["weights"]):
            self._warn(UNCHANGED, slot)
        scaled = {"norm": self._scale(outputs["weights"], inputs["weights"], float(numbers["gain"]))} if "gain" in numbers else {}
        if self._rounds_to_grid:
            on_grid(outputs["weights"])
        return outputs, {**self._defined(answer["numbers"], slot), "examples": float(examples), **scaled}

    def encode(self, value: Arrays) -> bytearray | memoryview:
        return value.encode()

    def decode(self, content: Any) -> Arrays:
        return Arrays.decode(content)

    def close(self) -> None:
        """End the Learner's process; the next op that needs it starts another."""
        if self._process is not None:
            self._process.close()

    def complete(self, content: Any) -> bytearray | memoryview | None:
        """The job's result, without what its strategy sends beside the model."""
        if self.job.strategy is UNSET:
            return None
        return None if len(model := model_of(weights := Arrays.decode(content))) == len(weights) else model.encode()

    # -- PrivateBackend --------------------------------------------------------------------

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        rate, steps = self._privacy(slot)["schedule"]
        return rate, steps

    def data_sets(self, slot: int) -> list[str]:
        self._data_sets.update(self._privacy(slot)["data"])
        return sorted(self._data_sets)

    def _privacy(self, slot: int) -> dict[str, Any]:
        return self._call("privacy", slot=slot, per_row=bool(self.job.privacy.per_row))[0]

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained(self) -> frozenset[str]:
        return (frozenset if self.job.strategy is UNSET else Untrained)(self.shared.buffers)

    def first_arrays(self) -> Arrays:
        if self._first is None:
            self._prepare_late()
        assert self._first is not None
        return self._first

    def dtype_of(self, name: str) -> np.dtype[Any]:
        """A name that the model does not have is that of a slice through all its arrays."""
        if self.job.strategy is not UNSET and name.startswith(BESIDE):
            return dtype_beside(name)
        dtypes = self.shared.dtypes
        return ARRAY_TYPES[dtypes.get(name, "F64" if not name and "F64" in dtypes.values() else "F32")]

    def count_rows(self, slot: int) -> int:
        if slot not in self._rows:
            self._describe(slot, count=True)
        return self._rows[slot]

    @property
    def shared(self) -> SharedWeights:
        if self._shared is None:
            raise OpError(public("no node has reported yet which arrays the job's Learner shares"))
        return self._shared

    @property
    def _rounds_to_grid(self) -> bool:
        """The grid makes sums independent of their order. A single node does without it, and so computes what a plain script does."""
        return self._roster_size > 1

    # -- the Learner -----------------------------------------------------------------------

    def _call(self, name: str, groups: Mapping[str, Any] | None = None, **values: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        job = self.job
        if self._process is None:
            facts: dict[str, Any] = {"seed": job.seed, "rounds": job.train.rounds, "device": job.nodes.device, "threads": job.resources.threads}
            self._process = LearnerProcess(self._section, **self._options, **facts, secret_seeds=bool(job.privacy.secret_seeds))
        answer = self._process.call(name, groups, slots=max(1, self._roster_size), **values)
        for warning in self._process.warnings:
            self._warn(warning, values.get("slot", 0))
        return answer

    def _warn(self, text: str, slot: int = 0) -> None:
        """Replace `warnings` instead of changing it, because the worker reads it on another thread."""
        if sum(slot in slots for slots in self.warnings.values()) < MAX_WARNINGS:
            self.warnings = self.warnings | {text: {slot, *self.warnings.get(text, ())}}

    def _defined(self, numbers: Mapping[str, float], slot: int) -> dict[str, float]:
        """Leave out the metrics that have no value on this node, so that the mean is that of the others."""
        if undefined := [name for name, value in numbers.items() if math.isnan(value)]:
            self._warn(f"{listed(sorted(undefined), 4)}: not a finite number in some rounds, so this node is left out of the mean there", slot)
        return {name: value for name, value in numbers.items() if name not in undefined}

    def _describe(self, slot: int = 0, central: bool = False, count: bool = False) -> None:
        """Build an instance. The first one gives the first weights. count: also of a Flower client, which must train to tell its examples."""
        self._flower.read(partial(self._call, slot=slot, central=central), self._roster_size, begun=not self._trial)
        count = count or not (central or self._section.flower)
        answer, groups = self._call(
            "describe", slot=slot, central=central, count=count, first=self._first is None, per_row=bool(self.job.privacy.per_row)
        )
        if count:
            self._rows[slot] = answer["examples"]
        if answer["declarations"] and not central and not self.job.privacy.dp:  # the names may come from the rows
            self._declarations[slot] = answer["declarations"]
        if self._first is None:
            first = Arrays(groups["weights"])
            if reserved := sorted(first.keys() - self._model(first).keys()):
                raise OpError(
                    public(f"initial_weights names an array {reserved[0][:80]!r}, but a job with a strategy reserves the prefix {BESIDE}; rename it")
                )
            if self.job.retrain:
                first = self._inherited(self.job.retrain.model, first)
            self._shared = _described(first, answer["buffers"])
            self._first, self.layout = Arrays(first, frozen=True), self._shared.layout
            self.weights = short_digest(answer["base"])

    def _inherited(self, version: str, first: Arrays) -> Arrays:
        stored = load_weights(version, self._options["weights"] or {}, {}).arrays
        if _layout(stored) != _layout(first):
            raise OpError(
                public(f"initial_weights gives other names, shapes or dtypes than {version} has; use the code and arguments of its own job")
            )
        return Arrays({name: stored[name].copy() for name in first})

    def _prepare_late(self) -> None:
        """Build the Learner for a task that came after the preflight."""
        agreed = self._shared
        try:
            self._describe(min(self._slots.values(), default=0), central=not self._slots)
            if agreed is not None and agreed.layout != self.layout:
                raise OpError(public("initial_weights gives other names, shapes or dtypes here than on the nodes with which the job began"))
        except FogError as error:
            self._first, self._shared = None, agreed
            self._on_unfit(problem_of(error))
            raise

    def _model(self, weights: Arrays) -> Arrays:
        return weights if self.job.strategy is UNSET else model_of(weights)

    def _ordered(self, weights: Arrays) -> Arrays:
        """In the order of `initial_weights`, on which the user's code may rely."""
        first = self.first_arrays()
        require_fit(self._model(weights), first)
        return Arrays({name: weights[name] for name in first})

    def _train(
        self, weights: Arrays, state: Arrays, slot: int, number: int, trial_s: float = 0.0, mechanism: object = None
    ) -> tuple[dict[str, Any], dict[str, Arrays]]:
        """(the answer, the outputs of the op); no outputs of a trial that was interrupted."""
        model, given = self._model(weights), {"weights": self._ordered(weights), "state": state}
        beside = Arrays({name: array for name, array in weights.items() if name not in model})
        given |= {"extras": extras_of(beside)} if beside else {}
        answer, groups = self._call("train", given, slot=slot, round=number, trial_s=trial_s, config=config_of(beside), mechanism=mechanism)
        if not groups:
            return answer, {}
        try:
            require_fit(groups["weights"], model)
        except OpError as error:
            hint = "the training has diverged" if "NaN" in str(error) else "keep the names, shapes and dtypes of initial_weights"
            hint += f". {GROWING}" if _has_grown(groups["weights"], model) else ""
            raise OpError(public(f"train returned weights in which {error}; {hint}")) from None
        if not trial_s:
            beside = returned_beside(beside, groups.get("extras", {}))
        outputs = {"weights": Arrays(groups["weights"] | beside)}
        return answer, outputs | ({"own": Arrays(groups["state"])} if groups["state"] else {})

    def _evaluate(self, weights: Arrays, slot: int = 0, central: bool = False, trial_s: float = 0.0, state: Arrays | None = None) -> dict[str, Any]:
        groups = {"weights": self._ordered(weights), "state": state or Arrays()}
        request = "count_correct" if self.job.privacy.dp and not central else "evaluate"
        return self._call(request, groups, slot=slot, central=central, trial_s=trial_s)[0]

    def _is_unchanged(self, weights: Arrays, start: Arrays) -> bool:
        """Running statistics change without any training, so they do not count. What goes back to a Strategy does."""
        buffers = frozenset(self.shared.buffers if self.job.strategy is UNSET else ())
        return all(np.array_equal(array, start[name]) for name, array in weights.items() if name in start and name not in buffers)

    def _scale(self, weights: Arrays, start: Arrays, gain: float) -> float:
        """Multiply the update by `gain`, in place; returns its norm before that."""
        squares = 0.0
        for name in sorted(self._model(weights).keys() - self.untrained):
            update = weights[name].astype(np.float64) - start[name]
            squares += float(np.vdot(update, update))
            weights[name][...] = start[name] + gain * update
        return math.sqrt(squares)

    def _received(self, first: Arrays) -> Arrays:
        """The first weights of another node, once they are checked."""
        if _layout(first) != self.shared.layout:
            raise OpError("the initial weights have other names, shapes or dtypes than the nodes reported in the preflight")
        _require_finite(first, self.untrained, "the initial weights")
        return Arrays(first, frozen=True)

    # -- preflight -------------------------------------------------------------------------

    def _inspect(self) -> None:
        slots, state_bytes = sorted(set(self._slots.values())), 0
        self._describe_all(slots)
        training = [slot for slot in slots if self._rows.get(slot, 1)]  # a Flower client has not told its examples yet
        for slot in sorted({*slots} - {*training}):
            self._leave_out(slot, alone=not training)
        if slots and self.job.privacy.dp:
            self._privacy(slots[0])
            if self.shared.buffers:
                raise OpError(
                    f"privacy.dp: the buffer {self.shared.buffers[0]} would get no noise; use GroupNorm in place of BatchNorm, or do not share it"
                )
        if training and self._trial:
            state_bytes = self._try_training(training[0])
            if self.job.privacy.dp:
                self.data_sets(slots[0])  # also those that only training asks for
            if self.job.evaluation.where == "federated":
                self._try_evaluation("evaluate_local", training[0], central=False)
            self._forget_trial(training)
        if self._evaluates:
            self._inspect_central(alone=not slots)
        if training and self._trial:
            self._check_weights_opened(training[0])
        if self._process is not None:
            costs = LearnerCosts(self.seconds.get("train", 0.0), self._process.peak_bytes + STATE_COPIES * state_bytes)
            self.examples = ExampleSet(
                (),
                rows=dict(self._rows),
                shared=self.shared,
                costs=costs,
                libraries=self._process.libraries,
                flower=self._flower.strategy,
                declarations=dict(self._declarations) or UNSET,
            )
            if self._try_export and self._trial and 0 in training:
                for warning in export_warnings(self._process, self.job, self._options, self._memory_bytes):
                    self._warn(warning)

    def _describe_all(self, slots: Sequence[int]) -> None:
        for index, slot in enumerate(slots):
            try:
                self._describe(slot)
            except FogError:
                if index or self._can_describe(slots[1:2]):
                    self.unfit_slot = slot
                raise

    def _can_describe(self, slots: Sequence[int]) -> bool:
        try:
            for slot in slots:
                self._describe(slot)
        except FogError:
            return False
        return bool(slots)

    def _leave_out(self, slot: int, alone: bool) -> None:
        """Let the others train without a node that has no examples. alone: no other slot here has any."""
        job = self.job
        if key := "privacy.dp" if job.privacy.dp else "rounds: async" if job.rounds is not None else None:
            self.unfit_slot = None if alone else slot
            raise OpError(public(f"num_examples is 0, and `{key}` needs examples on each node; give it data, or leave it out with nodes.select"))
        self._warn(public("num_examples is 0, so the job trains without this node"), slot)

    def _check_weights_opened(self, slot: int) -> None:
        """`learner.weights` only delivers a file. Someone who expects the job to start from it must not get a start from scratch."""
        references = self._section.weight_references
        opened = {*self._opened, *self._call("opened_weights")[0]["names"]} if references else ()
        for reference in (each for each in references if local_name(each) not in opened):
            name = local_name(reference)
            text = f"learner.weights: the Learner has not opened {reference} with context.weights({name!r})"
            if self._is_own_result(name):
                raise OpError(public(f"{text}, so it would start from scratch; to start from that version, write `retrain: {{model: {reference}}}`"))
            self._warn(public(f"{text}, so the key has had no effect so far"), slot)

    def _is_own_result(self, name: str) -> bool:
        try:
            stored = load_weights(name, self._options["weights"] or {}, self._options["env"] or os.environ).arrays
        except FogError:
            return False
        return not self.job.retrain and _layout(stored) == self.layout

    def _try_training(self, slot: int) -> int:
        """Returns the bytes of the Learner's state. The strategy runs elsewhere, so a trial that misses its config or extras proves nothing."""
        mechanism, fraction = None, 1.0
        if self.job.privacy.per_row:
            from fog_learning.privacy.noise import trial_mechanism

            rate, steps = self.poisson_schedule(slot)
            mechanism = trial_mechanism(rate, min(steps, TRIAL_STEPS))
            fraction = mechanism.steps / steps
        try:
            answer, outputs = self._train(self.first_arrays(), Arrays(), slot, 1, TRIAL_S, mechanism)
        except OpError as error:
            if self.job.strategy is UNSET or "KeyError" not in str(error):
                raise
            return 0
        self.seconds["train"] = answer["seconds"] / fraction
        return outputs.get("own", Arrays()).size_bytes

    def _forget_trial(self, slots: Sequence[int]) -> None:
        """Build the Learner anew. In a private job its process ends, because a module's globals, such as an optimiser, would outlive the instance."""
        if self._process is not None and (self.job.privacy.dp or self._process.secret_seeds):
            self._opened = self._call("opened_weights")[0]["names"]
            self.close()
        else:
            self._call("forget", slot=slots[0])
        for slot in slots:
            self._describe(slot)

    def _inspect_central(self, alone: bool) -> None:
        try:
            self._describe(central=True)
        except FogError as error:
            raise OpError(framed("", problem_of(error), f"; {ELSEWHERE}" if alone else "")) from None
        if self._trial:
            self._try_evaluation("evaluate", 0, central=True)

    def _try_evaluation(self, op: str, slot: int, central: bool) -> None:
        answer = self._evaluate(self.first_arrays(), slot, central, TRIAL_S)
        self.seconds[op] = answer["seconds"]
        if "numbers" in answer and not self.job.evaluates_privately and (missing := missing_metrics(self.job, _as_defined(answer["numbers"]))):
            raise OpError(public("; ".join(missing)))


def _as_defined(numbers: Mapping[str, float]) -> dict[str, float]:
    """A metric that is undefined for the initial weights is returned all the same."""
    return {name: 0.0 if math.isnan(value) else value for name, value in numbers.items()}


def _has_grown(weights: Mapping[str, Any], start: Arrays) -> bool:
    """Whether there are more values than before, as in a pickled forest. A changed dtype or name is an ordinary mistake."""
    return sum(array.size for array in weights.values()) > sum(array.size for array in start.values())


def _layout(arrays: Arrays) -> str:
    return tensors.layout((name, TYPE_NAMES[array.dtype], array.shape) for name, array in arrays.items())


def _require_finite(arrays: Arrays, buffers: Collection[str], what: str) -> None:
    if bad := next((name for name, array in arrays.items() if name not in buffers and not is_finite(array)), None):
        raise OpError(public(f"{what}: {bad[:80]!r} holds NaN or infinity"))


def _described(first: Arrays, named: Collection[str]) -> SharedWeights:
    """named: by `Learner.buffers`. Arrays of whole numbers are buffers in any case."""
    if unknown := sorted(set(named) - first.keys()):
        raise OpError(public(f"buffers names {unknown[0][:80]!r}, which initial_weights does not return"))
    buffers = {*named, *(name for name, array in first.items() if array.dtype.kind != "f")}
    if not any(array.size for name, array in first.items() if name not in buffers):
        raise OpError(public(f"initial_weights returned nothing to train; return at least one array of floats. {GROWING}"))
    _require_finite(first, buffers, "initial_weights")
    dtypes = {name: TYPE_NAMES[array.dtype] for name, array in first.items() if array.dtype != np.float32}
    return SharedWeights(_layout(first), sum(array.size for array in first.values()), first.size_bytes, dtypes, tuple(sorted(buffers)))
