"""Polls a job and shows its progress on the screen, for the fogctl commands that wait until a job ends."""

from __future__ import annotations

import time
from collections.abc import Callable

from fog_common.wire.api.jobs import JobStatus
from fogctl.show.output import Output
from fogctl.show.watch import JobProgressView
from foglearn import job_polling


def follow_job(
    client: job_polling.RequestClient,
    job: str,
    out: Output,
    *,
    timeout_s: float | None = None,
    initial_status: JobStatus | None = None,
    on_status: Callable[[JobStatus], None] = lambda status: None,
    amend: Callable[[JobStatus], JobStatus] = lambda status: status,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> JobStatus:
    """Show a job until it ends, and return its final status.

    With `initial_status`, the progress lines report only what happens after it. `on_status` is called with each status.
    `amend` may change a status before it is shown. The other arguments are those of
    `foglearn.job_polling.follow_job`.
    """
    with JobProgressView(out, initial_status=initial_status) as view:

        def show(status: JobStatus) -> None:
            view.show(amend(status))
            on_status(status)

        return job_polling.follow_job(client, job, show, timeout_s=timeout_s, clock=clock, sleep=sleep)
