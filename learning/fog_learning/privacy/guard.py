"""Enforce a node's differential privacy (DP) budgets on the ops of a job.

DP protects either each row, by DP-SGD on the node, or each node, by noise that the server adds to the mean of the
updates. sigma is the noise multiplier, and rate the probability that a row is in a batch.

Evaluations get a fixed share of the job's budget ε. Their cost is a `Charge(sigma, sample_rate, steps)`, which stands
for `steps` runs of the Gaussian mechanism.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from math import prod, sqrt
from typing import Any, Final, Protocol, cast

import msgspec
from blake3 import blake3
from msgspec import Struct, field

from fog_common.disclosure import problem_of, public
from fog_common.errors import FogError, OpError, Refused
from fog_common.privacy.accountant import Charge, compute_epsilon, noise_multiplier
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import LedgerEntry, LedgerStore, Purpose, epsilon_spent, missing_ledger_message
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.runtime.machine import Metrics
from fog_common.wire.security.privacy import EPSILON_SPENT
from fog_learning.core.backend import Backend, OpResult
from fog_learning.core.evaluation.noisy_accuracy import noisy_partial_result
from fog_learning.core.op import FINAL_EVALUATION_PARAM
from fog_learning.core.registry import method_of
from fog_learning.job.privacy import DifferentialPrivacy
from fog_learning.job.sections import JobFile
from fog_learning.privacy.noise import DpSgdMechanism, SecretStream
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.strategies.dp_fedavg import PrivateMean

EVALUATION_BUDGET_SHARE: Final = 0.1
"""The evaluations' share of the job's budget in Rényi DP. It raises the noise of training by at most about 5 %."""


PUBLIC_METRICS: Final = ("examples", "steps")
"""The metrics of a private training that may leave the node."""
CACHED_RESULTS: Final = 2
"""How many of the newest trainings, and of the newest evaluations, are saved so that repeating them costs no budget."""
DEFAULT_LEDGER_NAME: Final = "learner"
"""The name of the privacy ledger for a Learner that asks for no data set by name."""


class PrivateBackend(Backend, Protocol):
    """A backend that can train and evaluate with differential privacy.

    Its op `train` takes the DP-SGD settings as the input `mechanism`. Its op `evaluate_local` reports `examples` and
    `correct`, each of which one row changes by at most 1.
    """

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        """Return the probability with which a row is in a batch, and the steps of one training."""
        ...

    def data_sets(self, slot: int) -> Collection[str]:
        """Return the names of the data sets on which the slot trains, as far as they are known."""
        ...


class _SavedTraining(Struct, frozen=True):
    """The result of a private training, kept on disk under the digest of its inputs."""

    input_digest: bytes = field(name="inputs")
    outputs: dict[str, memoryview]
    metrics: dict[str, float] = field(name="numbers")


class _SavedEvaluation(Struct, frozen=True):
    """The noise and the result of a private evaluation, kept on disk under the digest of its inputs."""

    input_digest: bytes = field(name="inputs")
    noise: float
    noisy_metrics: Metrics | None = field(default=None, name="part")
    """The result, or None if the evaluation has been charged but has not ended."""


class PrivacyGuard:
    """Wraps a backend, passes the node's secrets to the ops that need them, and charges every private use of data.

    Each data set has a ledger on this node, which lists the privacy cost of everything computed from it. `preflight`
    checks that the rest of the job fits the budgets. After that, no private training or evaluation reads a row before
    its charge is in the ledgers.

    With row-level privacy, results are saved on disk, so an op that is repeated with the same inputs after a crash
    returns the same result at no cost. Any other repetition is charged again. Once the job's ε is used up, the node no
    longer trains on its rows.

    Args:
        slots: The number of slots in the whole job.
        logs: Opens a log on this node's disk by name.
        budgets: The privacy budgets in the node's policy, by data set.
        ledger_names: For each data set that shares a ledger and its budget with others, the name of that ledger.
    """

    def __init__(
        self,
        job: JobFile,
        backend: Backend,
        slots: int,
        secrets: NodeSecrets,
        logs: Callable[[str], TaskLog],
        ledgers: LedgerStore,
        budgets: Mapping[str, PrivacyBudget] | None = None,
        ledger_names: Mapping[str, str] | None = None,
    ) -> None:
        self._job = job
        self._backend = cast(PrivateBackend, backend)
        self._slot_count = slots
        self._method = method_of(job)
        self._secrets = secrets
        self._open_log = logs
        self._ledgers = ledgers
        self._budgets = budgets or {}
        self._ledger_names = ledger_names or {}
        # In an aggregation tree, `period` lists for each layer how many rounds it runs per round of the layer above.
        period = job.method.get("period")
        self._planned_trainings = job.train.rounds * (prod(period) if isinstance(period, list) else 1)
        self._planned_evaluations = planned_evaluations(job)
        self.noise: tuple[tuple[float, float], ...] = ()
        """The distinct (sigma, rate) of the job's ledger entries, first set by `preflight`. Other threads read it."""

    def preflight(self, slots: Iterable[int]) -> list[str]:
        """Check before training starts that the rest of the job fits the budgets of these slots' data.

        Return the reasons why it does not, or [] if it does.
        """
        dp = self._job.privacy.dp
        if not dp:
            return []
        try:
            for slot in slots:
                training_charge = self._training_entry(dp, slot, 0).charge
                self._record_noise(training_charge, *self._planned_evaluations.values())
                for dataset_name, entries in self._read_ledgers(slot).items():
                    finished_trainings = len(self._entries_of_job(entries, "training"))
                    remaining_trainings = max(0, self._planned_trainings - finished_trainings)
                    new_charges = [training_charge._replace(steps=training_charge.steps * remaining_trainings)]
                    for purpose, planned in self._planned_evaluations.items():
                        finished_evaluations = len(self._entries_of_job(entries, purpose))
                        new_charges.append(planned._replace(steps=max(0, planned.steps - finished_evaluations)))
                    self._check_budget(dataset_name, entries, new_charges)
        except FogError as error:
            return [problem_of(error, reads_rows=False)]
        return []

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        """Run an op with the secrets, the noise and the ledger entries that it needs."""
        dp = self._job.privacy.dp
        # The secrets are the node's keys and its source of private randomness. An op declares whether it needs them.
        if self._method.op(op).secrets:
            inputs = {**inputs, "secrets": self._secrets}
        elif dp and op == "train":
            train = self._train_with_row_dp if dp.unit == "row" else self._train_with_node_dp
            outputs, metrics = train(dp, task, inputs, params)
            ledgers = self._read_ledgers(int(params["slot"]))
            epsilon_so_far = max(self._committed_epsilon(dp, entries) for entries in ledgers.values())
            public_metrics: Metrics = {name: metrics[name] for name in PUBLIC_METRICS if name in metrics}
            return outputs, {**public_metrics, EPSILON_SPENT: epsilon_so_far}
        elif dp and op == "evaluate_local":
            return {}, self._evaluate(dp, task, inputs, params)
        elif dp and dp.unit == "node" and op == "combine":  # the server's aggregation of a round's updates
            sampling = self._job.participation
            expected_updates = self._slot_count if sampling is None else sampling.sample_size(self._slot_count)
            sigma = self._training_entry(dp, slot=0, round_number=0).sigma
            draw_noise = SecretStream(self._secrets.random_bytes(32)).normal
            inputs = {**inputs, "rule": PrivateMean(dp.clip, sigma, expected_updates, draw_noise)}
        return self._backend.run(op, task, inputs, params)

    def _train_with_node_dp(
        self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> OpResult:
        """Charge and train. A repeated round is charged again, because the server may already have published it.

        Once the job's ε is used up, the weights are returned untrained, as an update of one example.
        """
        if self._charge_training(dp, params) is None:
            return dict(inputs), {"examples": 1.0}
        return self._backend.run("train", task, inputs, params)

    def _train_with_row_dp(
        self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> OpResult:
        """Train with DP-SGD, or return the saved result if the inputs are the same.

        Other inputs get new noise, because the old noise would cancel out between the two results.
        """
        backend = self._backend
        log = self._open_log(f"{task}-dp")
        digest = self._input_digest(inputs, params)
        for content in filter(None, map(log.read, log.entry_numbers())):
            saved = msgspec.msgpack.decode(content, type=_SavedTraining)
            if saved.input_digest == digest:
                return {name: backend.decode(bytearray(value)) for name, value in saved.outputs.items()}, saved.metrics
        entry = self._charge_training(dp, params)
        if entry is None:  # the budget is used up, so train at a rate of 0, which reads no row
            sigma = rate = 0.0
            _, steps = backend.poisson_schedule(int(params["slot"]))
        else:
            sigma, rate, steps = entry.sigma, entry.rate, entry.steps
        mechanism = DpSgdMechanism(sigma, rate, steps, dp.clip, self._secrets.random_bytes(32).hex())
        outputs, metrics = backend.run("train", task, {**inputs, "mechanism": mechanism}, params)
        encoded = {name: memoryview(backend.encode(value)) for name, value in outputs.items()}
        record_number = max(log.entry_numbers(), default=-1) + 1
        log.append(record_number, msgspec.msgpack.encode(_SavedTraining(digest, encoded, metrics)))
        log.trim(record_number + 1 - CACHED_RESULTS)
        return outputs, metrics

    def _evaluate(
        self, dp: DifferentialPrivacy, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> Metrics:
        """Return a noisy accuracy, or zero examples if the job has no evaluation of this kind left.

        The same inputs get the saved result.
        """
        purpose: Purpose = "final_evaluation" if FINAL_EVALUATION_PARAM in params else "evaluation"
        if (planned := self._planned_evaluations.get(purpose)) is None:
            return {"examples": 0.0}
        log = self._open_log(f"{task}-dp-evaluation")
        digest = self._input_digest(inputs, {**params, FINAL_EVALUATION_PARAM: purpose})
        records = [
            msgspec.msgpack.decode(content, type=_SavedEvaluation)
            for content in map(log.read, log.entry_numbers())
            if content
        ]
        saved = next((record for record in reversed(records) if record.input_digest == digest), None)
        if saved is None:
            slot = int(params["slot"])
            # An evaluation is entered under round 0, as one Gaussian mechanism on all rows.
            entry = LedgerEntry(self._secrets.job, 0, "row", planned.sigma, rate=1.0, steps=1, purpose=purpose)
            if not self._charge(dp, slot, entry):
                return {"examples": 0.0}
            saved = _SavedEvaluation(digest, float(SecretStream(self._secrets.random_bytes(32)).normal(1)[0]))
            _save_evaluation(log, saved)
        if saved.noisy_metrics is not None:
            return saved.noisy_metrics
        _, counts = self._backend.run("evaluate_local", task, inputs, params)
        examples = int(counts["examples"])
        if examples:
            noisy_metrics = noisy_partial_result(int(counts["correct"]), examples, planned.sigma, saved.noise)
        else:
            noisy_metrics = {"examples": 0.0}
        _save_evaluation(log, _SavedEvaluation(digest, saved.noise, noisy_metrics))
        return noisy_metrics

    def _input_digest(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> bytes:
        digest = blake3(repr((sorted(inputs), sorted(params.items()))).encode())
        for name in sorted(inputs):
            digest.update(memoryview(self._backend.encode(inputs[name])).toreadonly())
        return digest.digest()

    def _training_entry(self, dp: DifferentialPrivacy, slot: int, round_number: int) -> LedgerEntry:
        """Return the ledger entry of one training.

        Client sampling gives no privacy amplification, because it is public which nodes train.
        """
        rate, steps = self._backend.poisson_schedule(slot) if dp.unit == "row" else (1.0, 1)
        sigma = noise_multiplier(
            dp.epsilon, dp.delta, rate, steps * self._planned_trainings, tuple(self._planned_evaluations.values())
        )
        return LedgerEntry(self._secrets.job, round_number, dp.unit, sigma, rate, steps)

    def _charge_training(self, dp: DifferentialPrivacy, params: Mapping[str, Any]) -> LedgerEntry | None:
        """Record one training and return its entry.

        Return None if crashes have used up the job's ε, so that the node may not read its rows again.
        """
        slot = int(params["slot"])
        entry = self._training_entry(dp, slot, int(params["round"]))
        return entry if self._charge(dp, slot, entry) else None

    def _charge(self, dp: DifferentialPrivacy, slot: int, entry: LedgerEntry) -> bool:
        """Add the entry to the ledgers of the slot's data, and return False if the job has no room left for it."""
        try:
            with self._ledgers.locked():
                ledgers = self._read_ledgers(slot)
                if not all(self._fits_job_budget(dp, entries, entry) for entries in ledgers.values()):
                    return False
                for dataset_name, entries in ledgers.items():
                    self._check_budget(dataset_name, entries, [entry.charge])
                self._record_noise(entry.charge)
                for dataset_name in ledgers:
                    self._ledgers.append(dataset_name, entry)
        except OSError as error:
            raise OpError(
                # `public` marks a text as free of private data.
                public(
                    f"the privacy ledger cannot be written: {error.strerror}; "
                    "check the space and the owner of the state folder"
                )
            ) from None
        return True

    def _record_noise(self, *charges: Charge) -> None:
        self.noise = tuple(dict.fromkeys([*self.noise, *((charge.sigma, charge.sample_rate) for charge in charges)]))

    def _fits_job_budget(self, dp: DifferentialPrivacy, entries: list[LedgerEntry], entry: LedgerEntry) -> bool:
        """Whether the entry fits its share of ε.

        Trainings, evaluations and the final evaluation each have their own share.
        """
        if entry.purpose == "training":
            return self._committed_epsilon(dp, [*entries, entry]) <= dp.epsilon
        return len(self._entries_of_job(entries, entry.purpose)) < self._planned_evaluations[entry.purpose].steps

    def _committed_epsilon(self, dp: DifferentialPrivacy, entries: list[LedgerEntry]) -> float:
        """Return the ε of the job's trainings so far and of all planned evaluations, which count as already spent."""
        training_charges = [entry.charge for entry in self._entries_of_job(entries, "training")]
        return compute_epsilon([*training_charges, *self._planned_evaluations.values()], dp.delta)

    def _entries_of_job(self, entries: list[LedgerEntry], purpose: Purpose) -> list[LedgerEntry]:
        return [entry for entry in entries if entry.job == self._secrets.job and entry.purpose == purpose]

    def _read_ledgers(self, slot: int) -> dict[str, list[LedgerEntry]]:
        """Return the ledger of each data set of the slot. A Learner that names none may have read any with a budget."""
        ledgers = {}
        dataset_names = self._backend.data_sets(slot) or self._budgets or [DEFAULT_LEDGER_NAME]
        for dataset_name in sorted({self._ledger_names.get(name, name) for name in dataset_names}):
            entries = self._ledgers.read(dataset_name)
            if entries is None and dataset_name in self._budgets:
                raise Refused(missing_ledger_message(dataset_name))
            ledgers[dataset_name] = entries or []
        return ledgers

    def _check_budget(self, dataset_name: str, entries: list[LedgerEntry], new_charges: list[Charge]) -> None:
        if (budget := self._budgets.get(dataset_name)) is None:
            return
        row_entries = [entry for entry in entries if entry.unit == "row"]
        epsilon_after = compute_epsilon([*(entry.charge for entry in row_entries), *new_charges], budget.delta)
        if epsilon_after > budget.epsilon:
            raise Refused(
                f"data set {dataset_name} has spent ε {epsilon_spent(row_entries, budget.delta):.3g} of "
                f"its budget of {budget.epsilon:g}, and this job would take it to {epsilon_after:.3g}; "
                "lower privacy.dp.epsilon, leave this node out, or ask its owner to raise policy.privacy_budgets"
            )


def _save_evaluation(log: TaskLog, evaluation: _SavedEvaluation) -> None:
    """Save an evaluation, or raise OpError if the disk refuses.

    If a result left the node unsaved, it could be computed again with the same noise.
    """
    record_number = max(log.entry_numbers(), default=-1) + 1
    if not log.append(record_number, msgspec.msgpack.encode(evaluation)):
        raise OpError("privacy.dp: an evaluation cannot be saved; check the space and the owner of the state folder")
    # Each evaluation has two records, one with its noise and one with its result.
    log.trim(record_number + 1 - 2 * CACHED_RESULTS)


def planned_evaluations(job: JobFile) -> dict[Purpose, Charge]:
    """Return the noise and the number of one node's evaluations, or {} if the job does not evaluate privately.

    The final evaluation gets half of the share and the earlier ones divide the rest, so the error bar of the final
    result does not grow with the number of rounds.
    """
    dp = job.privacy.per_row_dp
    if dp is None or not job.evaluates_privately:
        return {}
    # A run costs Rényi DP in proportion to 1/sigma², so a fraction f of a budget needs 1/sqrt(f) times the noise.
    sigma = noise_multiplier(dp.epsilon, dp.delta, sample_rate=1.0, steps=1) / sqrt(EVALUATION_BUDGET_SHARE)
    earlier_evaluations = (job.train.rounds - 1) // job.evaluation.every
    if not earlier_evaluations:
        return {"final_evaluation": Charge(sigma, 1.0, 1)}
    return {
        "final_evaluation": Charge(sigma * sqrt(2), 1.0, 1),
        "evaluation": Charge(sigma * sqrt(2 * earlier_evaluations), 1.0, earlier_evaluations),
    }
