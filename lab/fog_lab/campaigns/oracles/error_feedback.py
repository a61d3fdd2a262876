"""The books of the senders of coded updates, in any method: what was computed = what the root counted + residuals + named losses.

Values are known by their content, so that the books follow a task through crashes and moves. A training counts as computed once a Save holds its
residual; any other is made again. A *life* is a line of such residuals from zero on; a lost disk ends it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import product
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.runtime.machine import Blob, Ref
from fog_lab.campaigns.oracles.vectors import TOLERANCE
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.ops import REST
from fog_learning.compression.receipts import Receipts
from fog_learning.compression.vectors import VectorForm, digest_of
from fog_learning.core.arrays import Array, Arrays

CALL: Final = "call"
"""A tensor by which a book tells apart the equal updates and residuals of a sender that has not trained (Residual.full)."""


class CodedOnce(NamedTuple):
    """One run of `code_update`. base, before, after, coded: digests of the model, of the two residuals (0: none) and of the update."""

    task: str
    round: int
    base: int
    before: int
    after: int
    coded: int
    computed: Array
    decoded: Array
    left: float
    """Norm of the new residual."""


class SavedResidual(NamedTuple):
    """A sender's state in a Save. kept: (digest, round, whether it is inside `rest`) of the updates that the sender remembers."""

    rest: Arrays
    kept: list[tuple[int, int, bool]]
    stranded: int
    """As of Residual."""


class SenderBooks:
    def __init__(self, form: VectorForm, late_rounds: int) -> None:
        self._form, self._late_rounds = form, late_rounds
        self.updates: dict[int, CodedOnce] = {}
        """By the digest of the update."""
        self._by_rest: dict[int, CodedOnce] = {}
        self._saved: dict[str, dict[int, SavedResidual]] = {}
        """Task -> digest of a residual -> its newest Save, the newest last."""
        self._inside: dict[int, bool] = {}
        """Digest of an update -> whether it was inside the residual of the last Save that kept it."""

    def coded(self, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        """Note a run of `code_update` with feedback."""
        form = self._form
        known = form.unpack(inputs["known"])[0] if "known" in inputs else None
        once = CodedOnce(
            task,
            int(numbers["round"]),
            digest_of(inputs["reference"]),
            digest_of(inputs["rest"]) if "rest" in inputs else 0,
            digest_of(outputs["rest"]),
            digest_of(outputs["coded"]),
            form.vector(inputs["weights"]).astype(np.float64) - form.vector(inputs["reference"]),
            form.unpack(outputs["coded"].only({CALL}, inside=False), None, known)[0].astype(np.float64),
            float(np.linalg.norm(outputs["rest"][REST])),
        )
        self.updates[once.coded] = self._by_rest[once.after] = once

    def saved(self, task: str, residual: Residual, blobs: Mapping[str, memoryview]) -> None:
        """Note a Save that is on a disk with these blobs."""

        def value(ref: Ref) -> Arrays:
            assert isinstance(ref, Blob)
            return Arrays.decode(blobs[ref.digest])

        if residual.rest is not None:
            rest, saves = value(residual.rest), self._saved.setdefault(task, {})
            saves.pop(digest_of(rest), None)
            kept = [(digest_of(value(sent.coded)), sent.round, sent.inside) for sent in residual.sent]
            saves[digest_of(rest)] = SavedResidual(rest, kept, residual.stranded)
            self._inside |= {digest: inside for digest, _, inside in kept}

    def verify(self, counted: Counter[int], bases: Collection[int], named: Receipts | None, dropped: Collection[float] = ()) -> list[str]:
        """counted: digests of the updates in the final weights. bases: of the models that the root has sent on its way to these weights.

        named: the root's account of lost residuals; None if it keeps none. dropped: norms of the root's own ones that are lost.
        """
        violations = [f"{self._title(digest)} is counted {times} times" for digest, times in counted.items() if times > 1]
        unclaimed, lost, overtaken = set(counted), [], 0
        for task, saves in self._saved.items():
            followed = False
            for age, life in enumerate(self._lives(saves)):
                mine = unclaimed & {once.coded for once in life}
                unclaimed -= mine
                last, told = saves[life[-1].after], life[-1].base in bases
                if age and not told:  # the sender's disk and the root's past are both lost, so that no task can name the stranded updates
                    last = last._replace(stranded=life[-1].round)
                violations += self._balance(task, life, last, mine, told)
                lost += [[once.left for once in life]] if age else []
                overtaken += followed and bool(mine)
                followed |= bool(mine)
        violations += [f"{self._title(digest)} is counted, and no checkpoint holds its residual" for digest in unclaimed]
        return violations + ([] if named is None else _unnamed(named, lost, overtaken, dropped))

    def _lives(self, saves: Mapping[int, SavedResidual]) -> Iterator[list[CodedOnce]]:
        """The newest first."""
        passed: set[int] = set()
        for digest in reversed(list(saves)):
            if digest not in passed:
                life = [self._by_rest[digest]]
                while life[-1].before:
                    life.append(self._by_rest[life[-1].before])
                passed |= {once.after for once in life}
                yield life[::-1]

    def _balance(self, task: str, life: list[CodedOnce], last: SavedResidual, counted: set[int], told: bool) -> list[str]:
        """The residual includes the updates whose fate the sender has not heard yet, which its next update would add or take out.

        told: the call of the last update came from the final root's past, and has told the fate of all that could count no more.
        """
        unheard = [(digest, number, -1 if inside else 1) for digest, number, inside in last.kept if inside == (digest in counted)]
        residual = last.rest[REST] + sum(sign * self.updates[digest].decoded for digest, _, sign in unheard)
        settled = counted | {digest for digest, _, _ in last.kept}
        stranded = [once for once in life if once.round <= last.stranded and once.coded not in settled and not self._inside.get(once.coded)]
        computed = sum(once.computed for once in life) - sum(once.decoded for once in stranded)
        error = float(np.linalg.norm(computed - residual - sum(self.updates[digest].decoded for digest in counted)) / np.linalg.norm(computed))
        violations = [f"{task}, rounds {life[0].round} to {life[-1].round}: the test oracle is off by {error:.3g}"] if error > TOLERANCE else []
        if told:
            wrong = [digest for digest, number, _ in unheard if number < life[-1].round - self._late_rounds]
            violations += [f"{self._title(digest)} is {'counted and' if digest in counted else 'neither counted nor'} returned" for digest in wrong]
        return violations

    def _title(self, digest: int) -> str:
        return f"the update of {self.updates[digest].task} in round {self.updates[digest].round}"


def _unnamed(named: Receipts, lost: list[list[float]], overtaken: int, dropped: Collection[float]) -> list[str]:
    """lost: norms of the residuals of each life that a disk has ended. overtaken: lives among them of which, and after which, an update counts.

    The root knows a residual by the last update that it has heard.
    """
    losses = named.losses - len(dropped)
    if not overtaken <= losses <= len(lost):
        return [
            f"{named.losses} lost residuals are named; the root has lost {len(dropped)}, the senders {len(lost)}, of which it must know {overtaken}"
        ]
    choices = (choice for choice in product(*([0.0, *norms] for norms in lost)) if np.count_nonzero(choice) == losses)
    if not any(abs(sum(choice) + sum(dropped) - named.lost) <= TOLERANCE * named.lost for choice in choices):
        return [f"the lost residuals are named with the norm {named.lost:.6g}, which they never had"]
    return []
