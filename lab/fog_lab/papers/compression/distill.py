"""An experiment that compares federated distillation with plain and compressed averaging, by accuracy and bytes.

It reproduces a figure from the slides that summarise Chen et al. 2021, "Distributed Learning in Wireless Networks". In
FD (federated distillation, Jeong et al. 2018) nodes exchange their mean output per label, and gamma weighs the
distillation loss. In FedMD (Li and Wang 2019) and DS-FL (distillation-based semi-supervised federated learning, Itahara
et al. 2021) they exchange predictions on public rows, which are unlabelled examples that every node has.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    format_verdict,
    mean_row,
    paired_difference,
    setting_of,
)
from fog_lab.papers.compression.distill_runs import PARTITIONS, DistillationResult, DistillationSetup

LOCAL = "local"
FD = "FD"
FEDMD = "FedMD"
DSFL = "DS-FL"
FEDAVG = "FedAvg"
TERNARY = "FedAvg, ternary 1/100"
"""FedAvg that sends only the signs, positions and mean magnitude of the largest 1 % of each update's values."""
SMALL_PUBLIC_SET = "DS-FL, small public set"
IID, LABELS_MISSING, TWO_LABELS = PARTITIONS
MIXED_MODELS: Final = "two architectures"
MIN_ACCURACY: Final = 0.80
MAX_BYTES_SHARE: Final = 0.06
"""With 4 labels missing, DS-FL must reach MIN_ACCURACY with at most this share of plain FedAvg's bytes."""
PROTOTYPE_ACCURACIES: Final = {
    (IID, LOCAL): 0.874,
    (IID, FD): 0.884,
    (IID, FEDMD): 0.906,
    (IID, DSFL): 0.910,
    (IID, FEDAVG): 0.946,
    (LABELS_MISSING, LOCAL): 0.557,
    (LABELS_MISSING, FD): 0.561,
    (LABELS_MISSING, FEDMD): 0.268,
    (LABELS_MISSING, DSFL): 0.844,
    (LABELS_MISSING, FEDAVG): 0.938,
    (TWO_LABELS, LOCAL): 0.247,
    (TWO_LABELS, FD): 0.247,
}
"""The accuracies of a standalone prototype, which serve as a reference because the slides give no numbers. On IID data
it reaches 0.906 to 0.910 with FedMD and DS-FL.
"""

RunsByCase = Mapping[tuple[str, str], Sequence[DistillationResult]]
"""Maps (partition, method) to one result per seed."""


def run(settings: ExperimentSettings, setup: DistillationSetup | None = None) -> ExperimentOutcome:
    if setup is None:
        # `every` is the number of rounds between evaluations.
        setup = DistillationSetup(rounds=8, every=4, test_rows=1000) if settings.quick else DistillationSetup()
    seeds = settings.seed_range(full=3, quick=1)
    methods = _methods(setup)
    cases = {
        (partition, name): partial(setup.simulate, spec_arguments, partition)
        for partition in PARTITIONS
        for name, spec_arguments in methods.items()
    }
    cases[LABELS_MISSING, SMALL_PUBLIC_SET] = partial(
        setup.simulate, {**methods[DSFL], "public_rows": setup.few_public_rows}, LABELS_MISSING
    )
    model_groups = {"other": {"select": {"slots": list(setup.other_slots)}, "model": setup.other_model}}
    cases |= {
        (MIXED_MODELS, name): partial(setup.simulate, {**methods[name], "models": model_groups}, LABELS_MISSING)
        for name in (LOCAL, DSFL)
    }
    results = settings.run_per_seed(cases, seeds)
    return ExperimentOutcome(
        rows=[_row(case, seed_runs, setup) for case, seed_runs in results.items()],
        tables=[_bytes_table(results, setup), _mixed_table(results, setup)],
        plots=[plot for index, partition in enumerate(PARTITIONS) for plot in _plots(index + 1, partition, results)],
        setting=setting_of(setup, seeds),
        findings=[
            *(_verdict_fd_no_worse(partition, results) for partition in PARTITIONS),
            _verdict_accuracy_and_bytes(DSFL, results, setup, 0),
            _verdict_accuracy_and_bytes(SMALL_PUBLIC_SET, results, setup, setup.few_public_rows),
        ],
        assumptions=[
            "The slides show curves without numbers, so the column for the paper's values is empty.",
            "Accuracy is the mean over the nodes, each evaluating its own model on the same test examples. "
            "An epoch is a round: one pass over a node's data.",
            (
                "All labels are held by equally many nodes. "
                "All methods train on the same rows with the same learning rate."
            ),
            (
                "FedMD averages probabilities, where the paper averages class scores. "
                "Local training is FD with gamma 0, whose bytes are not counted."
            ),
            (
                "The public rows are on the nodes before the job begins. "
                "The table says what it would cost to bring them there."
            ),
            (
                "The learning rate, the number of steps and the softmax temperature were tuned with seed 100, "
                "by the accuracy on examples of the training set that were given to no node."
            ),
        ],
        simulated=[
            "Training (torch, CPU) and byte counts are real. "
            "The simulator runs the same protocol code, and sends the same messages, as a deployment on real machines."
        ],
    )


def _methods(setup: DistillationSetup) -> dict[str, dict[str, Any]]:
    """Return the arguments of `DistillationSetup.spec` for each method."""
    return {
        LOCAL: {"method": {"name": "distill", "gamma": 0.0}},
        FD: {"method": {"name": "distill"}},
        FEDMD: {"method": {"name": "distill", "variant": "fedmd"}, "public_rows": setup.public_rows},
        DSFL: {"method": {"name": "distill", "variant": "dsfl"}, "public_rows": setup.public_rows},
        FEDAVG: {"method": {"name": "fedavg"}},
        TERNARY: {"method": {"name": "fedavg"}, "compression": {"up": {"ternary": 0.01}}},
    }


def _mean_payload(results: Sequence[DistillationResult]) -> float:
    """Return the bytes of tensors in a whole run, averaged over the seeds. `payload` holds running totals."""
    return fmean(result.payload[-1] for result in results)


def _row(case: tuple[str, str], results: Sequence[DistillationResult], setup: DistillationSetup) -> TableRow:
    _, method = case
    notes = []
    if method != LOCAL:
        notes.append(f"{_mean_payload(results) / setup.rounds / 1e3:,.1f} kB per epoch")
    if case in PROTOTYPE_ACCURACIES:
        notes.append(f"prototype {PROTOTYPE_ACCURACIES[case]}")
    return mean_row(*case, [result.accuracy for result in results], "accuracy", note=", ".join(notes))


def _bytes_table(results: RunsByCase, setup: DistillationSetup) -> ResultTable:
    public_rows_by_method = {FEDMD: setup.public_rows, DSFL: setup.public_rows, SMALL_PUBLIC_SET: setup.few_public_rows}
    fedavg_tensor_bytes = _mean_payload(results[LABELS_MISSING, FEDAVG])
    rows = []
    for (partition, name), seed_runs in results.items():
        if partition == LABELS_MISSING and name != LOCAL:
            tensor_bytes = _mean_payload(seed_runs)
            wire_bytes = fmean(result.wire for result in seed_runs)  # with headers and acknowledgements
            per_epoch = (size / setup.rounds / 1e3 for size in (tensor_bytes, wire_bytes))
            public_rows_kb = (
                f"{setup.public_bytes(public_rows_by_method[name]) / 1e3:,.0f}"
                if name in public_rows_by_method
                else "-"
            )
            rows.append(
                [
                    name,
                    *(f"{size:,.1f}" for size in per_epoch),
                    f"{100 * tensor_bytes / fedavg_tensor_bytes:.2f}",
                    public_rows_kb,
                ]
            )
    columns = ("method", "kB per epoch", "on the wire", "% of FedAvg", "kB of public rows, once")
    return ResultTable(f"Bytes of all devices, up and down ({LABELS_MISSING})", columns, rows)


def _mixed_table(results: RunsByCase, setup: DistillationSetup) -> ResultTable:
    """Return the accuracy per architecture in the runs that mix two."""
    groups = [slot for slot in range(setup.nodes) if slot not in setup.other_slots], setup.other_slots
    rows = [
        [name, *(f"{fmean(result.by_slot[slot] for result in seed_runs for slot in slots):.3f}" for slots in groups)]
        for (partition, name), seed_runs in results.items()
        if partition == MIXED_MODELS
    ]
    columns = (
        f"{len(slots)} nodes with {model['name']}"
        for slots, model in zip(groups, (setup.model, setup.other_model), strict=True)
    )
    return ResultTable(f"Accuracy with {MIXED_MODELS} ({LABELS_MISSING})", ("method", *columns), rows)


def _plots(plot_number: int, partition: str, results: RunsByCase) -> list[Plot]:
    """Plot the mean accuracy over the seeds, once by epoch and once by bytes."""
    by_epoch, by_bytes = [], []
    for (run_partition, name), seed_runs in results.items():
        if run_partition != partition:
            continue
        accuracies = {
            epoch: fmean(result.accuracies[epoch] for result in seed_runs) for epoch in seed_runs[0].accuracies
        }
        by_epoch.append(PlotLine(name, list(accuracies.items())))
        if name != LOCAL:
            points = [
                (fmean(result.payload[epoch - 1] for result in seed_runs) / 1e3, accuracy)
                for epoch, accuracy in accuracies.items()
            ]
            by_bytes.append(PlotLine(name, points))
    return [
        Plot(name=f"epochs-{plot_number}", title=partition, x="epoch", y="test accuracy", lines=by_epoch),
        Plot(
            name=f"bytes-{plot_number}",
            title=partition,
            x="kB of all devices so far",
            y="test accuracy",
            lines=by_bytes,
            log_x=True,
        ),
    ]


def _verdict_fd_no_worse(partition: str, results: RunsByCase) -> str:
    fd_accuracies = [result.accuracy for result in results[partition, FD]]
    local_accuracies = [result.accuracy for result in results[partition, LOCAL]]
    mean, low, high = (100 * difference for difference in paired_difference(fd_accuracies, local_accuracies))
    interval = f"95 % interval {low:+.2f} to {high:+.2f}" if len(results[partition, FD]) > 1 else "one seed"
    return format_verdict(
        f"{partition}: FD is no worse than local training", mean >= 0.0, f"{mean:+.2f} points, {interval}"
    )


def _verdict_accuracy_and_bytes(name: str, results: RunsByCase, setup: DistillationSetup, public_rows: int) -> str:
    """Judge a method by MIN_ACCURACY and MAX_BYTES_SHARE, including the bytes to distribute `public_rows` rows."""
    seed_runs = results[LABELS_MISSING, name]
    fedavg_payload = _mean_payload(results[LABELS_MISSING, FEDAVG])
    bytes_share = (_mean_payload(seed_runs) + setup.public_bytes(public_rows)) / fedavg_payload
    worst = min(result.accuracy for result in seed_runs)
    claim = (
        f"{LABELS_MISSING}: "
        f"{name} reaches {MIN_ACCURACY:g} with at most {100 * MAX_BYTES_SHARE:g} % of the bytes of FedAvg"
    )
    evidence = (
        f"{fmean(result.accuracy for result in seed_runs):.3f}, worst seed {worst:.3f}, with {100 * bytes_share:.2f} %"
    )
    if public_rows:
        claim += ", its public rows included"
    return format_verdict(
        claim,
        worst >= MIN_ACCURACY and bytes_share <= MAX_BYTES_SHARE,
        evidence,
    )
