"""Runs the ops of a private job on one node: gives them its secrets, and lets no training begin that its ledger has not recorded."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from math import prod
from typing import Any, Final, Protocol, cast

import msgspec
from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import FogError, OpError, Refused
from fog_common.privacy.accountant import noise_multiplier
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import Entry, Ledgers, missing, spent
from fog_common.runtime.task_log import TaskLog
from fog_common.wire.privacy import EPSILON_SPENT
from fog_learning.core.backend import Backend, OpResult
from fog_learning.core.registry import method_of
from fog_learning.job.privacy import DifferentialPrivacy
from fog_learning.job.sections import JobFile
from fog_learning.privacy.noise import Mechanism, SecretStream
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.strategies.private import PrivateMean

PUBLIC: Final = ("examples", "steps")
"""The numbers of a private training that may leave the node."""
REPEATABLE: Final = 2
"""Newest trainings whose results are kept, so that repeating them costs nothing."""
UNNAMED: Final = "learner"
"""The ledger of a Learner that asks for no data set by name."""


class PrivateBackend(Backend, Protocol):
    """Its op `train` takes the input `mechanism`."""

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

    def preflight(self, slots: Iterable[int]) -> list[str]:
        """Return why the rest of the job does not fit the budgets of these slots' data; [] if it does."""
        try:
            for slot in slots if (dp := self._job.privacy.dp) else ():
                assert dp
                entry = self._entry(dp, slot, 0)
                for data, entries in self._read(slot).items():
                    left = max(0, self._trainings - len(self._own(entries)))
                    self._check_budget(data, entries, replace(entry, steps=entry.steps * left))
        except FogError as error:
            return [str(error)]
        return []

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        job, dp = self._job, self._job.privacy.dp
        if self._method.op(op).secrets:
            inputs = {**inputs, "secrets": self._secrets}
        elif dp and op == "train":
            train = self._train_rows if dp.unit == "row" else self._train_node
            outputs, measured = train(dp, task, inputs, numbers)
            so_far = max(spent(self._own(entries), dp.delta) for entries in self._read(int(numbers["slot"])).values())
            return outputs, {**{name: measured[name] for name in PUBLIC if name in measured}, EPSILON_SPENT: so_far}
        elif dp and dp.unit == "node" and op == "combine":
            expected = self._slots if job.participation is None else job.participation.among(self._slots)
            inputs = {**inputs, "rule": PrivateMean(dp.clip, self._entry(dp, 0, 0).sigma, expected, SecretStream(self._secrets.random(32)).normal)}
        return self._backend.run(op, task, inputs, numbers)

    def _train_node(self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        """A repeated round is charged again, because the node cannot know whether the server has published it."""
        if self._charge(dp, numbers) is None:
            return dict(inputs), {"examples": 1.0}
        return self._backend.run("train", task, inputs, numbers)

    def _train_rows(self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        """The same inputs get the saved result. Any others get new noise, because the old would cancel out between the two results."""
        backend, log, digest = self._backend, self._logs(f"{task}-dp"), blake3(repr((sorted(inputs), sorted(numbers.items()))).encode())
        for name in sorted(inputs):
            digest.update(memoryview(backend.encode(inputs[name])).toreadonly())
        for content in filter(None, map(log.read, log.numbers())):
            if (saved := msgspec.msgpack.decode(content, type=_Trained)).inputs == digest.digest():
                return {name: backend.decode(bytearray(value)) for name, value in saved.outputs.items()}, saved.numbers
        entry = self._charge(dp, numbers)
        noise = (0.0, 0.0, backend.poisson_schedule(int(numbers["slot"]))[1]) if entry is None else (entry.sigma, entry.rate, entry.steps)
        outputs, measured = backend.run("train", task, {**inputs, "mechanism": Mechanism(*noise, dp.clip, self._secrets.random(32).hex())}, numbers)
        encoded, number = {name: memoryview(backend.encode(value)) for name, value in outputs.items()}, max(log.numbers(), default=-1) + 1
        log.append(number, msgspec.msgpack.encode(_Trained(digest.digest(), encoded, measured)))
        log.trim(number + 1 - REPEATABLE)
        return outputs, measured

    def _entry(self, dp: DifferentialPrivacy, slot: int, number: int) -> Entry:
        """Sampling of nodes gains nothing, because it is public who trains."""
        rate, steps = self._backend.poisson_schedule(slot) if dp.unit == "row" else (1.0, 1)
        return Entry(self._secrets.job, number, dp.unit, noise_multiplier(dp.epsilon, dp.delta, rate, steps * self._trainings), rate, steps)

    def _charge(self, dp: DifferentialPrivacy, numbers: Mapping[str, Any]) -> Entry | None:
        """Record one training. Return None if crashes have used up the job's own ε, so that the node may not look at its rows again."""
        entry = self._entry(dp, slot := int(numbers["slot"]), int(numbers["round"]))
        try:
            with self._ledgers.locked():
                ledgers = self._read(slot)
                if any(spent([*self._own(entries), entry], dp.delta) > dp.epsilon for entries in ledgers.values()):
                    return None
                for data, entries in ledgers.items():
                    self._check_budget(data, entries, entry)
                for data in ledgers:
                    self._ledgers.append(data, entry)
        except OSError as error:
            raise OpError(f"the privacy ledger cannot be written: {error.strerror}; check the space and the owner of the state folder") from None
        return entry

    def _own(self, entries: list[Entry]) -> list[Entry]:
        return [each for each in entries if each.job == self._secrets.job]

    def _read(self, slot: int) -> dict[str, list[Entry]]:
        """A Learner that names no data set may have read any."""
        ledgers = {}
        for data in sorted(self._backend.data_sets(slot) or self._budgets or [UNNAMED]):
            if (entries := self._ledgers.read(data)) is None and data in self._budgets:
                raise Refused(missing(data))
            ledgers[data] = entries or []
        return ledgers

    def _check_budget(self, data: str, entries: list[Entry], wanted: Entry) -> None:
        if (budget := self._budgets.get(data)) is None:
            return
        before = [each for each in entries if each.unit == "row"]
        if (after := spent([*before, wanted], budget.delta)) > budget.epsilon:
            raise Refused(
                f"data set {data} has spent ε {spent(before, budget.delta):.3g} of its budget of {budget.epsilon:g}, and this job would take it to "
                f"{after:.3g}; lower privacy.dp.epsilon, leave this node out, or ask its owner to raise policy.privacy_budgets"
            )
