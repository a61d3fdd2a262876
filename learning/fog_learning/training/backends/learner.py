"""Runs a job on one node when the training code is a Learner (ADR 52).

For `train` and the evaluations, this backend calls the Learner in a separate process. All other ops run here, with
numpy. There is one Learner for each slot.

A job may also have a Strategy, the user's own aggregation. Its config and its extras (arrays for the Learners) travel
with the weights as additional tensors, the sidecar.
"""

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

from fog_common.disclosure import problem_of, public, wrap_problem
from fog_common.errors import FogError, OpError
from fog_common.wire import tensors
from fog_common.wire.data.inputs import ExampleSummary, Inputs, LearnerCosts, SharedWeights
from fog_common.wire.text import format_list
from fog_learning.core.array_backend import ArrayBackendDefaults, run_numpy_op
from fog_learning.core.arrays import ARRAY_TYPES, TYPE_NAMES, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.model_card import short_digest
from fog_learning.core.op import BATCH_SHARE_PARAM
from fog_learning.core.registry import method_of
from fog_learning.features.metrics import missing_metrics
from fog_learning.job.base_weights import local_name
from fog_learning.job.sections import JobFile
from fog_learning.strategies.custom import (
    SIDECAR_PREFIX,
    UntrainedNames,
    build_returned_sidecar,
    config_of,
    extras_of,
    initial_with_sidecar,
    model_of,
    sidecar_dtype,
    without_sidecar,
)
from fog_learning.strategies.fedavg import round_to_grid
from fog_learning.strategies.update_checks import is_finite, require_matching_tensors
from fog_learning.training.backends.base_weights import load_weights
from fog_learning.training.backends.flower import FlowerServer
from fog_learning.training.process.child import GROWING_MODELS_HINT
from fog_learning.training.process.export_dry_run import export_warnings
from fog_learning.training.process.parent import LearnerProcess

DRY_RUN_TIMEOUT_S: Final = 10.0
"""The dry run before a job starts interrupts a training or an evaluation that takes longer."""
DRY_RUN_DP_STEPS: Final = 2
"""The number of DP-SGD steps in that dry run."""
MAX_STATE_COPIES: Final = 5
"""The number of copies of `round.state` that a worker may hold so that rounds can be repeated."""
MAX_WARNINGS: Final = 8
UNCHANGED_WEIGHTS_WARNING: Final = (
    "a round of training changed no weight; check that train returns the new weights, "
    "that the optimiser steps the model's parameters, and that the learning rate is above 0"
)
EVALUATE_ELSEWHERE_HINT: Final = (
    "this node only evaluates; to leave that to nodes with data, set evaluation.where: "
    "federated, or evaluation.by: data_node"
)


class LearnerBackend(ArrayBackendDefaults):
    """Runs a job's ops by calling the user's Learner.

    The preflight builds a Learner for each local slot, reads the initial weights, and does a dry run of training and
    evaluation. It then rebuilds the Learner so that the dry run leaves no trace. The process starts on first use, so a
    node that only aggregates never runs the user's code. A task that arrives after the preflight builds the Learner
    then.

    The Learner's `round.state` is the input and output `own` of the ops, so it is checkpointed with the task. In the
    process's replies, `numbers` holds the metrics.

    Args:
        slots: The slot of each local task that has one.
        paths: The node's data sets by name.
        weights: The node's weight files by name.
        allow_models: The installed code that a job may name on this node.
        project: The folder with the user's code.
        env: Replaces the environment variables.
        roles: The kinds of the tasks on this node, such as `server`. None means all, as in the simulator.
        trial: Whether the preflight does the dry run. A job that has already started does not need it.
        on_unfit: Called with the reason why a later task cannot run here, before its op fails.
        try_export: Whether the dry run on slot 0 also tries to export the model to ONNX.
        memory_bytes: The memory limit of the node's workers, which that export must respect. 0 means no limit.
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
        on_unfit: Callable[[str], None] = lambda reason: None,
        try_export: bool = False,
        memory_bytes: int = 0,
    ) -> None:
        assert job.learner is not UNSET
        self.job = job
        self._learner_section = job.learner
        self._method = method_of(job)
        self._process_options: dict[str, Any] = {
            "project": project,
            "allow_models": allow_models,
            "paths": paths,
            "weights": weights,
            "env": env,
        }
        self._slots = dict(slots)
        self._roster_size = roster_size
        self._dry_run = trial
        self._on_unfit = on_unfit
        self._try_export = try_export
        self._memory_bytes = memory_bytes
        # Central evaluation runs at the root (the top server), or else in a role that exists for it (`rates`).
        evaluators = (
            {self._method.root} if job.evaluation.at_root else {role.name for role in self._method.roles if role.rates}
        )
        self._evaluates = job.evaluation.where == "central" and (roles is None or not evaluators.isdisjoint(roles))
        self._process: LearnerProcess | None = None
        self._flower = FlowerServer(job, self._warn)
        self._initial_weights: Arrays | None = None
        """The weights before any training, or None on a node that does not run the Learner."""
        self._shared_weights: SharedWeights | None = None
        """Describes the arrays that the nodes exchange. Its `layout` is a digest of their names, shapes and dtypes."""
        self._examples_by_slot: dict[int, int] = {}
        self._opened_weight_names: list[str] = []
        """The names of the weight files that an earlier, now closed process has opened."""
        self._declaration_digests: dict[int, str] = {}
        """For each slot, a digest of what its Learner declares about the model, such as the names of the classes."""
        self._data_sets: set[str] = set()
        self._problems: list[str] | None = None
        self.warnings: dict[str, set[int]] = {}
        """Maps each warning to the slots that it concerns."""
        self.unfit_slot: int | None = None
        """The slot that failed the preflight, if the problem does not affect the other local slots."""
        self.dry_run_seconds: dict[str, float] = {}
        """The duration of each op in the dry run, measured on the lowest slot."""
        self.min_batch_shares: dict[int, float] = {}
        """The `min_batch_share` of each slot's Learner, if it has examples."""

    # -- Backend ---------------------------------------------------------------------------

    def preflight(self) -> list[str]:
        if self._problems is None:
            try:
                self._run_preflight()
                self._problems = []
            except FogError as error:
                self._problems = [problem_of(error)]
                self.close()
        return self._problems

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._slots = dict(slots)
        self._roster_size = roster_size
        if self._shared_weights is None and inputs is not None and inputs.shared is not UNSET:
            self._shared_weights = inputs.shared
        if inputs is not None:
            self._flower.report_warnings(job_started=True)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        op_spec = self._method.op(op)
        if op == "mean" and not self._rounds_to_grid:  # `off_grid` turns the rounding of the mean off
            params = {**params, "off_grid": 1.0}
        # Some ops need other initial weights than this backend's, so they run on a copy of it. The input `first` holds
        # those of another node. An op that gets the user's Strategy (`op_spec.strategy`) needs them with a sidecar. The
        # param `repeated` says that clusters of nodes run several rounds of their own in each of the job's rounds.
        if "first" in inputs or (op_spec.strategy and op != "aggregate" and "strategy" in inputs):
            backend_copy = copy(self)
            if "first" in inputs:
                initial_weights = self._check_initial_weights(self._model_tensors(inputs["first"]))
            else:
                initial_weights = self.initial_arrays()
            if "strategy" in inputs:
                initial_weights = initial_with_sidecar(
                    inputs["strategy"], initial_weights, bool(params.get("repeated"))
                )
            backend_copy._initial_weights = initial_weights
            other_inputs = {name: value for name, value in inputs.items() if name != "first"}
            return run_numpy_op(backend_copy, op_spec, task, other_inputs, params)
        if op_spec.engine == "plain":  # numpy
            return run_numpy_op(self, op_spec, task, inputs, params)
        if op == "evaluate":
            return {}, self._drop_undefined_metrics(self._evaluate(inputs["weights"], central=True)["numbers"], 0)
        slot = int(params.get("slot", self._slots.get(task, 0)))
        if op == "evaluate_local":
            return {}, self._drop_undefined_metrics(
                self._evaluate(inputs["weights"], slot, state=inputs.get("own"))["numbers"], slot
            )
        if op != "train":
            raise OpError(f"a Learner cannot run the op {op}")
        if not self._learner_section.flower and not self.count_rows(slot):
            unchanged_weights = Arrays({name: array.copy() for name, array in inputs["weights"].items()})
            return {"weights": unchanged_weights}, {"examples": 0.0}
        reply, outputs = self._train(
            inputs["weights"],
            inputs.get("own") or Arrays(),
            slot,
            int(params["round"]),
            mechanism=inputs.get("mechanism"),
            batch_share=params.get(BATCH_SHARE_PARAM, 1.0),
        )
        examples = reply["examples"] if "examples" in reply else self.count_rows(slot)
        if examples and not self.job.privacy.dp and self._is_unchanged(outputs["weights"], inputs["weights"]):
            self._warn(UNCHANGED_WEIGHTS_WARNING, slot)
        norm_metric = {}
        if "gain" in params:
            norm_metric["norm"] = self._scale_update(outputs["weights"], inputs["weights"], float(params["gain"]))
        if self._rounds_to_grid:
            round_to_grid(outputs["weights"])
        return outputs, {
            **self._drop_undefined_metrics(reply["numbers"], slot),
            "examples": float(examples),
            **norm_metric,
        }

    def close(self) -> None:
        """End the Learner's process; the next op that needs it starts another."""
        if self._process is not None:
            self._process.close()

    def complete(self, content: Any) -> bytearray | memoryview | None:
        """Return the job's encoded final weights without the sidecar, or None if they have no sidecar."""
        return None if self.job.strategy is UNSET else without_sidecar(content)

    # -- PrivateBackend --------------------------------------------------------------------

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        """Return DP-SGD's sample rate and its number of steps in a round."""
        sample_rate, steps = self._query_privacy(slot)["schedule"]
        return sample_rate, steps

    def data_sets(self, slot: int) -> list[str]:
        """Return the names of the data sets that the Learner has opened, whose privacy budgets the job spends."""
        self._data_sets.update(self._query_privacy(slot)["data"])
        return sorted(self._data_sets)

    def _query_privacy(self, slot: int) -> dict[str, Any]:
        return self._call("privacy", slot=slot, per_row=bool(self.job.privacy.per_row_dp))[0]

    # -- ArrayBackend ----------------------------------------------------------------------

    @property
    def untrained_tensors(self) -> frozenset[str]:
        if self.job.strategy is not UNSET:
            return UntrainedNames(self.shared.buffers)
        # A job gets this codec without asking, so its Learner may never have needed to declare its buffers.
        if self.job.compression is not None and self.job.compression.sparse is False:
            return _BuffersAndStatistics(self.shared.buffers)
        return frozenset(self.shared.buffers)

    def initial_arrays(self) -> Arrays:
        if self._initial_weights is None:
            self._build_after_preflight()
        assert self._initial_weights is not None
        return self._initial_weights

    def dtype_of(self, name: str) -> np.dtype[Any]:
        """Return an array's dtype. The empty name stands for a slice of the whole model as one flat vector."""
        if self.job.strategy is not UNSET and name.startswith(SIDECAR_PREFIX):
            return sidecar_dtype(name)
        dtypes = self.shared.dtypes
        default = "F64" if not name and "F64" in dtypes.values() else "F32"
        return ARRAY_TYPES[dtypes.get(name, default)]

    def count_rows(self, slot: int) -> int:
        if slot not in self._examples_by_slot:
            self._build_and_describe(slot, count_examples=True)
        return self._examples_by_slot[slot]

    @property
    def shared(self) -> SharedWeights:
        if self._shared_weights is None:
            raise OpError(public("no node has reported yet which arrays the job's Learner shares"))
        return self._shared_weights

    @property
    def _rounds_to_grid(self) -> bool:
        """Whether weights are rounded to a fixed grid, which makes sums independent of their order.

        A job on a single node skips this, and so computes the same as a plain script.
        """
        return self._roster_size > 1

    # -- the Learner -----------------------------------------------------------------------

    def _call(
        self, name: str, groups: Mapping[str, Any] | None = None, **values: Any
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Send the request `name` to the Learner's process, which is started if necessary.

        `groups` are named dicts of arrays, and `values` the other arguments. The reply is again (values, groups).
        """
        job = self.job
        if self._process is None:
            self._process = LearnerProcess(
                self._learner_section,
                **self._process_options,
                seed=job.seed,
                rounds=job.train.rounds,
                device=job.nodes.device,
                threads=job.resources.threads,
                secret_seeds=bool(job.privacy.secret_seeds),
            )
        reply = self._process.call(name, groups, slots=max(1, self._roster_size), **values)
        for warning in self._process.warnings:
            self._warn(warning, values.get("slot", 0))
        return reply

    def _warn(self, text: str, slot: int = 0) -> None:
        """Replace `warnings` instead of changing it, because the worker reads it on another thread."""
        if sum(slot in slots for slots in self.warnings.values()) < MAX_WARNINGS:
            self.warnings = self.warnings | {text: {slot, *self.warnings.get(text, ())}}

    def _drop_undefined_metrics(self, metrics: Mapping[str, float], slot: int) -> dict[str, float]:
        """Leave out the metrics that have no value on this node, so that the mean is that of the others."""
        if undefined := [name for name, value in metrics.items() if math.isnan(value)]:
            self._warn(
                f"{format_list(sorted(undefined), 4)}: not a finite number in some rounds, "
                "so this node is left out of the mean there",
                slot,
            )
        return {name: value for name, value in metrics.items() if name not in undefined}

    def _build_and_describe(self, slot: int = 0, central: bool = False, count_examples: bool = False) -> None:
        """Build a Learner instance and record its description. The first instance supplies the initial weights.

        `count_examples` forces a count even for a Flower client, which has to train in order to report one.
        """
        self._flower.read_from_app(
            partial(self._call, slot=slot, central=central), self._roster_size, job_started=not self._dry_run
        )
        count_examples = count_examples or not (central or self._learner_section.flower)
        reply, groups = self._call(
            "describe",
            slot=slot,
            central=central,
            count=count_examples,
            first=self._initial_weights is None,
            per_row=bool(self.job.privacy.per_row_dp),
        )
        if count_examples:
            self._examples_by_slot[slot] = reply["examples"]
        if reply["examples"]:
            self.min_batch_shares[slot] = float(reply["min_share"])
        if reply["declarations"] and not central and not self.job.privacy.dp:  # the names may come from the rows
            self._declaration_digests[slot] = reply["declarations"]
        if self._initial_weights is None:
            initial_weights = Arrays(groups["weights"])
            if reserved := sorted(initial_weights.keys() - self._model_tensors(initial_weights).keys()):
                raise OpError(
                    public(
                        f"initial_weights names an array {reserved[0][:80]!r}, "
                        f"but a job with a strategy reserves the prefix {SIDECAR_PREFIX}; rename it"
                    )
                )
            if self.job.retrain:
                initial_weights = self._load_retrained_weights(self.job.retrain.model, initial_weights)
            self._shared_weights = _describe_shared_weights(initial_weights, reply["buffers"])
            self._initial_weights = Arrays(initial_weights, frozen=True)
            # `layout` and `weights` are digests that `BackendDefaults` declares.
            self.layout = self._shared_weights.layout
            self.weights = short_digest(reply["base"])  # identifies the frozen weights, on which all nodes must agree

    def _load_retrained_weights(self, version: str, initial_weights: Arrays) -> Arrays:
        stored = load_weights(version, self._process_options["weights"] or {}, {}).arrays
        if _layout_digest(stored) != _layout_digest(initial_weights):
            raise OpError(
                public(
                    f"initial_weights gives other names, shapes or dtypes than {version} has; "
                    "use the code and arguments of its own job"
                )
            )
        return Arrays({name: stored[name].copy() for name in initial_weights})

    def _build_after_preflight(self) -> None:
        """Build the Learner for a task that came after the preflight."""
        agreed_shared_weights = self._shared_weights
        try:
            self._build_and_describe(min(self._slots.values(), default=0), central=not self._slots)
            if agreed_shared_weights is not None and agreed_shared_weights.layout != self.layout:
                raise OpError(
                    public(
                        "initial_weights gives other names, "
                        "shapes or dtypes here than on the nodes with which the job began"
                    )
                )
        except FogError as error:
            self._initial_weights = None
            self._shared_weights = agreed_shared_weights
            self._on_unfit(problem_of(error))
            raise

    def _model_tensors(self, weights: Arrays) -> Arrays:
        return weights if self.job.strategy is UNSET else model_of(weights)

    def _in_initial_order(self, weights: Arrays) -> Arrays:
        """Check the weights, and put them in the order of `initial_weights`, on which the user's code may rely."""
        initial_weights = self.initial_arrays()
        require_matching_tensors(self._model_tensors(weights), initial_weights)
        return Arrays({name: weights[name] for name in initial_weights})

    def _train(
        self,
        weights: Arrays,
        state: Arrays,
        slot: int,
        round_number: int,
        dry_run_timeout_s: float = 0.0,
        mechanism: object = None,
        batch_share: float = 1.0,
    ) -> tuple[dict[str, Any], dict[str, Arrays]]:
        """Return the process's reply and the op's outputs. An interrupted dry run has no outputs.

        `mechanism` holds the settings of DP-SGD, if the job uses it.
        """
        model = self._model_tensors(weights)
        input_groups = {"weights": self._in_initial_order(weights), "state": state}
        sidecar = Arrays({name: array for name, array in weights.items() if name not in model})
        if sidecar:
            input_groups["extras"] = extras_of(sidecar)
        reply, groups = self._call(
            "train",
            input_groups,
            slot=slot,
            round=round_number,
            trial_s=dry_run_timeout_s,
            config=config_of(sidecar),
            mechanism=mechanism,
            batch_share=batch_share,
        )
        if not groups:
            return reply, {}
        try:
            require_matching_tensors(groups["weights"], model)
        except OpError as error:
            hint = (
                "the training has diverged"
                if "NaN" in str(error)
                else "keep the names, shapes and dtypes of initial_weights"
            )
            if _has_grown(groups["weights"], model):
                hint += f". {GROWING_MODELS_HINT}"
            raise OpError(public(f"train returned weights in which {error}; {hint}")) from None
        if not dry_run_timeout_s:
            sidecar = build_returned_sidecar(sidecar, groups.get("extras", {}))
        outputs = {"weights": Arrays(groups["weights"] | sidecar)}
        if groups["state"]:
            outputs["own"] = Arrays(groups["state"])
        return reply, outputs

    def _evaluate(
        self,
        weights: Arrays,
        slot: int = 0,
        central: bool = False,
        dry_run_timeout_s: float = 0.0,
        state: Arrays | None = None,
    ) -> dict[str, Any]:
        groups = {"weights": self._in_initial_order(weights), "state": state or Arrays()}
        # Under differential privacy, a node's own rows are evaluated only by counting the correct predictions.
        request = "count_correct" if self.job.privacy.dp and not central else "evaluate"
        return self._call(request, groups, slot=slot, central=central, trial_s=dry_run_timeout_s)[0]

    def _is_unchanged(self, weights: Arrays, start_weights: Arrays) -> bool:
        """Whether training has changed no array.

        Running statistics change even without learning, so they are ignored unless the job has a Strategy.
        """
        buffers = frozenset(self.shared.buffers if self.job.strategy is UNSET else ())
        return all(
            np.array_equal(array, start_weights[name])
            for name, array in weights.items()
            if name in start_weights and name not in buffers
        )

    def _scale_update(self, weights: Arrays, start_weights: Arrays, gain: float) -> float:
        """Multiply the change from `start_weights` by `gain`, in place, and return its norm before that.

        The server sets this factor in a job that picks its trainers by importance sampling.
        """
        squared_norm = 0.0
        for name in sorted(self._model_tensors(weights).keys() - self.untrained_tensors):
            update = weights[name].astype(np.float64) - start_weights[name]
            squared_norm += float(np.vdot(update, update))
            weights[name][...] = start_weights[name] + gain * update
        return math.sqrt(squared_norm)

    def _check_initial_weights(self, initial_weights: Arrays) -> Arrays:
        """Validate initial weights that another node has sent, and return them read-only."""
        if _layout_digest(initial_weights) != self.shared.layout:
            raise OpError(
                "the initial weights have other names, shapes or dtypes than the nodes reported in the preflight"
            )
        _require_finite(initial_weights, self.untrained_tensors, "the initial weights")
        return Arrays(initial_weights, frozen=True)

    # -- preflight -------------------------------------------------------------------------

    def _run_preflight(self) -> None:
        slots = sorted(set(self._slots.values()))
        state_bytes = 0
        self._describe_all(slots)
        # A Flower client has not reported its example count yet.
        training_slots = [slot for slot in slots if self._examples_by_slot.get(slot, 1)]
        for slot in sorted({*slots} - {*training_slots}):
            self._exclude_empty_slot(slot, all_slots_empty=not training_slots)
        if slots and self.job.privacy.dp:
            self._query_privacy(slots[0])
            if self.shared.buffers:
                raise OpError(
                    f"privacy.dp: the buffer {self.shared.buffers[0]} would get no noise; "
                    "use GroupNorm in place of BatchNorm, or do not share it"
                )
        if training_slots and self._dry_run:
            state_bytes = self._dry_run_training(training_slots[0])
            if self.job.privacy.dp:
                self.data_sets(slots[0])  # also those that only training asks for
            if self.job.evaluation.where == "federated":
                self._dry_run_evaluation(training_slots[0], central=False)
            self._reset_after_dry_run(training_slots)
        if self._evaluates:
            self._check_central_evaluation(has_no_data_slots=not slots)
        if training_slots and self._dry_run:
            self._check_weights_opened(training_slots[0])
        if self._process is not None:
            costs = LearnerCosts(
                self.dry_run_seconds.get("train", 0.0),
                self._process.peak_bytes + MAX_STATE_COPIES * state_bytes,
                max(self.min_batch_shares.values(), default=1.0),
            )
            # The preflight's report on this node's data and Learner.
            self.examples = ExampleSummary(
                (),
                rows=dict(self._examples_by_slot),
                shared=self.shared,
                costs=costs,
                libraries=self._process.libraries,
                flower=self._flower.strategy,
                declarations=dict(self._declaration_digests) or UNSET,
            )
            if self._try_export and self._dry_run and 0 in training_slots:
                for warning in export_warnings(self._process, self.job, self._process_options, self._memory_bytes):
                    self._warn(warning)

    def _describe_all(self, slots: Sequence[int]) -> None:
        """Build the Learner of each slot. If one fails while another works, record it as `unfit_slot`."""
        for index, slot in enumerate(slots):
            try:
                self._build_and_describe(slot)
            except FogError:
                if index > 0 or (len(slots) > 1 and self._can_describe(slots[1])):
                    self.unfit_slot = slot
                raise

    def _can_describe(self, slot: int) -> bool:
        try:
            self._build_and_describe(slot)
        except FogError:
            return False
        return True

    def _exclude_empty_slot(self, slot: int, all_slots_empty: bool) -> None:
        """Warn that the job trains without a slot that has no examples, or raise OpError if it cannot."""
        job = self.job
        if job.privacy.dp or job.rounds is not None:  # that section makes rounds asynchronous
            conflicting_key = "privacy.dp" if job.privacy.dp else "rounds: async"
            self.unfit_slot = None if all_slots_empty else slot
            raise OpError(
                public(
                    f"num_examples is 0, and `{conflicting_key}` needs examples on each node; "
                    "give it data, or leave it out with nodes.select"
                )
            )
        self._warn(public("num_examples is 0, so the job trains without this node"), slot)

    def _check_weights_opened(self, slot: int) -> None:
        """Warn or fail if the Learner has not opened a file in `learner.weights`.

        That key only delivers the file. A user who expects the job to start from it must not silently start from
        scratch.
        """
        references = self._learner_section.weight_references
        if not references:
            return
        opened = {*self._opened_weight_names, *self._call("opened_weights")[0]["names"]}
        for reference in references:
            name = local_name(reference)
            if name in opened:
                continue
            text = f"learner.weights: the Learner has not opened {reference} with context.weights({name!r})"
            if self._is_result_of_this_learner(name):
                raise OpError(
                    public(
                        f"{text}, so it would start from scratch; to start from that version, write `retrain: "
                        f"{{model: {reference}}}`"
                    )
                )
            self._warn(public(f"{text}, so the key has had no effect so far"), slot)

    def _is_result_of_this_learner(self, name: str) -> bool:
        try:
            stored = load_weights(
                name, self._process_options["weights"] or {}, self._process_options["env"] or os.environ
            ).arrays
        except FogError:
            return False
        return not self.job.retrain and _layout_digest(stored) == self.layout

    def _dry_run_training(self, slot: int) -> int:
        """Time a short training run, and return the size of the Learner's state in bytes.

        The strategy runs elsewhere, so its config and extras are missing here. A KeyError is therefore tolerated in a
        job that has one.
        """
        mechanism = None
        fraction = 1.0
        if self.job.privacy.per_row_dp:
            from fog_learning.privacy.noise import dry_run_mechanism

            sample_rate, steps = self.poisson_schedule(slot)
            mechanism = dry_run_mechanism(sample_rate, min(steps, DRY_RUN_DP_STEPS))
            fraction = mechanism.steps / steps
        try:
            reply, outputs = self._train(self.initial_arrays(), Arrays(), slot, 1, DRY_RUN_TIMEOUT_S, mechanism)
        except OpError as error:
            if self.job.strategy is UNSET or "KeyError" not in str(error):
                raise
            return 0
        self.dry_run_seconds["train"] = reply["seconds"] / fraction
        return outputs.get("own", Arrays()).size_bytes

    def _reset_after_dry_run(self, slots: Sequence[int]) -> None:
        """Rebuild the Learner.

        A job with differential privacy or secret seeds restarts the whole process, because globals such as an optimiser
        would outlive the instance.
        """
        if self._process is not None and (self.job.privacy.dp or self._process.secret_seeds):
            self._opened_weight_names = self._call("opened_weights")[0]["names"]
            self.close()
        else:
            self._call("forget", slot=slots[0])  # drops the instance that did the dry run
        for slot in slots:
            self._build_and_describe(slot)

    def _check_central_evaluation(self, has_no_data_slots: bool) -> None:
        try:
            self._build_and_describe(central=True)
        except FogError as error:
            raise OpError(
                wrap_problem("", problem_of(error), f"; {EVALUATE_ELSEWHERE_HINT}" if has_no_data_slots else "")
            ) from None
        if self._dry_run:
            self._dry_run_evaluation(0, central=True)

    def _dry_run_evaluation(self, slot: int, central: bool) -> None:
        reply = self._evaluate(self.initial_arrays(), slot, central, DRY_RUN_TIMEOUT_S)
        self.dry_run_seconds["evaluate" if central else "evaluate_local"] = reply["seconds"]
        if "numbers" not in reply or self.job.evaluates_privately:
            return
        # A metric that is undefined for the initial weights still counts as returned.
        metrics = {name: 0.0 if math.isnan(value) else value for name, value in reply["numbers"].items()}
        if missing := missing_metrics(self.job, metrics):
            raise OpError(public("; ".join(missing)))


def _has_grown(weights: Mapping[str, Any], start_weights: Arrays) -> bool:
    """Whether there are more values than before, as when a random forest is pickled into an array.

    Such a model needs a special hint in the error message, unlike a changed dtype or name.
    """
    return sum(array.size for array in weights.values()) > sum(array.size for array in start_weights.values())


def _layout_digest(arrays: Arrays) -> str:
    return tensors.layout((name, TYPE_NAMES[array.dtype], array.shape) for name, array in arrays.items())


class _BuffersAndStatistics(frozenset[str]):
    """Also contains the usual names of running statistics, because a rounded variance may be negative."""

    def __contains__(self, name: object) -> bool:
        is_statistic = str(name).endswith(("running_mean", "running_var", "moving_mean", "moving_variance"))
        return is_statistic or super().__contains__(name)


def _require_finite(arrays: Arrays, buffers: Collection[str], description: str) -> None:
    non_finite_name = next(
        (name for name, array in arrays.items() if name not in buffers and not is_finite(array)), None
    )
    if non_finite_name:
        raise OpError(public(f"{description}: {non_finite_name[:80]!r} holds NaN or infinity"))


def _describe_shared_weights(initial_weights: Arrays, declared_buffers: Collection[str]) -> SharedWeights:
    """Validate and summarise the arrays that the nodes share.

    `declared_buffers` comes from `Learner.buffers`. Arrays that are not floating point always count as buffers.
    """
    if unknown := sorted(set(declared_buffers) - initial_weights.keys()):
        raise OpError(public(f"buffers names {unknown[0][:80]!r}, which initial_weights does not return"))
    buffers = {*declared_buffers, *(name for name, array in initial_weights.items() if array.dtype.kind != "f")}
    if not any(array.size for name, array in initial_weights.items() if name not in buffers):
        raise OpError(
            public(
                f"initial_weights returned nothing to train; return at least one array of floats. {GROWING_MODELS_HINT}"
            )
        )
    _require_finite(initial_weights, buffers, "initial_weights")
    dtypes = {name: TYPE_NAMES[array.dtype] for name, array in initial_weights.items() if array.dtype != np.float32}
    return SharedWeights(
        _layout_digest(initial_weights),
        sum(array.size for array in initial_weights.values()),
        initial_weights.size_bytes,
        dtypes,
        tuple(sorted(buffers)),
    )
