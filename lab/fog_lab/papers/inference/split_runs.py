"""The measurements of the experiment `split-inference`, which send requests to serving jobs on a testbed.

A route is the text that says which blocks run on which node. Each answer is compared with that of the unsplit model.
"""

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
"""The time between two simulated requests."""
TOLERANCE: Final = {"float32": 1e-5, "float16": 1e-2, "int8": 3e-2}
"""The allowed error of an answer for each activation encoding, as a share of its largest score."""
ADAPTATION_TIMEOUT_S: Final = 90.0
"""Longest wait for a cut to move."""
SECONDS_PER_LINK: Final = 5.0
"""How long requests continue on a link, after any change of route, before the route is recorded."""


class OptionMetrics(Struct, frozen=True):
    """The measurements of one serving option (`way`) over one link."""

    link: str
    way: ServingOption
    taken: str
    """The route in use at the end, as ModelSplitInfo reports it."""
    requests: int
    wrong: int
    """The number of requests whose answer was missing or differed from the unsplit model's."""
    seconds: float
    """The median latency."""
    request_bytes: float
    """The median of the bytes that cross the device's link while a request is in flight."""
    predicted_s: float | None = None
    """The latency that the coordinator predicts for one image, which the job's status calls `row_s`."""
    all_bytes: float | None = None
    """This and the following fields exist only in the simulator. Each is a total, including link probes and heartbeats,
    divided by the number of requests. `_j` stands for joules.
    """
    device_j: float | None = None
    all_j: float | None = None
    tail_j: float | None = None
    """The energy of the device's radio staying awake after transfers. Neither `device_j` nor `all_j` includes it."""


class CutChange(Struct, frozen=True):
    """How `auto` reacted to a change of link. `taken` is the route that it ended with."""

    link: str
    after_s: float | None
    """The seconds until the status showed another route, or None if it did not within ADAPTATION_TIMEOUT_S."""
    taken: str


class AdaptationMetrics(Struct, frozen=True):
    """How an `auto` job followed a sequence of links, and how many of its answers were missing or wrong."""

    first: str
    """The route on the first link."""
    moves: list[CutChange]
    requests: int
    wrong: int


class _RequestSender:
    """Sends requests to one job, each with a different image, and records the answers, latencies and bytes."""

    def __init__(self, testbed: Testbed, model: str, option: ServingOption, job: str) -> None:
        self._testbed = testbed
        self._model = model
        self._option = option
        self.job = job
        self._latencies_s: list[float] = []
        self._bytes: list[int] = []
        self.answers: list[Array | None] = []

    def send_request(self, timed: bool = True) -> None:
        testbed = self._testbed
        image = synthetic_image(self._model, len(self.answers))
        bytes_before = testbed.link_bytes()
        started_at = testbed.now()
        self.answers.append(testbed.infer(self.job, image))
        if timed:
            self._latencies_s.append(testbed.now() - started_at)
            self._bytes.append(testbed.link_bytes() - bytes_before)

    def count_wrong_answers(self) -> int:
        onnx_session = ProbeSession(export_of(self._model).full_model_bytes)
        tolerance = TOLERANCE[self._option.activations]
        expected = (
            onnx_session.run({"input": synthetic_image(self._model, index)})[0] for index in range(len(self.answers))
        )
        return sum(
            not is_close(answer, scores, tolerance) for answer, scores in zip(self.answers, expected, strict=True)
        )

    def metrics(self, link: str) -> OptionMetrics:
        split_info = self._testbed.current_cut(self.job)
        route, predicted_s = ("", None) if split_info is None else (split_info.taken, split_info.row_s)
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
    """Measure an option alone on a simulated fleet, so that no other job adds bytes or joules."""
    testbed = SimTestbed(model, link, option.entry)  # `entry` is the node that receives the requests
    sender = _RequestSender(testbed, model, option, *_submit_and_settle(testbed, [option]))

    def send_requests(count: int, timed: bool) -> None:
        for _ in range(count):
            due = testbed.now() + REQUEST_PERIOD_S
            sender.send_request(timed)
            testbed.wait(due - testbed.now())

    send_requests(WARM_UP_REQUESTS, timed=False)
    totals_before = testbed.totals()
    send_requests(requests, timed=True)
    all_bytes, device_j, all_j, tail_j = (
        (after - before) / requests for before, after in zip(totals_before, testbed.totals(), strict=True)
    )
    return replace(sender.metrics(link), all_bytes=all_bytes, device_j=device_j, all_j=all_j, tail_j=tail_j)


def measure_interleaved(
    open_testbed: OpenTestbed, model: str, links: Sequence[str], options: Sequence[ServingOption], iterations: int
) -> list[OptionMetrics]:
    """Measure all options side by side with interleaved requests, so that a busy machine slows them equally.

    The `auto` jobs are submitted again for each link.
    """
    metrics: list[OptionMetrics] = []
    fixed_options = [option for option in options if option.cut != AUTO]
    auto_options = [option for option in options if option.cut == AUTO]
    with open_testbed(model) as testbed:
        jobs = dict(zip(fixed_options, _submit_and_settle(testbed, fixed_options), strict=True))
        for link in links:
            testbed.set_link(link)
            jobs |= zip(auto_options, _submit_and_settle(testbed, auto_options), strict=True)
            senders = [_RequestSender(testbed, model, option, jobs[option]) for option in options]
            for iteration in range(WARM_UP_REQUESTS + iterations):
                for index in np.random.default_rng(iteration).permutation(len(senders)):
                    senders[index].send_request(timed=iteration >= WARM_UP_REQUESTS)
            metrics += [sender.metrics(link) for sender in senders]
            for option in auto_options:
                testbed.cancel(jobs[option])
    return metrics


def measure_adaptation(open_testbed: OpenTestbed, model: str, links: Sequence[str]) -> AdaptationMetrics:
    """Send continuous requests to a default job with `cut: auto` while its link changes through `links`."""
    option = ServingOption(AUTO)
    changes = []
    with open_testbed(model) as testbed:
        testbed.set_link(links[0])
        sender = _RequestSender(testbed, model, option, *_submit_and_settle(testbed, [option]))

        def send_requests_for(seconds: float) -> str:
            deadline = testbed.now() + seconds
            while testbed.now() < deadline:
                sender.send_request()
            split_info = testbed.current_cut(sender.job)
            return split_info.taken if split_info is not None else ""

        first_route = route = send_requests_for(SECONDS_PER_LINK)
        for link in links[1:]:
            testbed.set_link(link)
            previous_route = route
            started_at = testbed.now()
            while route in (previous_route, "") and testbed.now() < started_at + ADAPTATION_TIMEOUT_S:
                route = send_requests_for(POLL_INTERVAL_S)
            after_s = None if route in (previous_route, "") else testbed.now() - started_at
            route = send_requests_for(SECONDS_PER_LINK)
            changes.append(CutChange(link, after_s, route))
    return AdaptationMetrics(first_route, changes, len(sender.answers), sender.count_wrong_answers())


@contextmanager
def open_simulated_testbed(model: str) -> Iterator[Testbed]:
    """Yield a simulated testbed whose device starts on a LAN."""
    yield SimTestbed(model, "lan")


def _submit_and_settle(testbed: Testbed, options: Sequence[ServingOption]) -> list[str]:
    """Submit the jobs and wait until each has settled, which means that it uses the cut point chosen for it.

    Raise TimedOut after SETTLE_TIMEOUT_S.
    """
    jobs = [testbed.submit(option) for option in options]
    deadline = testbed.now() + SETTLE_TIMEOUT_S
    for option, job in zip(options, jobs, strict=True):
        while (split_info := testbed.current_cut(job)) is None or not split_info.settled:
            if testbed.now() >= deadline:
                raise TimedOut(f"{option.title}: the job {job} has no settled cut after {SETTLE_TIMEOUT_S:g} s")
            testbed.wait(POLL_INTERVAL_S)
    return jobs
