"""Logs the per-round metrics of a training job as TensorBoard scalars, with the round as the step.

If the job's folder already has event files, logging continues after their last round. This needs the pip extra
foglearn[tensorboard], but neither TensorFlow nor torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from tensorboard.backend.event_processing.event_file_loader import EventFileLoader
from tensorboard.summary import Writer

from fog_common.errors import explain_os_error
from fog_common.wire.api.jobs import JobStatus
from fogctl.loggers.base import RoundLogger, Scalar, run_name


class TensorBoardLogger(RoundLogger):
    """Logs to a subfolder of `logdir`. The constructor raises ConfigError if that cannot be written."""

    def __init__(self, logdir: Path, status: JobStatus) -> None:
        folder = logdir / run_name(status)
        with explain_os_error(f"--tensorboard {logdir}", "name a folder that you may write to"):
            folder.mkdir(parents=True, exist_ok=True)
            steps = [
                event.step
                for file in folder.glob("events.out.tfevents.*")
                for event in EventFileLoader(str(file)).Load()
            ]
            self._writer = Writer(str(folder))
        super().__init__(str(folder), max(steps, default=0))

    def write(self, scalars: Sequence[Scalar]) -> None:
        for scalar in scalars:
            self._writer.add_scalar(scalar.name, scalar.value, scalar.round, wall_time=scalar.timestamp)
        self._writer.flush()

    def close(self, status: JobStatus) -> None:
        self._writer.close()
