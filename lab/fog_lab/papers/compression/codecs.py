"""An experiment that compares codecs for federated averaging, by bytes to a target accuracy and by final accuracy.

"Dense" is the uncompressed baseline, and a saving is the factor by which a codec sends fewer bytes than it. Payload
counts only tensors, while "wire" adds the protocol's overhead. A CodecPair names the uplink codec and, if it differs,
the downlink codec, such as "union", which sends back just the values that the sparse updates have changed. The
reference values come from a standalone prototype, and from the survey by Chen et al. 2021, "Distributed Learning in
Wireless Networks".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.byte_counters import ByteUse
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, PlotLine, TableRow, find_cifar, mean_row
from fog_lab.papers.compression.runs import DENSE, CodecPair, CompressionSetup, RunHistory

SURVEY_SAVING: Final = 2000
"""The saving that the survey reports for sparsified updates."""
ACCURACY_TOLERANCE: Final = 0.01
SIMULATION_NOTES: Final = [
    (
        "Training, codecs, protocol logic, transfer and messages run the code of a real deployment; "
        "the network is simulated, and loses nothing."
    ),
    "Bytes on the wire include all frames with their topics and MQTT headers, "
    "and the replicas of the server's checkpoints on one trainer's node (the column `copies of Saves`). "
    "They exclude TCP, TLS, end-to-end encryption, heartbeats and the delivery of the final model.",
]


class CodecComparison(Struct, frozen=True):
    """A comparison of codecs on one data partition, up to a target accuracy.

    The partition "shards" is the non-IID one, in which a node has only a few classes.

    The best codec must save at least the factor `min_saving` in payload. `prototype` has the codecs to compare, each
    with the rounds and the saving that a standalone prototype measured, where they are known.
    """

    partition: Literal["iid", "shards"]
    target: float
    min_saving: float
    prototype: Mapping[CodecPair, tuple[float | None, float | None]]
    divide: float | None = None
    """If set, compressed runs divide their inputs by this value, instead of standardising them as dense runs do."""

    @property
    def name(self) -> str:
        return f"{self.partition}-unshifted" if self.divide else self.partition

    def setup_for(self, fleet: CompressionSetup, codecs: CodecPair) -> CompressionSetup:
        return replace(fleet, partition=self.partition, divide=None if codecs == DENSE else self.divide)


TCS: Final = CodecPair("tcs 0.011", "union")
"""Time-correlated sparsification (TCS) with the setting of Ozfatura et al. 2021: 1.1 % of the values are sent."""
SPARSE_TCS: Final = CodecPair("tcs 0.002", "union")
SPARSE_TOPK: Final = CodecPair("topk 0.0005", "union")
COMPARISONS: Final = (
    CodecComparison(
        partition="iid",
        target=0.95,
        min_saving=150,
        prototype={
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
    CodecComparison(
        partition="shards",
        target=0.93,
        min_saving=250,
        prototype={DENSE: (23.3, 1), CodecPair("ternary 0.01"): (39.7, 204), CodecPair("ternary 0.0025"): (83, 313)},
    ),
    CodecComparison(
        partition="shards",
        target=0.93,
        min_saving=250,
        prototype={
            DENSE: (23.3, 1),
            CodecPair("ternary 0.01"): (39.7, 204),
            CodecPair("ternary 0.005"): (None, None),
            CodecPair("ternary 0.0025"): (83, 313),
            CodecPair("topk 0.001", "union"): (123, None),
        },
        divide=78.0,
    ),
)
SURVEY_CODECS: Final = (TCS, SPARSE_TCS, SPARSE_TOPK)
"""The codecs that are checked against SURVEY_SAVING."""
QUICK_CODECS: Final = (DENSE, CodecPair("ternary 0.01"))


def run(
    settings: ExperimentSettings,
    fleet: CompressionSetup | None = None,
    comparisons: Sequence[CodecComparison] = COMPARISONS,
    survey_codecs: Sequence[CodecPair] = SURVEY_CODECS,
) -> ExperimentOutcome:
    """Run each codec once to its target accuracy and once for all rounds.

    The full-length runs use only the first seed, unless `--seeds` is given.
    """
    if settings.quick:
        comparisons = [
            replace(comparison, prototype={codecs: comparison.prototype[codecs] for codecs in QUICK_CODECS})
            for comparison in comparisons
        ]
        survey_codecs = (TCS,)
    cifar_setup = None if fleet or settings.quick else _cifar_setup(settings)
    fleet = fleet or CompressionSetup(rounds=60 if settings.quick else 200)
    seeds = settings.seed_range(full=3, quick=1)
    full_run_seeds = settings.seed_range(full=1, quick=1)
    calls = {
        (comparison.name, codecs): partial(comparison.setup_for(fleet, codecs).simulate, codecs, comparison.target)
        for comparison in comparisons
        for codecs in comparison.prototype
    }
    target_runs = settings.run_per_seed(calls, seeds, "to the target")
    full_run_setups = {
        comparison.name: {
            codecs: replace(comparison.setup_for(fleet, codecs), evaluate_every=20)
            for codecs in (*comparison.prototype, *(survey_codecs if comparison.name == "iid" else ()))
        }
        for comparison in comparisons
    }
    if cifar_setup:
        full_run_setups[cifar_setup.data] = dict.fromkeys((DENSE, *survey_codecs), cifar_setup)
    calls = {
        (name, codecs): partial(setup.simulate, codecs, None)
        for name, setups in full_run_setups.items()
        for codecs, setup in setups.items()
    }
    full_runs = settings.run_per_seed(calls, full_run_seeds, "all rounds")
    outcome = ExperimentOutcome(
        setting={**_setting(fleet), "seeds": len(seeds), "seeds of all rounds": len(full_run_seeds)},
        assumptions=_assumptions(cifar_setup),
        simulated=SIMULATION_NOTES,
    )
    for comparison in comparisons:
        _report_runs_to_target(
            outcome, comparison, {codecs: target_runs[comparison.name, codecs] for codecs in comparison.prototype}
        )
    for name, setups in full_run_setups.items():
        _report_full_runs(
            outcome, name, setups[DENSE], {codecs: full_runs[name, codecs] for codecs in setups}, survey_codecs
        )
    return outcome


def _cifar_setup(settings: ExperimentSettings) -> CompressionSetup | None:
    """Return the setup for CIFAR-10, with the four local steps of Ozfatura et al., or None if its files are missing."""
    try:
        return CompressionSetup(
            data=find_cifar(settings),
            model={"name": "lenet5"},
            steps=4,
            batch=20,
            lr=0.03,
            evaluate_every=50,
            divide=None,
        )
    except ConfigError:
        return None


def _report_runs_to_target(
    outcome: ExperimentOutcome, comparison: CodecComparison, histories: Mapping[CodecPair, Sequence[RunHistory]]
) -> None:
    """Add the rows, tables and verdict of one comparison.

    A saving is a ratio of means, and is reported only for codecs with which every seed reaches the target.
    """
    dense = histories[DENSE]
    cells = []
    # For the table of all bytes by purpose, which a history has in `parts`.
    byte_use_rows = []
    savings = {}
    for codecs, runs in histories.items():
        name = f"{comparison.name}, {codecs}"
        prototype_rounds, prototype_saving = comparison.prototype[codecs]
        rounds_to_target = [
            round_number for history in runs if (round_number := history.rounds_to_accuracy(comparison.target))
        ]
        note = ""
        if len(rounds_to_target) != len(runs):
            note = f"{len(rounds_to_target)} of {len(runs)} seeds reach the target"
        outcome.rows.append(mean_row(name, "rounds", rounds_to_target, paper=prototype_rounds, note=note))
        if note or not all(history.rounds_to_accuracy(comparison.target) for history in dense):
            continue
        in_payload = _mean_bytes(dense, "payload") / _mean_bytes(runs, "payload")
        on_wire = _mean_bytes(dense, "wire") / _mean_bytes(runs, "wire")
        savings[codecs] = in_payload, on_wire
        outcome.rows.append(TableRow(name, "saving in payload", in_payload, "times", paper=prototype_saving))
        outcome.rows.append(TableRow(name, "saving on the wire", on_wire, "times"))
        sizes = (f"{_mean_bytes(runs, kind) / 1e3:,.1f}" for kind in ("up", "down", "wire"))
        cells.append([str(codecs), f"{fmean(rounds_to_target):.1f}", *sizes, f"{in_payload:.1f}", f"{on_wire:.1f}"])
        byte_use_rows.append(
            [str(codecs), *(f"{fmean(history.parts[use] for history in runs) / 1e3:,.1f}" for use in _BYTE_USE_TITLES)]
        )
    title = f"{comparison.name}, to {comparison.target:g}"
    columns = ("codecs", "rounds", "kB up", "kB down", "kB on the wire", "saving in payload", "saving on the wire")
    outcome.add_table(f"{title}: bytes through a trainer's link", columns, cells)
    outcome.add_table(
        f"{title}: kB that all nodes publish, by use", ("codecs", *_BYTE_USE_TITLES.values()), byte_use_rows
    )
    best = max(savings, key=savings.__getitem__, default=None)
    if best is None:
        holds = False
        evidence = "the uncompressed run does not reach the target"
    else:
        in_payload, on_wire = savings[best]
        holds = in_payload >= comparison.min_saving
        evidence = f"{best}: {in_payload:.0f} times, on the wire {on_wire:.0f} times"
    outcome.add_verdict(f"{title}: at least {comparison.min_saving:g} times less payload", holds, evidence)


def _report_full_runs(
    outcome: ExperimentOutcome,
    name: str,
    fleet: CompressionSetup,
    histories: Mapping[CodecPair, Sequence[RunHistory]],
    survey_codecs: Sequence[CodecPair],
) -> None:
    """Add the table, plot and verdicts of the full-length runs. "Points" are percentage points of accuracy."""
    dense = histories[DENSE]
    accuracy = {codecs: fmean(history.accuracies[-1] or 0.0 for history in runs) for codecs, runs in histories.items()}
    saving = {
        codecs: {kind: _mean_bytes(dense, kind) / _mean_bytes(runs, kind) for kind in ("up", "payload", "wire")}
        for codecs, runs in histories.items()
    }
    accuracy_lost = {codecs: accuracy[DENSE] - accuracy[codecs] for codecs in histories}
    cells = [
        [
            str(codecs),
            f"{accuracy[codecs]:.4f}",
            f"{-100 * accuracy_lost[codecs]:+z.2f}",
            *(f"{_mean_bytes(runs, kind) / 1e3:,.0f}" for kind in ("payload", "wire")),
            *(f"{ratio:,.1f}" for ratio in saving[codecs].values()),
        ]
        for codecs, runs in histories.items()
    ]
    title = f"{name}, after {fleet.rounds} rounds"
    columns = (
        "codecs",
        "accuracy",
        "points",
        "kB of payload",
        "kB on the wire",
        "saving up",
        "saving in payload",
        "saving on the wire",
    )
    outcome.add_table(title, columns, cells)
    best = max(
        (codecs for codecs in histories if accuracy_lost[codecs] <= ACCURACY_TOLERANCE),
        key=lambda codecs: saving[codecs]["payload"],
    )
    evidence = (
        f"{saving[best]['payload']:,.0f} times less payload, {saving[best]['wire']:,.0f} times on the wire, "
        f"{-100 * accuracy_lost[best]:+z.2f} points"
    )
    outcome.findings.append(
        f"{title}: the codec with the fewest bytes within one point of the uncompressed accuracy is {best} ({evidence})"
    )
    for codecs in (codecs for codecs in survey_codecs if codecs in histories):
        saving_per_round = saving[codecs]["up"]
        for unit, ratio in (
            ("round", saving_per_round),
            (f"local step, of {fleet.steps} a round", saving_per_round * fleet.steps),
        ):
            claim = f"{name}, {codecs}: {SURVEY_SAVING} times fewer bytes up per {unit}, within one point"
            outcome.add_verdict(
                claim,
                ratio >= SURVEY_SAVING and accuracy_lost[codecs] <= ACCURACY_TOLERANCE,
                f"{ratio:,.0f} times, {-100 * accuracy_lost[codecs]:+.2f} points",
            )
    lines = [PlotLine(str(codecs), _curve(runs[0])) for codecs, runs in histories.items()]
    outcome.plots.append(
        Plot(
            name=name, title=title, x="bytes of payload through a trainer's link", y="accuracy", lines=lines, log_x=True
        )
    )


_BYTE_USE_TITLES: Final[dict[ByteUse, str]] = {
    "payload": "payload",
    "joiners": "full models",
    "headers": "headers",
    "acks": "acknowledgements",
    "copies": "copies of Saves",
}
"""The column title for each purpose of a sent byte.

"Saves" are checkpoints, and "joiners" nodes that need a full model to catch up.
"""


def _mean_bytes(histories: Sequence[RunHistory], kind: str) -> float:
    """Return the mean final bytes through a trainer's link. `kind` is "up", "down", "payload" or "wire"."""
    return fmean(getattr(history.link_bytes[-1], kind) for history in histories)


def _curve(history: RunHistory) -> list[tuple[float, float]]:
    """Return the cumulative payload bytes and the accuracy at each evaluated round."""
    return [
        (sent.payload, accuracy)
        for sent, accuracy in zip(history.link_bytes, history.accuracies, strict=True)
        if accuracy is not None
    ]


def _setting(fleet: CompressionSetup) -> dict[str, object]:
    return {
        name: getattr(fleet, name)
        for name in ("data", "model", "nodes", "steps", "batch", "lr", "momentum", "divide", "rounds")
    }


def _assumptions(cifar_setup: CompressionSetup | None) -> list[str]:
    return [
        "`dense` is the uncompressed run. The column `paper` has the figures of a standalone prototype. "
        "Learning rate, momentum and batch size were chosen on seeds 100 to 102, so that dense needs about as many "
        "rounds as the prototype. All codecs use the same settings, and error feedback.",
        "Inputs are standardised. In `shards-unshifted` they are only divided by a constant, "
        "which sparse codecs need on shards; "
        "its savings are against dense with standardised inputs, which is the steadier one. "
        "This variant and ternary 1/200 were chosen on seeds 100 and 101.",
        (
            "Bytes are counted until the server has the model that reaches the target. "
            "Dense includes the broadcast of the initial model."
        ),
        (
            "A saving per local step compares with a dense update after every step, as Ozfatura et al. do; "
            "the dense runs here, which also send only once a round, have the same extra factor."
        ),
        f"CIFAR-10: {_setting(cifar_setup)}." if cifar_setup else "CIFAR-10 was not run.",
    ]
