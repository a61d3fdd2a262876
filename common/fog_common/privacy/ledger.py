"""A node's record of the privacy that was spent: `ledgers/DATA.jsonl` in its state folder, outside all jobs. Entries are never removed.

The first line names the format, and each further one is an `Entry`.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Annotated, Final, Literal, Protocol
from urllib.parse import quote, unquote

import msgspec
from msgspec import Meta, Struct

from fog_common.errors import FogError, Refused
from fog_common.privacy.accountant import Charge, epsilon
from fog_common.privacy.budget import DELTA, PrivacyBudget
from fog_common.system.durable_files import sync_folder, write_durably
from fog_common.wire.security.privacy import LedgerState, Unit
from fog_common.wire.types import FEW, LARGEST, Whole

HEADER: Final = {"foglearn_ledger": 1}

Purpose = Literal["training", "evaluation", "final_evaluation"]


class Entry(Struct, frozen=True, omit_defaults=True):
    """One training or evaluation."""

    job: str
    """Its name and the time of its submission."""
    round: Whole
    """0 for an evaluation."""
    unit: Unit
    sigma: Annotated[float, Meta(ge=1e-3, le=1e9)]
    rate: Annotated[float, Meta(gt=0, le=1)]
    steps: Annotated[int, Meta(ge=1, le=LARGEST)]
    purpose: Purpose = "training"

    @property
    def charge(self) -> Charge:
        return Charge(self.sigma, self.rate, self.steps)


_decoder: Final = msgspec.json.Decoder(Entry)


def spent(entries: Iterable[Entry], delta: float) -> float:
    return epsilon((each.charge for each in entries), delta)


class Ledgers(Protocol):
    """Those of one node, by data set."""

    def locked(self) -> AbstractContextManager[object]:
        """Keep other workers from adding entries."""
        ...

    def read(self, data: str) -> list[Entry] | None:
        """None if there is no ledger. Refused if it is damaged."""
        ...

    def append(self, data: str, entry: Entry) -> None:
        """Add an entry durably, to a new ledger if there is none. OSError if the disk refuses."""
        ...


def missing(data: str) -> str:
    return (
        f"data set {data} has a privacy budget, but its ledger is missing; restore it from a backup, or if nothing was spent yet, "
        f"run `fog-agent ledger --config FILE --create {data}` on the node"
    )


class MemoryLedgers:
    def __init__(self) -> None:
        self.entries: dict[str, list[Entry]] = {}

    def locked(self) -> AbstractContextManager[object]:
        return nullcontext()

    def read(self, data: str) -> list[Entry] | None:
        return self.entries.get(data)

    def append(self, data: str, entry: Entry) -> None:
        self.entries[data] = [*self.entries.get(data, ()), entry]


class LedgerFolder:
    def __init__(self, state_dir: Path) -> None:
        self.folder = state_dir / "ledgers"

    def path(self, data: str) -> Path:
        return self.folder / f"{quote(data, safe='')}.jsonl"

    @contextmanager
    def locked(self) -> Iterator[None]:
        self.folder.mkdir(exist_ok=True)
        folder = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            yield
        finally:
            os.close(folder)

    def create(self, data: str) -> bool:
        """Begin an empty ledger; False if there is one. The caller holds the lock."""
        if self.path(data).exists():
            return False
        write_durably(self.path(data), msgspec.json.encode(HEADER) + b"\n")
        sync_folder(self.folder.parent)
        return True

    def read(self, data: str) -> list[Entry] | None:
        path = self.path(data)
        try:
            lines = _whole_lines(path.read_bytes()).removeprefix(b"\xef\xbb\xbf").splitlines()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise Refused(f"the privacy ledger {path} cannot be read: {error.strerror}; give it to the agent's user") from None
        entries, number = [], 1
        try:
            if not lines or msgspec.json.decode(lines[0]) != HEADER:
                raise ValueError
            for number, line in enumerate(lines[1:], 2):  # noqa: B007 - the error names it
                entries += [_decoder.decode(line)] if line.strip() else []
        except (msgspec.MsgspecError, ValueError, RecursionError):
            raise Refused(
                f"line {number} of the privacy ledger {path} is damaged, or of a newer foglearn; repair it from a backup, or upgrade"
            ) from None
        return entries

    def append(self, data: str, entry: Entry) -> None:
        self.create(data)
        with open(self.path(data), "r+b") as file:
            whole = _whole_lines(file.read())
            file.seek(len(whole))
            file.truncate()
            file.write(b"\n" * (not whole.endswith(b"\n")) + msgspec.json.encode(entry) + b"\n")
            file.flush()
            os.fsync(file.fileno())

    def states(self, budgets: Mapping[str, PrivacyBudget]) -> tuple[LedgerState, ...]:
        """Sum up each ledger, and name those that a budget lacks."""
        states: list[LedgerState] = []
        for data in sorted({*budgets, *(unquote(path.stem) for path in self.folder.glob("*.jsonl"))}):
            limit, delta = (budgets[data].epsilon, budgets[data].delta) if data in budgets else (None, DELTA)
            try:
                if (entries := self.read(data)) is None:
                    raise Refused(missing(data))
            except FogError as error:
                states.append(LedgerState(data, "row", 0.0, delta, 0, limit, str(error)))
                continue
            units: dict[Unit, list[Entry]] = {"row": []} if limit or not entries else {}
            for entry in entries:
                units.setdefault(entry.unit, []).append(entry)
            for unit, own in units.items():
                states.append(
                    LedgerState(data, unit, min(spent(own, delta), LARGEST), delta, len({each.job for each in own}), limit if unit == "row" else None)
                )
        return tuple(states[:FEW])


def _whole_lines(content: bytes) -> bytes:
    """Drop a last line that a crash has torn. It was never synced, so its training never began."""
    before, newline, last = content.rpartition(b"\n")
    return content if b"}" in last else before + newline
