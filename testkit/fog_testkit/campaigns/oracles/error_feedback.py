"""The test oracle that checks error feedback, in any compressed method, after a simulation with injected faults.

Every weight change that a sender has computed must be counted (aggregated into the model) by the root, the server, or
still be in the sender's residual, or be reported as lost. Values are identified by the digest of their content, so the
oracle can follow a sender through crashes and moves to other nodes. A round of training is included only once a
checkpoint holds its residual, since a crash before that makes the sender repeat it.

A chain is a sequence of residuals, each derived from the one before, that starts from zero. It ends if the sender loses
its disk. If the root does not count an update, the sender returns it, that is, adds it back to its residual. An update
is stranded if it was neither counted nor returned, and the sender no longer has it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import product
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.runtime.machine import Blob, Ref
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.ops import RESIDUAL_KEY
from fog_learning.compression.receipts import ReceiptTracker
from fog_learning.compression.vectors import VectorLayout, digest_of
from fog_learning.core.arrays import Array, Arrays
from fog_testkit.campaigns.oracles.vectors import TOLERANCE

CALL_TENSOR: Final = "call"
"""An extra tensor that tells apart the identical updates and residuals of a sender that has skipped training.

See `Residual.should_skip_training`.
"""


class EncodingRecord(NamedTuple):
    """One run of `code_update`, the computation that compresses an update.

    `base`, `previous_residual`, `new_residual` and `coded` are the digests of the model, the two residuals and the
    compressed update. `previous_residual` is 0 if there was none. `computed` is the change that training made, and
    `decoded` what the compressed update conveys.
    """

    task: str
    round: int
    base: int
    previous_residual: int
    new_residual: int
    coded: int
    computed: Array
    decoded: Array
    residual_norm: float
    """Norm of the new residual."""


class SavedResidual(NamedTuple):
    """A sender's state in a checkpoint.

    `retained_updates` holds (digest, round, whether it is in the residual) for each update that the sender still has.
    """

    residual: Arrays
    retained_updates: list[tuple[int, int, bool]]
    stranded: int
    """The last round whose updates may be stranded, from `Residual.lost_up_to_round`."""


class ErrorFeedbackOracle:
    """Records the senders' compressed updates and checkpoints, and checks each sender's balance.

    `form` flattens a model into a vector, and `late_rounds` is how many rounds late an update may still count.
    """

    def __init__(self, form: VectorLayout, late_rounds: int) -> None:
        self._form = form
        self._late_rounds = late_rounds
        self.updates: dict[int, EncodingRecord] = {}
        """By the digest of the update."""
        self._by_residual: dict[int, EncodingRecord] = {}
        self._saved_residuals: dict[str, dict[int, SavedResidual]] = {}
        """For each task, the newest checkpoint of each residual by its digest. The newest residual comes last."""
        self._is_in_residual: dict[int, bool] = {}
        """For each update's digest, whether it was in the residual at the last checkpoint that retained it."""

    def record_encoding(
        self, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any], outputs: Mapping[str, Any]
    ) -> None:
        """Record a run of `code_update` with error feedback.

        Among its inputs, `reference` and `weights` are the model before and after training, `rest` the residual, and
        `known` the last change of the model, which some codecs need. It outputs the new `rest` and the `coded` update.
        """
        layout = self._form
        known_vector = layout.unpack(inputs["known"])[0] if "known" in inputs else None
        encoding = EncodingRecord(
            task,
            int(params["round"]),
            digest_of(inputs["reference"]),
            digest_of(inputs["rest"]) if "rest" in inputs else 0,
            digest_of(outputs["rest"]),
            digest_of(outputs["coded"]),
            layout.flatten(inputs["weights"]).astype(np.float64) - layout.flatten(inputs["reference"]),
            # Decode the update without CALL_TENSOR, which is no part of the model.
            layout.unpack(outputs["coded"].only({CALL_TENSOR}, inside=False), None, known_vector)[0].astype(np.float64),
            float(np.linalg.norm(outputs["rest"][RESIDUAL_KEY])),
        )
        self.updates[encoding.coded] = self._by_residual[encoding.new_residual] = encoding

    def record_checkpoint(self, task: str, residual: Residual, blobs: Mapping[str, memoryview]) -> None:
        """Record a sender's checkpoint. `blobs` holds the stored tensors on its disk, by digest."""

        def decode_ref(ref: Ref) -> Arrays:
            assert isinstance(ref, Blob)
            return Arrays.decode(blobs[ref.digest])

        if residual.values is not None:
            residual_value = decode_ref(residual.values)
            checkpoints = self._saved_residuals.setdefault(task, {})
            checkpoints.pop(digest_of(residual_value), None)
            retained_updates = [
                (digest_of(decode_ref(sent.coded)), sent.round, sent.in_residual) for sent in residual.sent_updates
            ]
            checkpoints[digest_of(residual_value)] = SavedResidual(
                residual_value, retained_updates, residual.lost_up_to_round
            )
            self._is_in_residual |= {digest: is_in_residual for digest, _, is_in_residual in retained_updates}

    def verify(
        self,
        counted: Counter[int],
        bases: Collection[int],
        receipts: ReceiptTracker | None,
        root_lost_norms: Collection[float] = (),
    ) -> list[str]:
        """Check the balance of every sender, and return the violations.

        Args:
            counted: The digests of the updates in the final weights.
            bases: The digests of the models that the root sent on its way to those weights.
            receipts: The root's account of lost residuals, or None if it keeps none.
            root_lost_norms: The norms of the residuals that the root itself has lost.
        """
        violations = [
            f"{self._describe_update(digest)} is counted {times} times"
            for digest, times in counted.items()
            if times > 1
        ]
        unclaimed = set(counted)
        lost_norms = []
        overtaken = 0
        for task, checkpoints in self._saved_residuals.items():
            newer_chain_counted = False
            for age, chain in enumerate(self._residual_chains(checkpoints)):
                counted_in_chain = unclaimed & {encoding.coded for encoding in chain}
                unclaimed -= counted_in_chain
                last = checkpoints[chain[-1].new_residual]
                on_final_branch = chain[-1].base in bases
                ended_by_lost_disk = age > 0
                if ended_by_lost_disk and not on_final_branch:
                    # The sender lost its disk and the root rolled back, so nobody knows which updates are stranded.
                    last = last._replace(stranded=chain[-1].round)
                violations += self._balance_violations(task, chain, last, counted_in_chain, on_final_branch)
                if ended_by_lost_disk:
                    lost_norms.append([encoding.residual_norm for encoding in chain])
                if counted_in_chain:
                    if newer_chain_counted:
                        overtaken += 1
                    newer_chain_counted = True
        violations += [
            f"{self._describe_update(digest)} is counted, and no checkpoint holds its residual" for digest in unclaimed
        ]
        if receipts is not None:
            violations += _unreported_loss_violations(receipts, lost_norms, overtaken, root_lost_norms)
        return violations

    def _residual_chains(self, checkpoints: Mapping[int, SavedResidual]) -> Iterator[list[EncodingRecord]]:
        """Yield a sender's chains of residuals, the newest chain first."""
        visited: set[int] = set()
        for digest in reversed(list(checkpoints)):
            if digest not in visited:
                chain = [self._by_residual[digest]]
                while chain[-1].previous_residual:
                    chain.append(self._by_residual[chain[-1].previous_residual])
                visited |= {encoding.new_residual for encoding in chain}
                yield chain[::-1]

    def _balance_violations(
        self, task: str, chain: list[EncodingRecord], last: SavedResidual, counted: set[int], on_final_branch: bool
    ) -> list[str]:
        """Check that one chain's counted updates and last residual add up to what it computed.

        The residual is first corrected for updates whose fate the sender has not learned yet, as its next update would
        do.

        `on_final_branch` means that the last update was based on an ancestor of the final weights. The sender has then
        been told the fate of every update that can no longer count.
        """
        # A counted update that is in the residual must leave it, and an uncounted one that is outside must enter it.
        unconfirmed = [
            (digest, round_number, -1 if is_in_residual else 1)
            for digest, round_number, is_in_residual in last.retained_updates
            if is_in_residual == (digest in counted)
        ]
        residual = last.residual[RESIDUAL_KEY] + sum(
            sign * self.updates[digest].decoded for digest, _, sign in unconfirmed
        )
        counted_or_retained = counted | {digest for digest, _, _ in last.retained_updates}
        stranded = [
            encoding
            for encoding in chain
            if encoding.round <= last.stranded
            and encoding.coded not in counted_or_retained
            and not self._is_in_residual.get(encoding.coded)
        ]
        computed = sum(encoding.computed for encoding in chain) - sum(encoding.decoded for encoding in stranded)
        counted_sum = sum(self.updates[digest].decoded for digest in counted)
        error = float(np.linalg.norm(computed - residual - counted_sum) / np.linalg.norm(computed))
        violations = []
        if error > TOLERANCE:
            violations.append(
                f"{task}, rounds {chain[0].round} to {chain[-1].round}: the test oracle is off by {error:.3g}"
            )
        if on_final_branch:
            oldest_open_round = chain[-1].round - self._late_rounds
            for digest, round_number, _ in unconfirmed:
                if round_number < oldest_open_round:
                    fate = "counted and" if digest in counted else "neither counted nor"
                    violations.append(f"{self._describe_update(digest)} is {fate} returned")
        return violations

    def _describe_update(self, digest: int) -> str:
        return f"the update of {self.updates[digest].task} in round {self.updates[digest].round}"


def _unreported_loss_violations(
    receipts: ReceiptTracker, lost_norms: list[list[float]], overtaken: int, root_lost_norms: Collection[float]
) -> list[str]:
    """Check the root's account of lost residuals against the residuals that were really lost.

    `lost_norms` holds the residuals' norms for each chain that a lost disk ended. Any of them may be the reported one,
    because the root knows a residual only from the last update that it received.

    `overtaken` is the number of those chains that the root must know about, because it counted an update both from the
    chain and from a later one.
    """
    reported_sender_losses = receipts.lost_residual_count - len(root_lost_norms)
    if not overtaken <= reported_sender_losses <= len(lost_norms):
        return [
            (
                f"{receipts.lost_residual_count} lost residuals are named; the root has lost {len(root_lost_norms)}, "
                f"the senders {len(lost_norms)}, of which it must know {overtaken}"
            )
        ]
    # A choice takes one norm from each chain whose loss was reported, and 0 from the others.
    choices = (
        choice
        for choice in product(*([0.0, *norms] for norms in lost_norms))
        if np.count_nonzero(choice) == reported_sender_losses
    )
    if not any(
        abs(sum(choice) + sum(root_lost_norms) - receipts.lost_norm) <= TOLERANCE * receipts.lost_norm
        for choice in choices
    ):
        return [f"the lost residuals are named with the norm {receipts.lost_norm:.6g}, which they never had"]
    return []
