"""Runs a job of the model `baseline` on one node, with numpy.

The fleet's sums travel as a weighted mean, like those of any model from sums. The machines' own baselines cannot be added
up. Each node attaches them to its last update as a tensor with a name of its own, and the ops that combine updates pass
these on. So they go up a star or a tree with the round, and never down to other nodes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec
import numpy as np
from msgspec import Meta
from msgspec.structs import replace

from fog_common.disclosure import problem_of, public
from fog_common.errors import FogError, OpError
from fog_common.telemetry.node_speed import NodeSpeed
from fog_common.wire.data.baselines import MAX_LEARNED_MACHINES, MachinePlace
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.core.registry import method_of
from fog_learning.job.privacy import MAX_MASKED_BUFFER
from fog_learning.job.sections import JobFile
from fog_learning.models.baseline import BASELINES_TENSOR, MachineBaseline
from fog_learning.strategies.custom import SIDECAR_PREFIX, UntrainedNames, extras_of
from fog_learning.strategies.update_checks import require_matching_tensors
from fog_learning.sums.baseline.fleet import FleetSums, Offer, histograms_of
from fog_learning.training.backends.baseline_machines import NodeMachines
from fog_learning.training.backends.sums import TOO_FAR_FOR_MASKS

_ATTACHMENT: Final = re.compile(r"\+[0-9]{1,6}")
"""An attachment is named after its slot."""
_OFFERS: Final = msgspec.msgpack.Decoder(Annotated[list[Offer], Meta(max_length=MAX_MACHINES + 1)])


class BaselineBackend(BackendDefaults):
    """Simulated nodes share one backend, which then deals the machines of its table out to their slots."""

    untrained_tensors: frozenset[str] = UntrainedNames()

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        paths: Mapping[str, str] | None = None,
        place: MachinePlace = MachinePlace(),
        withhold: Collection[str] = (),
    ) -> None:
        self.job = job
        self._slots = dict(slots)
        self._paths = paths or {}
        self._place = place
        self._withhold = withhold
        self._inputs: Inputs | None = None
        self.notes: dict[int, tuple[str, ...]] = {}
        self.warnings: dict[str, set[int]] = {}

    @cached_property
    def _machines(self) -> NodeMachines:
        return NodeMachines(self.job, self._paths, os.environ, self._place)

    @property
    def _job_inputs(self) -> Inputs:
        if self._inputs is None:
            raise OpError(public("the nodes have not agreed on the model's inputs yet"))
        return self._inputs

    def preflight(self) -> list[str]:
        if not (slots := sorted(self._slots.values())):
            return []
        try:
            machines = self._machines
        except FogError as error:
            return [problem_of(error)]
        self.examples = machines.summary({slot: self.count_rows(slot) for slot in slots}, self.job.data.min_rows)
        self.notes = dict.fromkeys(slots, tuple(machines.notes))
        self.warnings = {text: {slots[0]} for text in machines.warnings()}
        return []

    def speed(self) -> NodeSpeed:
        return NodeSpeed()

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._slots = dict(slots)
        self._inputs = inputs or self._inputs

    def encode(self, value: Arrays) -> bytearray | memoryview:
        return value.encode()

    def decode(self, content: Any) -> Arrays:
        return Arrays.decode(content)

    def initial_arrays(self) -> Arrays:
        return _as_weights(FleetSums(self._job_inputs).empty(), 1.0)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float64)

    def count_rows(self, slot: int) -> int:
        return max(1, sum(self._machines.fits[name].rows for name in self._names_in(slot)))

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        op_spec = method_of(self.job).op(op)
        is_last = int(params.get("round", 0)) == self.job.train.rounds
        if op == "train":
            return self._train(inputs["weights"], int(params.get("slot", self._slots.get(task, 0))), is_last)
        if op_spec.engine != "plain":
            raise OpError(public(f"the model {self.job.model['name']} cannot run the op {op}"))
        plain, attachments = self._detach(inputs)
        if op == "aggregate":
            totals = {name: mean * float(params["examples"]) for name, mean in extras_of(plain["mean"]).items()}
            if not is_last:
                return {"weights": _as_weights(totals, float(params["examples"]))}, {}
            return {"weights": self._result(plain["weights"], totals["histograms"], attachments)}, {}
        outputs, metrics = run_numpy_op(self, op_spec, task, plain, params)
        if attachments:
            outputs = {key: Arrays(value | attachments, value.frozen) for key, value in outputs.items()}
        return outputs, metrics

    def _names_in(self, slot: int) -> list[str]:
        slots = sorted({slot, *self._slots.values()})
        return sorted(self._machines.fits)[slots.index(slot) :: len(slots)]

    def _train(self, received: Arrays, slot: int, is_last: bool) -> OpResult:
        require_matching_tensors(received, self.initial_arrays())
        fleet = FleetSums(self._job_inputs)
        sums, offers = fleet.empty(), []
        models = fleet.gaussians(_sums_in(received)) if is_last else []
        shares_scores = "rating" not in self._withhold
        for name in self._names_in(slot):
            fit = self._machines.fits[name]
            coverage = self._machines.coverage(fit, shares_scores)
            if not is_last:
                fleet.add(sums, fit, coverage)
                continue
            histograms = histograms_of(fit, models) * shares_scores
            sums["histograms"] += histograms
            own = None if "own_model" in self._withhold else fit.baseline
            offers.append(Offer(MachineBaseline(name, coverage, fit.lacks, own), tuple(histograms[0].tolist())))
        examples = float(self.count_rows(slot))
        update = _as_weights(sums, examples)
        if self.job.privacy.secure:
            if any(abs(mean).max() > MAX_MASKED_BUFFER for mean in update.values()):
                raise OpError(public(TOO_FAR_FOR_MASKS))
        elif is_last:
            update[f"+{slot}"] = _as_tensor(offers)
        return {"weights": update}, {"examples": examples}

    def _detach(self, inputs: Mapping[str, Any]) -> tuple[dict[str, Any], Arrays]:
        """Take the attachments out of an op's inputs. Those of a new update are checked, and replace no other."""
        plain, attachments = dict(inputs), Arrays()
        for key, value in inputs.items():
            names = [name for name in value if _ATTACHMENT.fullmatch(name)] if isinstance(value, Arrays) else []
            for name in names:
                if key == "sum":
                    attachments[name] = value[name]
                elif name not in attachments:
                    attachments[name] = _as_tensor(self._offers_in(value[name]))
            if names:
                plain[key] = Arrays({name: value[name] for name in value if name not in attachments}, value.frozen)
        return plain, attachments

    def _offers_in(self, attachment: np.ndarray[Any, Any]) -> list[Offer]:
        with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
            offers: list[Offer] = _OFFERS.decode(attachment.tobytes())
            if all(offer.machine.fits(len(self._job_inputs.features)) for offer in offers):
                return offers
        raise OpError(public("the baselines in an update are damaged"))

    def _result(self, sent: Arrays, histograms: np.ndarray[Any, Any], attachments: Arrays) -> Arrays:
        offers = [offer for name in sorted(attachments) for offer in self._offers_in(attachments[name])]
        if len(offers) > MAX_LEARNED_MACHINES:
            raise OpError(public(f"a model holds up to {MAX_LEARNED_MACHINES} machines; train one for each site"))
        model = FleetSums(self._job_inputs).baselines(_sums_in(sent), histograms, offers)
        return Arrays({BASELINES_TENSOR: _as_tensor(replace(model, slots=tuple(sorted(map(int, attachments)))))})


def _as_weights(sums: Mapping[str, Any], examples: float) -> Arrays:
    """Return the sums as means, which fit under a mask. The protocols need one tensor that counts as trained."""
    means = {name: total / examples for name, total in sums.items()} | {"examples": np.array([examples])}
    return Arrays({"unused": np.zeros(1)} | {f"{SIDECAR_PREFIX}F64/{name}": mean for name, mean in means.items()})


def _sums_in(weights: Arrays) -> Arrays:
    means = extras_of(weights)
    sums = Arrays({name: mean * means["examples"][0] for name, mean in means.items()})
    if not (all((abs(total) < 1e100).all() for total in sums.values()) and 0.5 < sums["machines"][0] < 1e9):
        raise OpError(
            public("the nodes' sums cannot come from any examples, so a node is faulty; run the job again without it")
        )
    return sums


def _as_tensor(value: object) -> np.ndarray[Any, Any]:
    return np.frombuffer(msgspec.msgpack.encode(value), np.uint8)
