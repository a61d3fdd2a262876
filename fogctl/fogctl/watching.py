"""Following a job on the screen."""

from __future__ import annotations

import time
from collections.abc import Callable

from fog_common.wire.api.jobs import JobStatus
from fogctl.show.output import Output
from fogctl.show.watch import Watch
from foglearn import job_polling


def follow(
    client: job_polling.Asks,
    job: str,
    out: Output,
    *,
    at_most_s: float | None = None,
    known: JobStatus | None = None,
    on_status: Callable[[JobStatus], None] = lambda status: None,
    clock: Callable[[], float] = time.monotonic,
    pause: Callable[[float], None] = time.sleep,
) -> JobStatus:
    """Show a job until it has ended. known: see Watch. The rest is as in `foglearn.job_polling.follow`."""
    with Watch(out, known=known) as watch:

        def show(status: JobStatus) -> None:
            watch.show(status)
            on_status(status)

        return job_polling.follow(client, job, show, at_most_s=at_most_s, clock=clock, pause=pause)
