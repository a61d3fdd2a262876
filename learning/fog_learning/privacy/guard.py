"""Runs the ops of a private job on one node: gives them its secrets, and lets no training or evaluation begin that its ledger has not recorded."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from math import prod
from typing import Any, Final, Protocol, cast

import msgspec
from blake3 import blake3
from msgspec import Struct

from fog_common.disclosure import problem_of, public
from fog_common.errors import FogError, OpError, Refused
from fog_common.privacy.accountant import Charge, epsilon, noise_multiplier
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import Entry, Ledgers, Purpose, missing, spent
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.runtime.machine import Numbers
from fog_common.wire.security.privacy import EPSILON_SPENT
from fog_learning.core.backend import Backend, OpResult
from fog_learning.core.noisy_accuracy import noisy_part
from fog_learning.core.op import FINAL
from fog_learning.core.registry import method_of
from fog_learning.job.privacy import DifferentialPrivacy
from fog_learning.job.sections import JobFile
from fog_learning.privacy.evaluation_plan import planned_evaluations
from fog_learning.privacy.noise import Mechanism, SecretStream
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.strategies.dp_fedavg import PrivateMean

PUBLIC: Final = ("examples", "steps")
"""The numbers of a private training that may leave the node."""
REPEATABLE: Final = 2
"""Newest trainings, and evaluations, whose results are kept, so that repeating them costs nothing."""
UNNAMED: Final = "learner"
"""The ledger of a Learner that asks for no data set by name."""


class PrivateBackend(Backend, Protocol):
    """Its op `train` takes the input `mechanism`. Its op `evaluate_local` gives `examples` and `correct`, which one row changes by at most 1."""

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        """Return the probability with which a row is in a batch, and the steps of one training."""
        ...

    def data_sets(self, slot: int) -> Collection[str]:
        """Return the names of those on which the slot trains, as far as they are known."""
        ...


class _Trained(Struct, frozen=True):
    inputs: bytes
    """Their digest."""
    outputs: dict[str, memoryview]
    numbers: dict[str, float]


class _Evaluated(Struct, frozen=True):
    inputs: bytes
    """Their digest."""
    noise: float
    part: Numbers | None = None
    """None: the evaluation was charged, and has not ended."""


class PrivacyGuard:
    """An OpRunner around the backend. slots: of the whole job. logs: by name, on this node's disk. budgets: of its policy, by data set."""

    def __init__(
        self,
        job: JobFile,
        backend: Backend,
        slots: int,
        secrets: NodeSecrets,
        logs: Callable[[str], TaskLog],
        ledgers: Ledgers,
        budgets: Mapping[str, PrivacyBudget] | None = None,
    ) -> None:
        self._job, self._backend, self._slots, self._method = job, cast(PrivateBackend, backend), slots, method_of(job)
        self._secrets, self._logs, self._ledgers, self._budgets = secrets, logs, ledgers, budgets or {}
        period = job.method.get("period")
        self._trainings = job.train.rounds * (prod(period) if isinstance(period, list) else 1)
        self._evaluations = planned_evaluations(job)
        self.noise: tuple[tuple[float, float], ...] = ()
        """The distinct (sigma, rate) of the entries that the job writes here, from the preflight on. Other threads may read it."""

    def preflight(self, slots: Iterable[int]) -> list[str]:
        """Return why the rest of the job does not fit the budgets of these slots' data; [] if it does."""
        try:
            for slot in slots if (dp := self._job.privacy.dp) else ():
                assert dp
                training = self._entry(dp, slot, 0).charge
                self._record_noise(training, *self._evaluations.values())
                for data, entries in self._read(slot).items():
                    left = max(0, self._trainings - len(self._own(entries, "training")))
                    wanted = [training._replace(steps=training.steps * left)]
                    for purpose, planned in self._evaluations.items():
                        wanted.append(planned._replace(steps=max(0, planned.steps - len(self._own(entries, purpose)))))
                    self._check_budget(data, entries, wanted)
        except FogError as error:
            return [problem_of(error, reads_rows=False)]
        return []

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        job, dp = self._job, self._job.privacy.dp
        if self._method.op(op).secrets:
            inputs = {**inputs, "secrets": self._secrets}
        elif dp and op == "train":
            train = self._train_rows if dp.unit == "row" else self._train_node
            outputs, measured = train(dp, task, inputs, numbers)
            so_far = max(self._committed(dp, entries) for entries in self._read(int(numbers["slot"])).values())
            return outputs, {**{name: measured[name] for name in PUBLIC if name in measured}, EPSILON_SPENT: so_far}
        elif dp and op == "evaluate_local":
            return {}, self._evaluate(dp, task, inputs, numbers)
        elif dp and dp.unit == "node" and op == "combine":
            expected = self._slots if job.participation is None else job.participation.among(self._slots)
            inputs = {**inputs, "rule": PrivateMean(dp.clip, self._entry(dp, 0, 0).sigma, expected, SecretStream(self._secrets.random(32)).normal)}
        return self._backend.run(op, task, inputs, numbers)

    def _train_node(self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        """A repeated round is charged again, because the node cannot know whether the server has published it."""
        if self._charge_training(dp, numbers) is None:
            return dict(inputs), {"examples": 1.0}
        return self._backend.run("train", task, inputs, numbers)

    def _train_rows(self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        """The same inputs get the saved result. Any others get new noise, because the old would cancel out between the two results."""
        backend, log, digest = self._backend, self._logs(f"{task}-dp"), self._digest(inputs, numbers)
        for content in filter(None, map(log.read, log.numbers())):
            if (saved := msgspec.msgpack.decode(content, type=_Trained)).inputs == digest:
                return {name: backend.decode(bytearray(value)) for name, value in saved.outputs.items()}, saved.numbers
        entry = self._charge_training(dp, numbers)
        noise = (0.0, 0.0, backend.poisson_schedule(int(numbers["slot"]))[1]) if entry is None else (entry.sigma, entry.rate, entry.steps)
        outputs, measured = backend.run("train", task, {**inputs, "mechanism": Mechanism(*noise, dp.clip, self._secrets.random(32).hex())}, numbers)
        encoded, number = {name: memoryview(backend.encode(value)) for name, value in outputs.items()}, max(log.numbers(), default=-1) + 1
        log.append(number, msgspec.msgpack.encode(_Trained(digest, encoded, measured)))
        log.trim(number + 1 - REPEATABLE)
        return outputs, measured

    def _evaluate(self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> Numbers:
        """Return a noisy accuracy, or no examples if the job has no such evaluation left. The same inputs get the saved result."""
        purpose: Purpose = "final_evaluation" if FINAL in numbers else "evaluation"
        if (planned := self._evaluations.get(purpose)) is None:
            return {"examples": 0.0}
        log, digest = self._logs(f"{task}-dp-evaluation"), self._digest(inputs, {**numbers, FINAL: purpose})
        records = [msgspec.msgpack.decode(content, type=_Evaluated) for content in map(log.read, log.numbers()) if content]
        saved = next((each for each in reversed(records) if each.inputs == digest), None)
        if saved is None:
            if not self._charge(dp, int(numbers["slot"]), Entry(self._secrets.job, 0, "row", planned.sigma, 1.0, 1, purpose)):
                return {"examples": 0.0}
            saved = _Evaluated(digest, float(SecretStream(self._secrets.random(32)).normal(1)[0]))
            _save(log, saved)
        if saved.part is not None:
            return saved.part
        counts = self._backend.run("evaluate_local", task, inputs, numbers)[1]
        examples = int(counts["examples"])
        part = noisy_part(int(counts["correct"]), examples, planned.sigma, saved.noise) if examples else {"examples": 0.0}
        _save(log, _Evaluated(digest, saved.noise, part))
        return part

    def _digest(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> bytes:
        digest = blake3(repr((sorted(inputs), sorted(numbers.items()))).encode())
        for name in sorted(inputs):
            digest.update(memoryview(self._backend.encode(inputs[name])).toreadonly())
        return digest.digest()

    def _entry(self, dp: DifferentialPrivacy, slot: int, number: int) -> Entry:
        """Sampling of nodes gains nothing, because it is public who trains."""
        rate, steps = self._backend.poisson_schedule(slot) if dp.unit == "row" else (1.0, 1)
        sigma = noise_multiplier(dp.epsilon, dp.delta, rate, steps * self._trainings, tuple(self._evaluations.values()))
        return Entry(self._secrets.job, number, dp.unit, sigma, rate, steps)

    def _charge_training(self, dp: DifferentialPrivacy, numbers: Mapping[str, Any]) -> Entry | None:
        """Record one training. Return None if crashes have used up the job's own ε, so that the node may not look at its rows again."""
        entry = self._entry(dp, slot := int(numbers["slot"]), int(numbers["round"]))
        return entry if self._charge(dp, slot, entry) else None

    def _charge(self, dp: DifferentialPrivacy, slot: int, entry: Entry) -> bool:
        """Add the entry to the ledgers of the slot's data, and return False if the job has no room left for it."""
        try:
            with self._ledgers.locked():
                ledgers = self._read(slot)
                if not all(self._fits_job(dp, entries, entry) for entries in ledgers.values()):
                    return False
                for data, entries in ledgers.items():
                    self._check_budget(data, entries, [entry.charge])
                self._record_noise(entry.charge)
                for data in ledgers:
                    self._ledgers.append(data, entry)
        except OSError as error:
            raise OpError(
                public(f"the privacy ledger cannot be written: {error.strerror}; check the space and the owner of the state folder")
            ) from None
        return True

    def _record_noise(self, *charges: Charge) -> None:
        self.noise = tuple(dict.fromkeys([*self.noise, *((each.sigma, each.rate) for each in charges)]))

    def _fits_job(self, dp: DifferentialPrivacy, entries: list[Entry], entry: Entry) -> bool:
        """Trainings, evaluations and the final evaluation each have a share of ε, and cannot use up another's."""
        if entry.purpose == "training":
            return self._committed(dp, [*entries, entry]) <= dp.epsilon
        return len(self._own(entries, entry.purpose)) < self._evaluations[entry.purpose].steps

    def _committed(self, dp: DifferentialPrivacy, entries: list[Entry]) -> float:
        """Return the ε of the job's trainings so far and of all its evaluations, which count as spent from the start."""
        return epsilon([*(each.charge for each in self._own(entries, "training")), *self._evaluations.values()], dp.delta)

    def _own(self, entries: list[Entry], purpose: Purpose) -> list[Entry]:
        return [each for each in entries if each.job == self._secrets.job and each.purpose == purpose]

    def _read(self, slot: int) -> dict[str, list[Entry]]:
        """A Learner that names no data set may have read any."""
        ledgers = {}
        for data in sorted(self._backend.data_sets(slot) or self._budgets or [UNNAMED]):
            if (entries := self._ledgers.read(data)) is None and data in self._budgets:
                raise Refused(missing(data))
            ledgers[data] = entries or []
        return ledgers

    def _check_budget(self, data: str, entries: list[Entry], wanted: list[Charge]) -> None:
        if (budget := self._budgets.get(data)) is None:
            return
        before = [each for each in entries if each.unit == "row"]
        if (after := epsilon([*(each.charge for each in before), *wanted], budget.delta)) > budget.epsilon:
            raise Refused(
                f"data set {data} has spent ε {spent(before, budget.delta):.3g} of its budget of {budget.epsilon:g}, and this job would take it to "
                f"{after:.3g}; lower privacy.dp.epsilon, leave this node out, or ask its owner to raise policy.privacy_budgets"
            )


def _save(log: TaskLog, evaluation: _Evaluated) -> None:
    """Raise OpError if the disk refuses, since a result that left unsaved could be computed again with the same noise."""
    number = max(log.numbers(), default=-1) + 1
    if not log.append(number, msgspec.msgpack.encode(evaluation)):
        raise OpError("privacy.dp: an evaluation cannot be saved; check the space and the owner of the state folder")
    log.trim(number + 1 - 2 * REPEATABLE)
