"""A job's own Strategy, as the root's ops see it: it runs in a process of its own, as a Learner does (ADR 52)."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final, cast

import numpy as np
from msgspec import UNSET

from fog_common.config import suggest
from fog_common.disclosure import problem_of
from fog_common.errors import FogError, OpError, Refused
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.files.projects import STRATEGY_BARRED
from fog_common.wire.tensors import Buffer
from fog_learning.core.arrays import Arrays as Stored
from fog_learning.core.backend import Backend, OpResult
from fog_learning.core.registry import plan_of
from fog_learning.job.flower import is_built_in
from fog_learning.job.sections import JobFile
from fog_learning.models import is_allowed
from fog_learning.strategies import custom
from fog_learning.strategies.base import Arrays, Strategy, Updates
from fog_learning.training.process.parent import CodeProcess
from fog_learning.training.process.pipe import Message
from fog_learning.training.process.strategy_child import GROUP

TRIAL_UPDATES: Final = 32
"""The preflight makes up one update for each slot, but no more than this."""


class StrategyProcess(Strategy):
    """Passes each call on to the user's Strategy. OpError, for a person, whatever that does wrong.

    project: the folder of the code, which the caller trusts; without one the Strategy must be installed, and among `allow_models`.
    """

    def __init__(self, job: JobFile, project: Path | None = None, allow_models: Sequence[str] = ()) -> None:
        assert job.strategy is not UNSET
        self._section, self._shipped, self._allow_models = job.strategy, project is not None, allow_models
        setup = {
            "reference": job.strategy.title,
            "arguments": job.strategy.arguments,
            "seed": job.seed,
            "secret_seeds": bool(job.privacy.secret_seeds),
        }
        self._process = CodeProcess("strategy", setup, project, os.environ, job.resources.threads, job.strategy.timeout_s)

    def start(self) -> None:
        """Build the Strategy. Refused if it is not installed, or may not run here."""
        self.needs_each_update = self._call("describe")[0]["needs_each_update"]

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        try:
            each = list(updates)
        except TypeError:  # only their mean was kept
            each = []
        groups = {"weights": weights, "state": state, "mean": updates.mean(), "mean/extras": updates.mean_extras()}
        for at, update in enumerate(each):
            groups |= {str(at): update.weights, f"{at}/extras": update.extras}
        facts = {"count": len(updates), "round": updates.round, "slots": updates.slots, "buffers": sorted(updates.buffers)}
        sizes = [(float(update.examples), update.slot) for update in each]
        _, answer = self._call("aggregate", groups, each=sizes, examples=float(updates.examples), facts=facts)
        state.clear()
        state.update(answer["state"])
        return answer["weights"]

    def configure(self, round: int, state: Arrays) -> Mapping[str, Any]:
        return dict(self._call("configure", {"state": state}, round=round)[0]["config"])

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        return self._call("extras", {"weights": weights, "state": state})[1]["extras"]

    def forget(self) -> None:
        """Let a new instance answer the next call."""
        self._call("forget")

    def close(self) -> None:
        self._process.close()

    def _call(self, name: str, groups: Mapping[str, Arrays] | None = None, **values: Any) -> Message:
        try:
            return self._process.request(name, groups, reference=self._reference, **values)
        except OpError as error:
            raise OpError(f"strategy {self._section.title}: {str(error).removeprefix('strategy: ')}") from None

    @cached_property
    def _reference(self) -> str:
        reference = self._section.factory or self._entry_point()
        if not self._shipped and not is_built_in(reference) and not is_allowed(reference, self._allow_models):
            module = reference.partition(":")[0]
            ship = "put it beside the job file, or " if self._section.factory else ""
            raise Refused(
                f"{STRATEGY_BARRED}: {module} is not among the installed modules that are allowed; {ship}allow it: "
                f"`allow_models: [{module}]` in the agent's configuration, --allow-model {module} for fogctl"
            )
        return reference

    def _entry_point(self) -> str:
        name, offered = self._section.name, self._process.request("offered")[0]["offered"]
        targets = [str(target) for each, target in offered if each == name]
        if len(targets) == 1:
            return targets[0]
        names = sorted({each for each, _ in offered})
        hint = f" ({suggest(name, names, 'strategy')})" if names else ""
        lack = f"several packages ({', '.join(targets)}); uninstall all but one" if targets else f"no installed package{hint}; install one"
        others = "" if targets else ", or name your own class with strategy.import, or a built-in one with method.server_optimizer or aggregation"
        raise Refused(f"{STRATEGY_BARRED}: {name!r} is offered by {lack} (entry points of the group {GROUP}){others}")


class _WithStrategy:
    """A backend that passes everything on to `inner`, and gives the root's ops the input `strategy`. Arguments as of `with_strategy`."""

    def __init__(self, inner: Any, job: JobFile, slots: int, strategy: StrategyProcess | None, trial: bool, on_unfit: Callable[[], None]) -> None:
        self._inner, self._job, self._slots = inner, job, slots
        self._method, plan = plan_of(job)
        self._repeated: bool = getattr(plan, "has_blocks", False)  # the clusters of fog run rounds of their own
        self._strategy, self._trial, self._on_unfit = strategy, trial, on_unfit

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def preflight(self) -> list[str]:
        problems: list[str] = self._inner.preflight()
        if problems or self._strategy is None:
            return problems
        try:
            self._strategy.start()
            if self._strategy.needs_each_update and self._job.averaging.rule != "each":
                raise OpError("the job's strategy iterates over the updates, of which the server keeps only the mean; set `aggregation: each`")
            if self._trial:
                self._try(self._strategy)
        except FogError as error:
            self._strategy.close()
            return [problem_of(error, reads_rows=False)]
        return []

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._slots = roster_size
        self._inner.assign(slots, roster_size, inputs)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if self._method.op(op).strategy and task in (self._method.root, ""):
            if self._strategy is None:
                self._on_unfit()
                raise OpError("this worker began without the job's strategy")
            inputs, numbers = {**inputs, "strategy": self._strategy}, {**numbers, "slots": self._slots, "repeated": int(self._repeated)}
        result: OpResult = self._inner.run(op, task, inputs, numbers)
        return result

    def complete(self, content: Buffer) -> Any:
        """Spelt out, because the check for the protocol `Completing` does not ask `__getattr__`."""
        return self._inner.complete(content)

    def close(self) -> None:
        if self._strategy is not None:
            self._strategy.close()
        getattr(self._inner, "close", lambda: None)()

    def _try(self, strategy: StrategyProcess) -> None:
        """Aggregate made-up updates near the first weights. A root that does not run the job's Learner has none yet, and only configures."""
        if not self._inner.layout:
            strategy.configure(1, {})
        else:
            untrained, random = self._inner.untrained, np.random.default_rng(0)
            base = untrained if self._job.learner is UNSET and self._inner.frozen else ()
            sent = Stored({name: array for name, array in self._inner.first_arrays().items() if name not in base})
            moving = [name for name, array in sent.items() if name not in untrained and array.dtype.kind == "f"]
            if self._job.learner is not UNSET:
                sent = custom.first_value(strategy, sent, self._repeated)

            def update() -> Stored:
                return Stored(sent | {name: np.asarray(sent[name] + random.normal(0, 0.01, sent[name].shape), sent[name].dtype) for name in moving})

            count = min(max(1, self._slots), TRIAL_UPDATES)
            kept = range(count if self._job.averaging.rule == "each" else 0)
            inputs = {"strategy": strategy, "weights": sent, "mean": update(), **{f"add{i}": update() for i in kept}}
            numbers = {"round": 1, "count": count, "examples": 100 * count, "slots": self._slots, "updates": len(kept)}
            custom.aggregate(self._inner, "", inputs, numbers | {f"n{i}": 100 for i in kept} | {f"slot{i}": i for i in kept})
        strategy.forget()


def with_strategy(
    backend: Backend, job: JobFile, slots: int, strategy: StrategyProcess | None, trial: bool = True, on_unfit: Callable[[], None] = lambda: None
) -> Backend:
    """Return the backend of a job with the section `strategy`.

    slots: of the whole job. strategy: None on a node without the root. trial: the preflight calls it once, which a job that has begun does not
    need. on_unfit: is called if the root has come to a node without the Strategy, before its op fails.
    """
    return cast(Backend, _WithStrategy(backend, job, slots, strategy, trial, on_unfit))
