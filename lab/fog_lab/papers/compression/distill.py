"""Federated distillation beside plain and compressed averaging: accuracy, and the bytes of all devices per epoch (the figure of the slides)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, difference, held, mean_row
from fog_lab.papers.compression.distill_runs import PARTITIONS, Classroom, Lesson

LOCAL, FD, FEDMD, DSFL, FEDAVG, TERNARY, FEW_PUBLIC = "local", "FD", "FedMD", "DS-FL", "FedAvg", "FedAvg, ternary 1/100", "DS-FL, small public set"
IID, MISSING, TWO = PARTITIONS
MIXED: Final = "two architectures"
LEAST_ACCURACY: Final = 0.80
MOST_BYTES: Final = 0.06
"""Of DS-FL with 4 labels missing; the bytes as a share of those of plain FedAvg."""
PROTOTYPE: Final = {
    (IID, LOCAL): 0.874,
    (IID, FD): 0.884,
    (IID, FEDMD): 0.906,
    (IID, DSFL): 0.910,
    (IID, FEDAVG): 0.946,
    (MISSING, LOCAL): 0.557,
    (MISSING, FD): 0.561,
    (MISSING, FEDMD): 0.268,
    (MISSING, DSFL): 0.844,
    (MISSING, FEDAVG): 0.938,
    (TWO, LOCAL): 0.247,
    (TWO, FD): 0.247,
}
"""Accuracies of a prototype in plain scripts, which gives .906 to .910 for both variants with equal data. The slides have no numbers."""

Lessons = Mapping[tuple[str, str], Sequence[Lesson]]
"""(data, method) -> one run for each seed."""


def run(settings: ExperimentSettings, room: Classroom | None = None) -> Outcome:
    """room: for tests."""
    room = room or (replace(Classroom(), rounds=8, every=4, test_rows=1000) if settings.quick else Classroom())
    seeds, methods = settings.repeat(full=3, quick=1), _methods(room)
    cases = {(part, name): partial(room.lesson, keys, part) for part in PARTITIONS for name, keys in methods.items()}
    cases[MISSING, FEW_PUBLIC] = partial(room.lesson, {**methods[DSFL], "public_rows": room.few_public_rows}, MISSING)
    groups = {"other": {"select": {"slots": list(room.other_slots)}, "model": room.other_model}}
    cases |= {(MIXED, name): partial(room.lesson, {**methods[name], "models": groups}, MISSING) for name in (LOCAL, DSFL)}
    lessons = settings.by_seed(cases, seeds)
    return Outcome(
        rows=[_row(case, each, room) for case, each in lessons.items()],
        tables=[_bytes_table(lessons, room), _mixed_table(lessons, room)],
        plots=[plot for index, part in enumerate(PARTITIONS) for plot in _plots(index + 1, part, lessons)],
        setting={name: getattr(room, name) for name in room.__struct_fields__} | {"seeds": list(seeds)},
        findings=[
            *(_no_worse(part, lessons) for part in PARTITIONS),
            _bar(DSFL, lessons, room, 0),
            _bar(FEW_PUBLIC, lessons, room, room.few_public_rows),
        ],
        assumptions=[
            "The slides show curves without numbers, so the column of the paper is empty.",
            "Accuracy is the mean over the nodes, each evaluating its own model on the same test examples. An epoch is a round: "
            "one pass over a node's data.",
            "All labels are held by equally many nodes. All methods train on the same rows with the same learning rate.",
            "FedMD averages probabilities, where the paper averages class scores. Local training is FD with gamma 0, whose bytes are not counted.",
            "The public rows are on the nodes before the job begins. The table says what it would cost to bring them there.",
            "The learning rate, the steps and the temperature were chosen on seed 100, by the accuracy on training rows that no node had.",
        ],
        simulated=["Training and bytes are real (torch, CPU), by the same state machines, transfer and messages as on a fleet."],
    )


def _methods(room: Classroom) -> dict[str, dict[str, Any]]:
    """Name -> arguments of `Classroom.spec`."""
    return {
        LOCAL: {"method": {"name": "distill", "gamma": 0.0}},
        FD: {"method": {"name": "distill"}},
        FEDMD: {"method": {"name": "distill", "variant": "fedmd"}, "public_rows": room.public_rows},
        DSFL: {"method": {"name": "distill", "variant": "dsfl"}, "public_rows": room.public_rows},
        FEDAVG: {"method": {"name": "fedavg"}},
        TERNARY: {"method": {"name": "fedavg"}, "compression": {"up": {"ternary": 0.01}}},
    }


def _payload(lessons: Sequence[Lesson]) -> float:
    return fmean(lesson.payload[-1] for lesson in lessons)


def _row(case: tuple[str, str], lessons: Sequence[Lesson], room: Classroom) -> TableRow:
    notes = [] if case[1] == LOCAL else [f"{_payload(lessons) / room.rounds / 1e3:,.1f} kB per epoch"]
    notes += [f"prototype {PROTOTYPE[case]}"] if case in PROTOTYPE else []
    return mean_row(*case, [lesson.accuracy for lesson in lessons], "accuracy", note=", ".join(notes))


def _bytes_table(lessons: Lessons, room: Classroom) -> ResultTable:
    public = {FEDMD: room.public_rows, DSFL: room.public_rows, FEW_PUBLIC: room.few_public_rows}
    plain, rows = _payload(lessons[MISSING, FEDAVG]), []
    for (part, name), each in lessons.items():
        if part == MISSING and name != LOCAL:
            per_epoch = (size / room.rounds / 1e3 for size in (_payload(each), fmean(lesson.wire for lesson in each)))
            once = f"{room.public_bytes(public[name]) / 1e3:,.0f}" if name in public else "-"
            rows.append([name, *(f"{size:,.1f}" for size in per_epoch), f"{100 * _payload(each) / plain:.2f}", once])
    columns = ("method", "kB per epoch", "on the wire", "% of FedAvg", "kB of public rows, once")
    return ResultTable(f"Bytes of all devices, up and down ({MISSING})", columns, rows)


def _mixed_table(lessons: Lessons, room: Classroom) -> ResultTable:
    groups = [slot for slot in range(room.nodes) if slot not in room.other_slots], room.other_slots
    rows = [
        [name, *(f"{fmean(lesson.by_slot[slot] for lesson in each for slot in slots):.3f}" for slots in groups)]
        for (part, name), each in lessons.items()
        if part == MIXED
    ]
    columns = (f"{len(slots)} nodes with {model['name']}" for slots, model in zip(groups, (room.model, room.other_model), strict=True))
    return ResultTable(f"Accuracy with {MIXED} ({MISSING})", ("method", *columns), rows)


def _plots(number: int, part: str, lessons: Lessons) -> list[Plot]:
    """Means over the seeds."""
    by_epoch, by_bytes = [], []
    for name, each in ((name, each) for (own, name), each in lessons.items() if own == part):
        accuracies = {epoch: fmean(lesson.accuracies[epoch] for lesson in each) for epoch in each[0].accuracies}
        by_epoch.append(Line(name, list(accuracies.items())))
        if name != LOCAL:
            by_bytes.append(Line(name, [(fmean(lesson.payload[epoch - 1] for lesson in each) / 1e3, y) for epoch, y in accuracies.items()]))
    return [
        Plot(name=f"epochs-{number}", title=part, x="epoch", y="test accuracy", lines=by_epoch),
        Plot(name=f"bytes-{number}", title=part, x="kB of all devices so far", y="test accuracy", lines=by_bytes, log_x=True),
    ]


def _no_worse(part: str, lessons: Lessons) -> str:
    mean, low, high = (100 * each for each in difference(*([lesson.accuracy for lesson in lessons[part, name]] for name in (FD, LOCAL))))
    interval = f"95 % interval {low:+.2f} to {high:+.2f}" if len(lessons[part, FD]) > 1 else "one seed"
    return held(f"{part}: FD is no worse than local training", mean >= 0.0, f"{mean:+.2f} points, {interval}")


def _bar(name: str, lessons: Lessons, room: Classroom, public_rows: int) -> str:
    """public_rows: their bytes count, too."""
    each = lessons[MISSING, name]
    share = (_payload(each) + room.public_bytes(public_rows)) / _payload(lessons[MISSING, FEDAVG])
    worst = min(lesson.accuracy for lesson in each)
    claim = f"{MISSING}: {name} reaches {LEAST_ACCURACY:g} with at most {100 * MOST_BYTES:g} % of the bytes of FedAvg"
    how = f"{fmean(lesson.accuracy for lesson in each):.3f}, worst seed {worst:.3f}, with {100 * share:.2f} %"
    return held(claim + ", its public rows included" * bool(public_rows), worst >= LEAST_ACCURACY and share <= MOST_BYTES, how)
