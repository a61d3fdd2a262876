"""The base class of the loggers that copy a training job's per-round metrics to an experiment tracker such as MLflow.

fogctl passes a logger each status of the job that it gets from the coordinator. The logger writes each complete round
once, even if it is started again for the same job.
"""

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
    """The value of one metric in one round."""

    name: str
    value: float
    round: int
    timestamp: float
    """Unix time, in seconds."""


def require_library(extra: str) -> None:
    """Raise ConfigError if a tracker's library is missing. The library, its pip extra and the option share one name."""
    if find_spec(extra) is None:
        raise ConfigError(f'--{extra} needs its library: pip install "foglearn[{extra}]"')


def run_name(status: JobStatus) -> str:
    """Return a name such as 'digits-20261224-231500'.

    It includes the time of submission in UTC, because the name of a removed job may be used again.
    """
    return f"{status.job}-{datetime.fromtimestamp(status.submitted_at, UTC):%Y%m%d-%H%M%S}"


class RoundLogger(ABC):
    """Writes a job's rounds to one run of an experiment tracker.

    `location` tells the user where to find the run. `last_logged_round` is the last round that the run already has.
    """

    def __init__(self, location: str, last_logged_round: int) -> None:
        self.location = location
        self.last_logged_round = last_logged_round

    def log(self, status: JobStatus) -> None:
        """Write the rounds that are new in this status.

        It stops at the first round whose `counted` is "pending", which means that some node has not yet reported the
        bytes and the energy that it used in that round.
        """
        unlogged_rounds = (round_info for round_info in status.history if round_info.round > self.last_logged_round)
        new_rounds = list(takewhile(lambda round_info: round_info.counted != "pending", unlogged_rounds))
        if not new_rounds:
            return
        started_at = status.started_at or status.submitted_at
        scalars = []
        for round_info in new_rounds:
            # `wall_s` is the time from the job's start to this round. The result must not lie in the future.
            timestamp = min(started_at + round_info.wall_s, status.now)
            for name, value in round_metrics(round_info).items():
                if value is not None:
                    scalars.append(Scalar(name, value, round_info.round, timestamp))
        self.write(scalars)
        self.last_logged_round = new_rounds[-1].round

    @abstractmethod
    def write(self, scalars: Sequence[Scalar]) -> None: ...

    @abstractmethod
    def close(self, status: JobStatus) -> None:
        """Finish logging. `status` is the job's latest known status."""
