"""The two rounds of the model `baseline`, for readings and for photos.

The fleet's sums travel as a weighted mean, like those of any model from sums. The machines' own baselines cannot be added
up. Each node attaches them to its last update as a tensor with a name of its own, and the ops that combine updates pass
these on. So they go up a star or a tree with the round, and never down to other nodes.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

import msgspec
import numpy as np
from msgspec.structs import replace

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_common.wire.control.preflight_findings import ClassSet
from fog_common.wire.data.baselines import MAX_LEARNED_MACHINES, MachinePlace
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.array_backend import ArrayBackendDefaults, run_numpy_op
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.registry import method_of
from fog_learning.job.privacy import MAX_MASKED_BUFFER
from fog_learning.job.sections import JobFile
from fog_learning.strategies.custom import SIDECAR_PREFIX, UntrainedNames, extras_of
from fog_learning.strategies.update_checks import require_matching_tensors
from fog_learning.training.backends.sums import TOO_FAR_FOR_MASKS

_ATTACHMENT: Final = re.compile(r"\+[0-9]{1,6}")
"""An attachment is named after its slot."""
OfferT = TypeVar("OfferT")


class BaselineRounds(ArrayBackendDefaults, ABC, Generic[OfferT]):
    """An offer is what a node attaches for one of its machines."""

    _offers: msgspec.msgpack.Decoder[Any]
    _result_tensor: str
    untrained_tensors: frozenset[str] = UntrainedNames()
    classes: ClassSet | None = ClassSet(0, 0)
    """It has none, but the notes on the data travel with them."""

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

    @property
    def _job_inputs(self) -> Inputs:
        if self._inputs is None:
            raise OpError(public("the nodes have not agreed on the model's inputs yet"))
        return self._inputs

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self._slots = dict(slots)
        self._inputs = inputs or self._inputs

    def initial_arrays(self) -> Arrays:
        return _as_weights(self._empty_sums(), 1.0)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float64)

    @abstractmethod
    def count_rows(self, slot: int) -> int: ...

    @abstractmethod
    def _empty_sums(self) -> Mapping[str, Any]: ...

    @abstractmethod
    def _local_sums(self, slot: int, first: Arrays | None) -> tuple[Mapping[str, Any], list[OfferT]]:
        """In the last round, `first` has the totals of the first."""

    @abstractmethod
    def _is_valid(self, offer: OfferT) -> bool: ...

    @abstractmethod
    def _join(self, first: Arrays, second: Mapping[str, Any], offers: list[OfferT]) -> msgspec.Struct: ...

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
            return {"weights": self._result(plain["weights"], totals, attachments)}, {}
        outputs, metrics = run_numpy_op(self, op_spec, task, plain, params)
        if attachments:
            outputs = {key: Arrays(value | attachments, value.frozen) for key, value in outputs.items()}
        return outputs, metrics

    def _train(self, received: Arrays, slot: int, is_last: bool) -> OpResult:
        require_matching_tensors(received, self.initial_arrays())
        sums, offers = self._local_sums(slot, _sums_in(received) if is_last else None)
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

    def _offers_in(self, attachment: np.ndarray[Any, Any]) -> list[OfferT]:
        with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
            offers: list[OfferT] = self._offers.decode(attachment.tobytes())
            if all(map(self._is_valid, offers)):
                return offers
        raise OpError(public("the baselines in an update are damaged"))

    def _result(self, sent: Arrays, totals: Mapping[str, Any], attachments: Arrays) -> Arrays:
        offers = [offer for name in sorted(attachments) for offer in self._offers_in(attachments[name])]
        if len(offers) > MAX_LEARNED_MACHINES:
            raise OpError(public(f"a model holds up to {MAX_LEARNED_MACHINES} machines; train one for each site"))
        model = self._join(_sums_in(sent), totals, offers)
        return Arrays({self._result_tensor: _as_tensor(replace(model, slots=tuple(sorted(map(int, attachments)))))})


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
