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
from fog_lab.papers.inference.split_setting import OpenTestbed, ServedWay, Testbed, export_of, picture
from fog_lab.papers.inference.split_world import SimTestbed
from fog_learning.core.arrays import Array
from fog_learning.serving.export.trial_run import TrialSession
from fog_learning.serving.inference.split_settings import AUTO

SETTLE_S: Final = 300.0
LOOK_S: Final = 0.5
WARM_UP: Final = 3
PERIOD_S: Final = 1.0
"""Between two simulated requests."""
TOLERANCE: Final = {"float32": 1e-5, "float16": 1e-2, "int8": 3e-2}
"""Of an answer, as a share of its largest score."""
FOLLOW_S: Final = 90.0
"""Longest wait for a cut to move."""
STAY_S: Final = 5.0


class WayFigures(Struct, frozen=True):
    """Of the requests of one job over one link."""

    link: str
    way: ServedWay
    taken: str
    """As in CutShown, at the end."""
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


class CutMove(Struct, frozen=True):
    link: str
    after_s: float | None
    """From the change of the link until the status shows another way; None: not within FOLLOW_S."""
    taken: str


class FollowFigures(Struct, frozen=True):
    first: str
    """The way on the first link."""
    moves: list[CutMove]
    requests: int
    wrong: int


class _Requests:
    """To one job; no two have the same picture."""

    def __init__(self, bed: Testbed, model: str, way: ServedWay, job: str) -> None:
        self._bed, self._model, self._way, self.job = bed, model, way, job
        self._seconds: list[float] = []
        self._bytes: list[int] = []
        self.answers: list[Array | None] = []

    def ask(self, timed: bool = True) -> None:
        bed, row = self._bed, picture(self._model, len(self.answers))
        passed, began = bed.link_bytes(), bed.now()
        self.answers.append(bed.ask(self.job, row))
        if timed:
            self._seconds.append(bed.now() - began)
            self._bytes.append(bed.link_bytes() - passed)

    def wrong(self) -> int:
        whole, tolerance = TrialSession(export_of(self._model).whole), TOLERANCE[self._way.activations]
        expected = (whole.run({"input": picture(self._model, number)})[0] for number in range(len(self.answers)))
        return sum(not is_close(answer, scores, tolerance) for answer, scores in zip(self.answers, expected, strict=True))

    def figures(self, link: str) -> WayFigures:
        cut = self._bed.cut(self.job)
        taken, predicted_s = ("", None) if cut is None else (cut.taken, cut.row_s)
        return WayFigures(link, self._way, taken, len(self.answers), self.wrong(), median(self._seconds), median(self._bytes), predicted_s)


def is_close(answer: Array | None, scores: Array, tolerance: float) -> bool:
    return (
        answer is not None and answer.size == scores.size and bool(np.abs(answer.ravel() - scores.ravel()).max() <= tolerance * np.abs(scores).max())
    )


def simulated(model: str, link: str, way: ServedWay, requests: int) -> WayFigures:
    """A fleet with this job alone, so that all bytes and joules are the job's or the agents'."""
    bed = SimTestbed(model, link, way.entry)
    asked = _Requests(bed, model, way, *_settled(bed, [way]))

    def ask(count: int, timed: bool) -> None:
        for _ in range(count):
            due = bed.now() + PERIOD_S
            asked.ask(timed)
            bed.wait(due - bed.now())

    ask(WARM_UP, timed=False)
    before = bed.totals()
    ask(requests, timed=True)
    all_bytes, device_j, all_j, tail_j = ((after - first) / requests for first, after in zip(before, bed.totals(), strict=True))
    return replace(asked.figures(link), all_bytes=all_bytes, device_j=device_j, all_j=all_j, tail_j=tail_j)


def in_turns(open_testbed: OpenTestbed, model: str, links: Sequence[str], ways: Sequence[ServedWay], turns: int) -> list[WayFigures]:
    """All jobs run side by side and are asked in turns, so that a busy machine slows them alike. `auto` begins anew on each link."""
    figures: list[WayFigures] = []
    fixed, free = [way for way in ways if way.cut != AUTO], [way for way in ways if way.cut == AUTO]
    with open_testbed(model) as bed:
        jobs = dict(zip(fixed, _settled(bed, fixed), strict=True))
        for link in links:
            bed.set_link(link)
            jobs |= zip(free, _settled(bed, free), strict=True)
            asked = [_Requests(bed, model, way, jobs[way]) for way in ways]
            for turn in range(WARM_UP + turns):
                for index in np.random.default_rng(turn).permutation(len(asked)):
                    asked[index].ask(timed=turn >= WARM_UP)
            figures += [each.figures(link) for each in asked]
            for way in free:
                bed.cancel(jobs[way])
    return figures


def followed(open_testbed: OpenTestbed, model: str, links: Sequence[str]) -> FollowFigures:
    """One job with `cut: auto` and all defaults gets requests without a pause, while its link changes to each of the others."""
    way, moves = ServedWay(AUTO), []
    with open_testbed(model) as bed:
        bed.set_link(links[0])
        asked = _Requests(bed, model, way, *_settled(bed, [way]))

        def ask_for(seconds: float) -> str:
            until = bed.now() + seconds
            while bed.now() < until:
                asked.ask()
            return cut.taken if (cut := bed.cut(asked.job)) is not None else ""

        first = taken = ask_for(STAY_S)
        for link in links[1:]:
            bed.set_link(link)
            before, began = taken, bed.now()
            while taken in (before, "") and bed.now() < began + FOLLOW_S:
                taken = ask_for(LOOK_S)
            after_s = None if taken in (before, "") else bed.now() - began
            moves.append(CutMove(link, after_s, taken := ask_for(STAY_S)))
    return FollowFigures(first, moves, len(asked.answers), asked.wrong())


@contextmanager
def in_simulator(model: str) -> Iterator[Testbed]:
    """An OpenTestbed."""
    yield SimTestbed(model, "lan")


def _settled(bed: Testbed, ways: Sequence[ServedWay]) -> list[str]:
    """Submit the jobs, and wait until each has its cut. TimedOut."""
    jobs, until = [bed.submit(way) for way in ways], bed.now() + SETTLE_S
    for way, job in zip(ways, jobs, strict=True):
        while (cut := bed.cut(job)) is None or not cut.settled:
            if bed.now() >= until:
                raise TimedOut(f"{way.title}: the job {job} has no settled cut after {SETTLE_S:g} s")
            bed.wait(LOOK_S)
    return jobs
