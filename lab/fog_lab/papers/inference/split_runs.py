"""The runs of `split-inference`: requests to real serving jobs on a testbed. Each answer is compared with that of the whole model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import TimedOut
from fog_lab.papers.inference.split_setting import OpenTestbed, ServingOption, Testbed, export_of, synthetic_image
from fog_lab.papers.inference.split_world import SimTestbed
from fog_learning.core.arrays import Array
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.split_settings import AUTO

SETTLE_TIMEOUT_S: Final = 300.0
POLL_INTERVAL_S: Final = 0.5
WARM_UP_REQUESTS: Final = 3
REQUEST_PERIOD_S: Final = 1.0
"""Between two simulated requests."""
TOLERANCE: Final = {"float32": 1e-5, "float16": 1e-2, "int8": 3e-2}
"""Of an answer, as a share of its largest score."""
ADAPTATION_TIMEOUT_S: Final = 90.0
"""Longest wait for a cut to move."""
SECONDS_PER_LINK: Final = 5.0


class OptionMetrics(Struct, frozen=True):
    """Of the requests of one job over one link."""

    link: str
    way: ServingOption
    taken: str
    """As in ModelSplitInfo, at the end."""
    requests: int
    wrong: int
    """Requests without an answer, or with another than the whole model's."""
    seconds: float
    request_bytes: float
    """Both are medians; the bytes pass the device's link while the request is open."""
    predicted_s: float | None = None
    """By the coordinator."""
    all_bytes: float | None = None
    device_j: float | None = None
    all_j: float | None = None
    tail_j: float | None = None
    """Simulated only: sums over the whole time, with probes and heartbeats, for each request. tail_j: of the device's radio, in neither of the others."""


class CutChange(Struct, frozen=True):
    link: str
    after_s: float | None
    """From the change of the link until the status shows another way; None: not within ADAPTATION_TIMEOUT_S."""
    taken: str


class AdaptationMetrics(Struct, frozen=True):
    first: str
    """The way on the first link."""
    moves: list[CutChange]
    requests: int
    wrong: int


class _RequestSender:
    """To one job; no two have the same picture."""

    def __init__(self, testbed: Testbed, model: str, option: ServingOption, job: str) -> None:
        self._testbed, self._model, self._option, self.job = testbed, model, option, job
        self._latencies_s: list[float] = []
        self._bytes: list[int] = []
        self.answers: list[Array | None] = []

    def send_request(self, timed: bool = True) -> None:
        testbed, row = self._testbed, synthetic_image(self._model, len(self.answers))
        bytes_before, started_at = testbed.link_bytes(), testbed.now()
        self.answers.append(testbed.infer(self.job, row))
        if timed:
            self._latencies_s.append(testbed.now() - started_at)
            self._bytes.append(testbed.link_bytes() - bytes_before)

    def count_wrong_answers(self) -> int:
        full_model, tolerance = (
            ProbeSession(export_of(self._model).full_model_bytes),
            TOLERANCE[self._option.activations],
        )
        expected = (
            full_model.run({"input": synthetic_image(self._model, index)})[0] for index in range(len(self.answers))
        )
        return sum(
            not is_close(answer, scores, tolerance) for answer, scores in zip(self.answers, expected, strict=True)
        )

    def metrics(self, link: str) -> OptionMetrics:
        cut = self._testbed.current_cut(self.job)
        route, predicted_s = ("", None) if cut is None else (cut.taken, cut.row_s)
        return OptionMetrics(
            link,
            self._option,
            route,
            len(self.answers),
            self.count_wrong_answers(),
            median(self._latencies_s),
            median(self._bytes),
            predicted_s,
        )


def is_close(answer: Array | None, scores: Array, tolerance: float) -> bool:
    return (
        answer is not None
        and answer.size == scores.size
        and bool(np.abs(answer.ravel() - scores.ravel()).max() <= tolerance * np.abs(scores).max())
    )


def simulate_option(model: str, link: str, option: ServingOption, requests: int) -> OptionMetrics:
    """A fleet with this job alone, so that all bytes and joules are the job's or the agents'."""
    testbed = SimTestbed(model, link, option.entry)
    sender = _RequestSender(testbed, model, option, *_submit_and_settle(testbed, [option]))

    def send_requests(count: int, timed: bool) -> None:
        for _ in range(count):
            due = testbed.now() + REQUEST_PERIOD_S
            sender.send_request(timed)
            testbed.wait(due - testbed.now())

    send_requests(WARM_UP_REQUESTS, timed=False)
    before = testbed.totals()
    send_requests(requests, timed=True)
    all_bytes, device_j, all_j, tail_j = (
        (after - first) / requests for first, after in zip(before, testbed.totals(), strict=True)
    )
    return replace(sender.metrics(link), all_bytes=all_bytes, device_j=device_j, all_j=all_j, tail_j=tail_j)


def measure_interleaved(
    open_testbed: OpenTestbed, model: str, links: Sequence[str], options: Sequence[ServingOption], iterations: int
) -> list[OptionMetrics]:
    """All jobs run side by side and are asked in turns, so that a busy machine slows them alike. `auto` begins anew on each link."""
    metrics: list[OptionMetrics] = []
    fixed_options, auto_options = (
        [option for option in options if option.cut != AUTO],
        [option for option in options if option.cut == AUTO],
    )
    with open_testbed(model) as testbed:
        jobs = dict(zip(fixed_options, _submit_and_settle(testbed, fixed_options), strict=True))
        for link in links:
            testbed.set_link(link)
            jobs |= zip(auto_options, _submit_and_settle(testbed, auto_options), strict=True)
            senders = [_RequestSender(testbed, model, option, jobs[option]) for option in options]
            for iteration in range(WARM_UP_REQUESTS + iterations):
                for index in np.random.default_rng(iteration).permutation(len(senders)):
                    senders[index].send_request(timed=iteration >= WARM_UP_REQUESTS)
            metrics += [each.metrics(link) for each in senders]
            for option in auto_options:
                testbed.cancel(jobs[option])
    return metrics


def measure_adaptation(open_testbed: OpenTestbed, model: str, links: Sequence[str]) -> AdaptationMetrics:
    """One job with `cut: auto` and all defaults gets requests without a pause, while its link changes to each of the others."""
    option, moves = ServingOption(AUTO), []
    with open_testbed(model) as testbed:
        testbed.set_link(links[0])
        sender = _RequestSender(testbed, model, option, *_submit_and_settle(testbed, [option]))

        def send_requests_for(seconds: float) -> str:
            deadline = testbed.now() + seconds
            while testbed.now() < deadline:
                sender.send_request()
            return cut.taken if (cut := testbed.current_cut(sender.job)) is not None else ""

        first_route = route = send_requests_for(SECONDS_PER_LINK)
        for link in links[1:]:
            testbed.set_link(link)
            previous_route, started_at = route, testbed.now()
            while route in (previous_route, "") and testbed.now() < started_at + ADAPTATION_TIMEOUT_S:
                route = send_requests_for(POLL_INTERVAL_S)
            after_s = None if route in (previous_route, "") else testbed.now() - started_at
            moves.append(CutChange(link, after_s, route := send_requests_for(SECONDS_PER_LINK)))
    return AdaptationMetrics(first_route, moves, len(sender.answers), sender.count_wrong_answers())


@contextmanager
def open_simulated_testbed(model: str) -> Iterator[Testbed]:
    """An OpenTestbed."""
    yield SimTestbed(model, "lan")


def _submit_and_settle(testbed: Testbed, options: Sequence[ServingOption]) -> list[str]:
    """Submit the jobs, and wait until each has its cut. TimedOut."""
    jobs, deadline = [testbed.submit(option) for option in options], testbed.now() + SETTLE_TIMEOUT_S
    for option, job in zip(options, jobs, strict=True):
        while (cut := testbed.current_cut(job)) is None or not cut.settled:
            if testbed.now() >= deadline:
                raise TimedOut(f"{option.title}: the job {job} has no settled cut after {SETTLE_TIMEOUT_S:g} s")
            testbed.wait(POLL_INTERVAL_S)
    return jobs
