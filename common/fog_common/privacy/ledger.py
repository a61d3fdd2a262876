"""A node's record of the differential privacy (ε) that jobs have spent on each of its data sets.

A ledger is the file `ledgers/DATA.jsonl` in the node's state folder, where DATA names the data set. It lies outside the
folders of all jobs, so that the node's budget for a data set holds across jobs. Its first line names the format, and
each further line is a `LedgerEntry`. Entries are never removed.
"""

from __future__ import annotations

import fcntl
import os
import shlex
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Annotated, Final, Literal, Protocol
from urllib.parse import quote, unquote

import msgspec
from msgspec import Meta, Struct

from fog_common.errors import FogError, Refused
from fog_common.privacy.accountant import Charge, compute_epsilon
from fog_common.privacy.budget import DEFAULT_DELTA, PrivacyBudget
from fog_common.system.durable_files import sync_folder, write_durably
from fog_common.wire.security.privacy import PrivacyLedgerState, Unit
from fog_common.wire.types import MAX_ITEMS, MAX_SAFE_INTEGER, NonNegativeInt, PositiveRatio

HEADER: Final = {"foglearn_ledger": 1}

Purpose = Literal["training", "evaluation", "final_evaluation"]


class LedgerEntry(Struct, frozen=True, omit_defaults=True):
    """The privacy cost of one training or evaluation, as `steps` steps with noise `sigma` and sampling `rate`."""

    job: str
    """The job's name and the time of its submission."""
    round: NonNegativeInt
    """The round of a training, or 0 for an evaluation."""
    unit: Unit
    """What the noise protects: each single "row", or all data of the "node"."""
    sigma: Annotated[float, Meta(ge=1e-3, le=1e9)]
    rate: PositiveRatio
    steps: Annotated[int, Meta(ge=1, le=MAX_SAFE_INTEGER)]
    purpose: Purpose = "training"

    @property
    def charge(self) -> Charge:
        """The entry in the form from which the privacy accountant computes ε."""
        return Charge(self.sigma, self.rate, self.steps)


_decoder: Final = msgspec.json.Decoder(LedgerEntry)


def epsilon_spent(entries: Iterable[LedgerEntry], delta: float) -> float:
    return compute_epsilon((entry.charge for entry in entries), delta)


class LedgerStore(Protocol):
    """The ledgers of one node, by data set."""

    def locked(self) -> AbstractContextManager[object]:
        """Return a context in which the workers of other jobs cannot add entries."""
        ...

    def read(self, dataset: str) -> list[LedgerEntry] | None:
        """Return the entries, or None if there is no ledger. Raise Refused if it is damaged."""
        ...

    def append(self, dataset: str, entry: LedgerEntry) -> None:
        """Add an entry durably, and create the ledger if need be. Raise OSError if the write fails."""
        ...


def missing_ledger_message(dataset: str) -> str:
    return (
        f"data set {dataset} has a privacy budget, but its ledger is missing; restore it from a backup, "
        f"or if nothing was spent yet, run `fog-agent ledger --config FILE --create {shlex.quote(dataset)}` on the node"
    )


class MemoryLedgerStore:
    """A `LedgerStore` that keeps nothing on disk."""

    def __init__(self) -> None:
        self.entries: dict[str, list[LedgerEntry]] = {}

    def locked(self) -> AbstractContextManager[object]:
        return nullcontext()

    def read(self, dataset: str) -> list[LedgerEntry] | None:
        return self.entries.get(dataset)

    def append(self, dataset: str, entry: LedgerEntry) -> None:
        self.entries[dataset] = [*self.entries.get(dataset, ()), entry]


class FolderLedgerStore:
    """The ledgers on a node's disk. Workers share them under a lock on the folder."""

    def __init__(self, state_dir: Path) -> None:
        self.folder = state_dir / "ledgers"

    def path(self, dataset: str) -> Path:
        return self.folder / f"{quote(dataset, safe='')}.jsonl"

    @contextmanager
    def locked(self) -> Iterator[None]:
        self.folder.mkdir(exist_ok=True)
        folder_fd = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.flock(folder_fd, fcntl.LOCK_EX)
            yield
        finally:
            os.close(folder_fd)

    def create(self, dataset: str) -> bool:
        """Create an empty ledger, or return False if one exists. The caller must hold the lock."""
        if self.path(dataset).exists():
            return False
        write_durably(self.path(dataset), msgspec.json.encode(HEADER) + b"\n")
        sync_folder(self.folder.parent)
        return True

    def read(self, dataset: str) -> list[LedgerEntry] | None:
        path = self.path(dataset)
        try:
            lines = _drop_torn_line(path.read_bytes()).removeprefix(BOM_UTF8).splitlines()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise Refused(
                f"the privacy ledger {path} cannot be read: {error.strerror}; give it to the agent's user"
            ) from None
        entries = []
        line_number = 1
        try:
            if not lines or msgspec.json.decode(lines[0]) != HEADER:
                raise ValueError
            for line_number, line in enumerate(lines[1:], 2):  # noqa: B007 - the error names it
                if line.strip():
                    entries.append(_decoder.decode(line))
        except (msgspec.MsgspecError, ValueError, RecursionError):
            raise Refused(
                f"line {line_number} of the privacy ledger {path} is damaged, or of a newer foglearn; "
                "repair it from a backup, or upgrade"
            ) from None
        return entries

    def append(self, dataset: str, entry: LedgerEntry) -> None:
        self.create(dataset)
        with open(self.path(dataset), "r+b") as file:
            complete_lines = _drop_torn_line(file.read())
            file.seek(len(complete_lines))
            file.truncate()
            separator = b"" if complete_lines.endswith(b"\n") else b"\n"
            file.write(separator + msgspec.json.encode(entry) + b"\n")
            file.flush()
            os.fsync(file.fileno())

    def states(self, budgets: Mapping[str, PrivacyBudget]) -> tuple[PrivacyLedgerState, ...]:
        """Summarise each ledger. One that is damaged, or missing despite a budget, is reported with an error."""
        states: list[PrivacyLedgerState] = []
        datasets_with_ledger = [unquote(path.stem) for path in self.folder.glob("*.jsonl")]
        for dataset in sorted({*budgets, *datasets_with_ledger}):
            budget = budgets.get(dataset)
            limit = None if budget is None else budget.epsilon
            delta = DEFAULT_DELTA if budget is None else budget.delta
            try:
                if (entries := self.read(dataset)) is None:
                    raise Refused(missing_ledger_message(dataset))
            except FogError as error:
                states.append(PrivacyLedgerState(dataset, "row", 0.0, delta, 0, limit, str(error)))
                continue
            entries_by_unit: dict[Unit, list[LedgerEntry]] = {}
            if limit or not entries:  # a budget, which is per row, or an empty ledger is reported even if unspent
                entries_by_unit["row"] = []
            for entry in entries:
                entries_by_unit.setdefault(entry.unit, []).append(entry)
            for unit, unit_entries in entries_by_unit.items():
                epsilon = min(epsilon_spent(unit_entries, delta), MAX_SAFE_INTEGER)  # finite, so it can be reported
                job_count = len({entry.job for entry in unit_entries})
                unit_limit = limit if unit == "row" else None
                states.append(PrivacyLedgerState(dataset, unit, epsilon, delta, job_count, unit_limit))
        return tuple(states[:MAX_ITEMS])


def _drop_torn_line(content: bytes) -> bytes:
    """Drop a last line that a crash has torn. It was never synced, so its training never began."""
    before, newline, last = content.rpartition(b"\n")
    # An entry is a flat JSON object, so a line with its closing brace is complete even without a newline.
    return content if b"}" in last else before + newline
