"""Rounds and bytes that compressed federated averaging needs for an accuracy, and the accuracy with which it ends."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.byte_counters import ByteUse
from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, find_data, held, mean_std
from fog_lab.papers.compression.runs import DENSE, CodecPair, Course, LeanStar

SURVEY: Final = 2000
"""The saving that the survey names."""
POINT: Final = 0.01
SIMULATED: Final = [
    "Training, codecs, state machines, transfer and messages are those of a fleet; the network is simulated, and loses nothing.",
    "Bytes on the wire include all frames with their topics and MQTT headers, and the replicas of the root's checkpoints on one trainer's node (the "
    "column `copies of Saves`). They exclude TCP, TLS, sealing, heartbeats and the result.",
]


class CodecRace(Struct, frozen=True):
    """A partition with its target. goal: least saving in payload. prototype: codecs -> (rounds, saving) of plain scripts, where they are known."""

    partition: Literal["iid", "shards"]
    target: float
    goal: float
    prototype: Mapping[CodecPair, tuple[float | None, float | None]]
    divide: float | None = None
    """As of LeanStar, for all codecs but dense."""

    @property
    def name(self) -> str:
        return f"{self.partition}-unshifted" if self.divide else self.partition

    def star(self, fleet: LeanStar, codecs: CodecPair) -> LeanStar:
        return replace(fleet, partition=self.partition, divide=None if codecs == DENSE else self.divide)


TCS: Final = CodecPair("tcs 0.011", "union")
"""The setting of Ozfatura et al."""
THIN_TCS: Final = CodecPair("tcs 0.002", "union")
THIN_TOPK: Final = CodecPair("topk 0.0005", "union")
RACES: Final = (
    CodecRace(
        "iid",
        0.95,
        150,
        {
            DENSE: (10.7, 1),
            CodecPair("quantize 4"): (11, 8),
            CodecPair("quantize 1"): (14.7, 23),
            CodecPair("lowrank 4"): (19.7, 11),
            CodecPair("topk 0.01", "union"): (17, 22),
            CodecPair("topk 0.001", "union"): (44, 63),
            CodecPair("ternary 0.05"): (14, 71),
            CodecPair("ternary 0.01"): (25.7, 144),
            CodecPair("ternary 0.005"): (None, None),
            CodecPair("ternary 0.0025"): (55, 216),
        },
    ),
    CodecRace("shards", 0.93, 250, {DENSE: (23.3, 1), CodecPair("ternary 0.01"): (39.7, 204), CodecPair("ternary 0.0025"): (83, 313)}),
    CodecRace(
        "shards",
        0.93,
        250,
        {
            DENSE: (23.3, 1),
            CodecPair("ternary 0.01"): (39.7, 204),
            CodecPair("ternary 0.005"): (None, None),
            CodecPair("ternary 0.0025"): (83, 313),
            CodecPair("topk 0.001", "union"): (123, None),
        },
        divide=78.0,
    ),
)
SURVEYED: Final = (TCS, THIN_TCS, THIN_TOPK)
QUICK: Final = (DENSE, CodecPair("ternary 0.01"))


def run(
    settings: ExperimentSettings, fleet: LeanStar | None = None, races: Sequence[CodecRace] = RACES, surveyed: Sequence[CodecPair] = SURVEYED
) -> Outcome:
    """The runs of all rounds have the first seed only, unless `--seeds` is given."""
    if settings.quick:
        races, surveyed = [replace(race, prototype={codecs: race.prototype[codecs] for codecs in QUICK}) for race in races], (TCS,)
    images = None if fleet or settings.quick else _images(settings)
    fleet = fleet or LeanStar(rounds=60 if settings.quick else 200)
    seeds, long_seeds = settings.repeat(3, 1), settings.repeat(1, 1)
    calls = {(race.name, codecs): partial(race.star(fleet, codecs).course, codecs, race.target) for race in races for codecs in race.prototype}
    raced = settings.by_seed(calls, seeds, "to the target")
    longs = {
        race.name: {codecs: replace(race.star(fleet, codecs), every=20) for codecs in (*race.prototype, *(surveyed if race.name == "iid" else ()))}
        for race in races
    }
    longs |= {images.data: dict.fromkeys((DENSE, *surveyed), images)} if images else {}
    calls = {(name, codecs): partial(each.course, codecs, None) for name, stars in longs.items() for codecs, each in stars.items()}
    ended = settings.by_seed(calls, long_seeds, "all rounds")
    outcome = Outcome(
        setting={**_setting(fleet), "seeds": len(seeds), "seeds of all rounds": len(long_seeds)},
        assumptions=_assumptions(images),
        simulated=SIMULATED,
    )
    for race in races:
        _to_target(outcome, race, {codecs: raced[race.name, codecs] for codecs in race.prototype})
    for name, stars in longs.items():
        _at_the_end(outcome, name, stars[DENSE], {codecs: ended[name, codecs] for codecs in stars}, surveyed)
    return outcome


def _images(settings: ExperimentSettings) -> LeanStar | None:
    """The star on CIFAR-10, with the four local steps of Ozfatura et al.; None without the files."""
    try:
        return LeanStar(
            data=find_data(("cifar10", "cifar10-subset"), settings.env), model={"name": "lenet5"}, steps=4, batch=20, lr=0.03, every=50, divide=None
        )
    except ConfigError:
        return None


def _to_target(outcome: Outcome, race: CodecRace, courses: Mapping[CodecPair, Sequence[Course]]) -> None:
    """Add the rows, the table and the verdict of a race. A saving is a ratio of means, and only of codecs with which every seed arrives."""
    dense, cells, uses, savings = courses[DENSE], [], [], {}
    for codecs, runs in courses.items():
        name, (rounds, saving) = f"{race.name}, {codecs}", race.prototype[codecs]
        arrived = [number for course in runs if (number := course.rounds_to(race.target))]
        mean, std = mean_std(arrived) if arrived else (None, None)
        note = "" if len(arrived) == len(runs) else f"{len(arrived)} of {len(runs)} seeds reach the target"
        outcome.rows.append(TableRow(row=name, column="rounds", paper=rounds, ours=mean, std=std, note=note, more={"values": arrived}))
        if note or not all(course.rounds_to(race.target) for course in dense):
            continue
        savings[codecs] = in_payload, on_wire = _bytes(dense, "payload") / _bytes(runs, "payload"), _bytes(dense, "wire") / _bytes(runs, "wire")
        outcome.rows.append(TableRow(row=name, column="saving in payload", paper=saving, ours=in_payload, unit="times"))
        outcome.rows.append(TableRow(row=name, column="saving on the wire", ours=on_wire, unit="times"))
        sizes = (f"{_bytes(runs, kind) / 1e3:,.1f}" for kind in ("up", "down", "wire"))
        cells.append([str(codecs), f"{mean:.1f}", *sizes, f"{in_payload:.1f}", f"{on_wire:.1f}"])
        uses.append([str(codecs), *(f"{fmean(course.parts[use] for course in runs) / 1e3:,.1f}" for use in _USES)])
    title = f"{race.name}, to {race.target:g}"
    columns = ("codecs", "rounds", "kB up", "kB down", "kB on the wire", "saving in payload", "saving on the wire")
    outcome.tables.append(ResultTable(f"{title}: bytes through a trainer's link", columns, cells))
    outcome.tables.append(ResultTable(f"{title}: kB that all nodes publish, by use", ("codecs", *_USES.values()), uses))
    best = max(savings, key=savings.__getitem__, default=None)
    how = (
        "the uncompressed run does not reach the target"
        if best is None
        else f"{best}: {savings[best][0]:.0f} times, on the wire {savings[best][1]:.0f} times"
    )
    outcome.findings.append(held(f"{title}: at least {race.goal:g} times less payload", best is not None and savings[best][0] >= race.goal, how))


def _at_the_end(outcome: Outcome, name: str, fleet: LeanStar, courses: Mapping[CodecPair, Sequence[Course]], surveyed: Sequence[CodecPair]) -> None:
    """Add the table, the plot and the verdicts of the runs of all rounds."""
    dense = courses[DENSE]
    accuracy = {codecs: fmean(course.accuracies[-1] or 0.0 for course in runs) for codecs, runs in courses.items()}
    saving = {codecs: {kind: _bytes(dense, kind) / _bytes(runs, kind) for kind in ("up", "payload", "wire")} for codecs, runs in courses.items()}
    lost = {codecs: accuracy[DENSE] - accuracy[codecs] for codecs in courses}
    cells = [
        [
            str(codecs),
            f"{accuracy[codecs]:.4f}",
            f"{-100 * lost[codecs]:+z.2f}",
            *(f"{_bytes(runs, kind) / 1e3:,.0f}" for kind in ("payload", "wire")),
            *(f"{ratio:,.1f}" for ratio in saving[codecs].values()),
        ]
        for codecs, runs in courses.items()
    ]
    title = f"{name}, after {fleet.rounds} rounds"
    columns = ("codecs", "accuracy", "points", "kB of payload", "kB on the wire", "saving up", "saving in payload", "saving on the wire")
    outcome.tables.append(ResultTable(title, columns, cells))
    best = max((codecs for codecs in courses if lost[codecs] <= POINT), key=lambda codecs: saving[codecs]["payload"])
    how = f"{saving[best]['payload']:,.0f} times less payload, {saving[best]['wire']:,.0f} times on the wire, {-100 * lost[best]:+z.2f} points"
    outcome.findings.append(f"{title}: the codec with the fewest bytes within one point of the uncompressed accuracy is {best} ({how})")
    for codecs in (codecs for codecs in surveyed if codecs in courses):
        a_round = saving[codecs]["up"]
        for unit, ratio in (("round", a_round), (f"local step, of {fleet.steps} a round", a_round * fleet.steps)):
            claim = f"{name}, {codecs}: {SURVEY} times fewer bytes up per {unit}, within one point"
            outcome.findings.append(held(claim, ratio >= SURVEY and lost[codecs] <= POINT, f"{ratio:,.0f} times, {-100 * lost[codecs]:+.2f} points"))
    lines = [Line(str(codecs), _curve(runs[0])) for codecs, runs in courses.items()]
    outcome.plots.append(Plot(name=name, title=title, x="bytes of payload through a trainer's link", y="accuracy", lines=lines, log_x=True))


_USES: Final[dict[ByteUse, str]] = {
    "payload": "payload",
    "joiners": "full models",
    "headers": "headers",
    "acks": "acknowledgements",
    "copies": "copies of Saves",
}


def _bytes(courses: Sequence[Course], kind: str) -> float:
    """Mean of a field of LinkBytes at the end of these runs."""
    return fmean(getattr(course.link_bytes[-1], kind) for course in courses)


def _curve(course: Course) -> list[tuple[float, float]]:
    return [(sent.payload, accuracy) for sent, accuracy in zip(course.link_bytes, course.accuracies, strict=True) if accuracy is not None]


def _setting(fleet: LeanStar) -> dict[str, object]:
    return {name: getattr(fleet, name) for name in ("data", "model", "nodes", "steps", "batch", "lr", "momentum", "divide", "rounds")}


def _assumptions(images: LeanStar | None) -> list[str]:
    return [
        "`dense` is the uncompressed run. The column `paper` has the figures of a prototype in plain scripts. Learning rate, momentum and batch size "
        "were chosen on seeds 100 to 102, so that dense needs about as many rounds as the prototype. All codecs use the same settings, "
        "and error feedback.",
        "Inputs are standardised. In `shards-unshifted` they are only divided, which sparse codecs need on shards; its savings are against dense "
        "with standardised inputs, which is the steadier one. This variant and ternary 1/200 were chosen on seeds 100 and 101.",
        "Bytes are counted until the root has the model that reaches the target. Dense includes the broadcast of the initial model.",
        "A saving per local step compares with a dense update after every step, as Ozfatura et al. do; dense rounds have that factor too.",
        f"CIFAR-10: {_setting(images)}." if images else "CIFAR-10 was not run.",
    ]
