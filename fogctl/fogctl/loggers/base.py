"""What all loggers do: they write each complete round of a job once, however often they are started."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import UTC, datetime
from importlib.util import find_spec
from itertools import takewhile
from typing import NamedTuple

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import JobStatus
from fogctl.show.history import round_metrics


class Scalar(NamedTuple):
    name: str
    value: float
    round: int
    timestamp: float
    """Seconds since 1970."""


def require_library(extra: str) -> None:
    """ConfigError if the library is missing; library, extra and option have the same name."""
    if find_spec(extra) is None:
        raise ConfigError(f'--{extra} needs its library: pip install "foglearn[{extra}]"')


def run_name(status: JobStatus) -> str:
    """'digits-20261224-231500', with the time of the submit in UTC: a removed job's name may be used again."""
    return f"{status.job}-{datetime.fromtimestamp(status.submitted_at, UTC):%Y%m%d-%H%M%S}"


class RoundLogger(ABC):
    """One run of a tracking tool. place: where it is, for a person. newest: the last round that it has."""

    def __init__(self, location: str, last_logged_round: int) -> None:
        self.location, self.last_logged_round = location, last_logged_round

    def log(self, status: JobStatus) -> None:
        """Write the new rounds of a status, up to the first whose bytes are still to be reported."""
        new_rounds = list(
            takewhile(
                lambda entry: entry.counted != "pending",
                (entry for entry in status.history if entry.round > self.last_logged_round),
            )
        )
        if not new_rounds:
            return
        started_at = status.started_at or status.submitted_at
        values = (
            (entry, name, value)
            for entry in new_rounds
            for name, value in round_metrics(entry).items()
            if value is not None
        )
        self.write(
            [
                Scalar(name, value, entry.round, min(started_at + entry.wall_s, status.now))
                for entry, name, value in values
            ]
        )
        self.last_logged_round = new_rounds[-1].round

    @abstractmethod
    def write(self, scalars: Sequence[Scalar]) -> None: ...

    @abstractmethod
    def close(self, status: JobStatus) -> None:
        """Write nothing more. status: the newest that is known."""
