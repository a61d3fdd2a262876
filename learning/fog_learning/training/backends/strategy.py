"""The worker's side of a custom Strategy: the user's aggregation code, which runs in a separate process (ADR 52).

Only the job's root calls it. `with_strategy` wraps the worker's backend, which runs the ops, so that the aggregating
ops get the Strategy. It also adds the Strategy to the preflight.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final, cast

import numpy as np
from msgspec import UNSET

from fog_common.config import unknown_name_message
from fog_common.disclosure import problem_of
from fog_common.errors import FogError, OpError, Refused
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.files.projects import STRATEGY_NOT_ALLOWED
from fog_common.wire.tensors import Buffer
from fog_learning.core.arrays import Arrays as BackendArrays
from fog_learning.core.backend import Backend, OpResult
from fog_learning.core.registry import plan_of
from fog_learning.job.flower import is_built_in
from fog_learning.job.sections import JobFile
from fog_learning.models import is_factory_allowed
from fog_learning.strategies import custom
from fog_learning.strategies.base import Arrays, Strategy, Updates
from fog_learning.training.process.parent import UserCodeProcess
from fog_learning.training.process.pipe import PipeMessage
from fog_learning.training.process.strategy_child import ENTRY_POINT_GROUP

MAX_DRY_RUN_UPDATES: Final = 32
"""The preflight aggregates one synthetic update for each slot, up to this number."""


class StrategyProcess(Strategy):
    """A proxy that forwards each call to the user's Strategy. Any fault in that code raises a readable OpError.

    `project` is the folder with the code, which the caller trusts. Without it, the Strategy must be installed and
    listed in `allow_models`. Besides the weights, a Strategy has a `state`, which lasts from round to round, and
    `extras`, further arrays that it exchanges with the nodes.
    """

    def __init__(self, job: JobFile, project: Path | None = None, allow_models: Sequence[str] = ()) -> None:
        assert job.strategy is not UNSET
        self._section = job.strategy
        self._is_in_project = project is not None
        self._allow_models = allow_models
        setup = {
            "reference": job.strategy.title,
            "arguments": job.strategy.arguments,
            "seed": job.seed,
            "secret_seeds": bool(job.privacy.secret_seeds),
        }
        self._process = UserCodeProcess(
            "strategy", setup, project, os.environ, job.resources.threads, job.strategy.timeout_s
        )

    def start(self) -> None:
        """Build the Strategy. Raises Refused if it is not installed, or not allowed on this node."""
        description, _ = self._call("describe")
        self.needs_each_update = description["needs_each_update"]

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        try:
            individual_updates = list(updates)
        except TypeError:  # only their mean was kept
            individual_updates = []
        groups = {"weights": weights, "state": state, "mean": updates.mean(), "mean/extras": updates.mean_extras()}
        for index, update in enumerate(individual_updates):
            groups |= {str(index): update.weights, f"{index}/extras": update.extras}
        round_info = {
            "count": len(updates),
            "round": updates.round,
            "slots": updates.slots,
            "buffers": sorted(updates.buffers),
        }
        examples_and_slots = [(float(update.examples), update.slot) for update in individual_updates]
        _, reply = self._call(
            "aggregate", groups, each=examples_and_slots, examples=float(updates.examples), facts=round_info
        )
        state.clear()
        state.update(reply["state"])
        return reply["weights"]

    def configure(self, round: int, state: Arrays) -> Mapping[str, Any]:
        reply, _ = self._call("configure", {"state": state}, round=round)
        return dict(reply["config"])

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        _, groups = self._call("extras", {"weights": weights, "state": state})
        return groups["extras"]

    def reset_instance(self) -> None:
        """Discard the Strategy's instance, so that the next call builds a new one."""
        self._call("forget")

    def close(self) -> None:
        self._process.close()

    def _call(self, name: str, groups: Mapping[str, Arrays] | None = None, **values: Any) -> PipeMessage:
        """Send a request with JSON `values` and named `groups` of arrays, and return the reply's (values, groups)."""
        try:
            return self._process.request(name, groups, reference=self._reference, **values)
        except OpError as error:
            raise OpError(f"strategy {self._section.title}: {str(error).removeprefix('strategy: ')}") from None

    @cached_property
    def _reference(self) -> str:
        """The Strategy's "module:name". Raises Refused if this node does not allow it."""
        reference = self._section.factory or self._entry_point()
        if (
            not self._is_in_project
            and not is_built_in(reference)
            and not is_factory_allowed(reference, self._allow_models)
        ):
            module = reference.partition(":")[0]
            ship_hint = "put it beside the job file, or " if self._section.factory else ""
            raise Refused(
                f"{STRATEGY_NOT_ALLOWED}: {module} is not among the installed modules that are allowed; "
                f"{ship_hint}allow it: `allow_models: [{module}]` in the agent's configuration, "
                f"--allow-model {module} for fogctl"
            )
        return reference

    def _entry_point(self) -> str:
        """Return the "module:name" that an installed package registers under the job's `strategy.name`."""
        name = self._section.name
        reply, _ = self._process.request("offered")
        entry_points = reply["offered"]
        targets = [str(target) for entry_name, target in entry_points if entry_name == name]
        if len(targets) == 1:
            return targets[0]
        names = sorted({entry_name for entry_name, _ in entry_points})
        hint = f" ({unknown_name_message(name, names, 'strategy')})" if names else ""
        if targets:
            offered_by = f"several packages ({', '.join(targets)}); uninstall all but one"
            alternatives = ""
        else:
            offered_by = f"no installed package{hint}; install one"
            alternatives = (
                ", or name your own class with strategy.import, "
                "or a built-in one with method.server_optimizer or aggregation"
            )
        raise Refused(
            f"{STRATEGY_NOT_ALLOWED}: "
            f"{name!r} is offered by {offered_by} (entry points of the group {ENTRY_POINT_GROUP}){alternatives}"
        )


class _BackendWithStrategy:
    """Wraps the backend `inner`, and adds the input `strategy` to the root's ops. See `with_strategy`."""

    def __init__(
        self,
        inner: Any,
        job: JobFile,
        roster_size: int,
        strategy: StrategyProcess | None,
        dry_run: bool,
        on_unfit: Callable[[], None],
    ) -> None:
        self._inner = inner
        self._job = job
        self._roster_size = roster_size
        self._method, method_settings = plan_of(job)
        # In the hierarchical method `fog`, clusters may run rounds of their own between two global ones. The
        # root's ops get this flag as the param `repeated`.
        self._has_cluster_rounds: bool = getattr(method_settings, "has_subrounds", False)
        self._strategy = strategy
        self._dry_run = dry_run
        self._on_unfit = on_unfit

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def preflight(self) -> list[str]:
        problems: list[str] = self._inner.preflight()
        if problems or self._strategy is None:
            return problems
        try:
            self._strategy.start()
            if self._strategy.needs_each_update and self._job.averaging.rule != "each":
                raise OpError(
                    "the job's strategy iterates over the updates, of which the server keeps only the mean; "
                    "set `aggregation: each`"
                )
            if self._dry_run:
                self._dry_run_aggregation(self._strategy)
        except FogError as error:
            self._strategy.close()
            # A Strategy sees no training examples, so the error's text may leave the node unredacted.
            return [problem_of(error, reads_rows=False)]
        return []

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._roster_size = roster_size
        self._inner.assign(slots, roster_size, inputs)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        # The op says whether it needs the Strategy. An empty `task` stands for a caller that is no task of the job.
        if self._method.op(op).strategy and task in (self._method.root, ""):
            if self._strategy is None:
                self._on_unfit()
                raise OpError("this worker began without the job's strategy")
            inputs = {**inputs, "strategy": self._strategy}
            params = {**params, "slots": self._roster_size, "repeated": int(self._has_cluster_rounds)}
        result: OpResult = self._inner.run(op, task, inputs, params)
        return result

    def complete(self, content: Buffer) -> Any:
        """Add omitted frozen tensors to serialised weights.

        This is forwarded explicitly, because the check for the protocol `CompletingCodec` ignores `__getattr__`.
        """
        return self._inner.complete(content)

    def close(self) -> None:
        if self._strategy is not None:
            self._strategy.close()
        if hasattr(self._inner, "close"):
            self._inner.close()

    def _dry_run_aggregation(self, strategy: StrategyProcess) -> None:
        """Aggregate synthetic updates that lie close to the initial weights.

        If the job has a Learner that does not run on this node, the root knows no tensor layout or weights yet. It then
        only calls `configure`.
        """
        if not self._inner.layout:
            strategy.configure(1, {})
        else:
            buffers_and_frozen = self._inner.untrained_tensors
            rng = np.random.default_rng(0)
            # If the model has a frozen part and there is no Learner, the untrained tensors are not sent.
            omitted_names = buffers_and_frozen if self._job.learner is UNSET and self._inner.frozen else ()
            sent_weights = BackendArrays(
                {name: array for name, array in self._inner.initial_arrays().items() if name not in omitted_names}
            )
            trainable_names = [
                name
                for name, array in sent_weights.items()
                if name not in buffers_and_frozen and array.dtype.kind == "f"
            ]
            if self._job.learner is not UNSET:
                # The sidecar consists of additional tensors that carry the Strategy's config and extras to the nodes.
                sent_weights = custom.initial_with_sidecar(strategy, sent_weights, self._has_cluster_rounds)

            def make_update() -> BackendArrays:
                perturbed = {}
                for name in trainable_names:
                    array = sent_weights[name]
                    perturbed[name] = np.asarray(array + rng.normal(0, 0.01, array.shape), array.dtype)
                return BackendArrays(sent_weights | perturbed)

            count = min(max(1, self._roster_size), MAX_DRY_RUN_UPDATES)
            individual_indices = range(count if self._job.averaging.rule == "each" else 0)
            # Update i has its weights in the input `add{i}`, and its example count and slot in `n{i}` and `slot{i}`.
            inputs = {
                "strategy": strategy,
                "weights": sent_weights,
                "mean": make_update(),
                **{f"add{i}": make_update() for i in individual_indices},
            }
            params = {
                "round": 1,
                "count": count,
                "examples": 100 * count,
                "slots": self._roster_size,
                "updates": len(individual_indices),
            }
            params |= {f"n{i}": 100 for i in individual_indices}
            params |= {f"slot{i}": i for i in individual_indices}
            custom.aggregate(self._inner, "", inputs, params)
        strategy.reset_instance()


def with_strategy(
    backend: Backend,
    job: JobFile,
    roster_size: int,
    strategy: StrategyProcess | None,
    dry_run: bool = True,
    on_unfit: Callable[[], None] = lambda: None,
) -> Backend:
    """Wrap the backend of a job that has the section `strategy`.

    Args:
        roster_size: The number of data slots in the whole job.
        strategy: The Strategy's process, or None on a node that does not run the root.
        dry_run: Whether the preflight tries the Strategy once. A job that has already started does not need that.
        on_unfit: Called if this worker cannot run an op, because the root has moved here and `strategy` is None. The op
            then fails.
    """
    return cast(Backend, _BackendWithStrategy(backend, job, roster_size, strategy, dry_run, on_unfit))
