"""Compares the planner's predicted time of a training step with the measured one. Run it on an idle machine.

    python -m bench.prediction [--runs N] [NAME ...]

Each run of an example job gets a new fleet of real processes, as with `fogctl demo --job FILE`. The table shows the run
with the median error. A step is "dominated by messaging" if the fixed costs of messages are over half of its predicted
time. The exit code is 1 if an example did not run, or if it is not so dominated and is off by more than 30 %.

The examples `mnist-cnn` and `sensors` need their data in the folder FOGLEARN_DATA. The example `gate` gets random data.
"""

from __future__ import annotations

import argparse
import math
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.errors import FogError
from fog_common.wire.api.plans import PlanReport
from fog_common.wire.api.requests import ReadNode, SubmitJob
from fog_coordinator.planning.planner import can_plan
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import load_job
from fogctl.show.output import Output, write_line
from fogctl.watching import follow_job
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import require_finished

EXAMPLES: Final = Path(__file__).parents[1] / "examples"
MAX_RELATIVE_ERROR: Final = 0.3
CUSTOM_DATA_SHAPES: Final = {"pictures": (1, 32, 32), "readings": (6,)}
"""The shape of one input in each data set that an example expects its user to supply."""
COLUMNS: Final = (
    "example",
    "predicted, ms",
    "of it messaging",
    "measured, ms",
    "error",
    "verdict",
    "errors of all runs",
)
OPEN_DATA_TIMEOUT_S: Final = 30.0
"""The longest wait for the agents to open their data sets, which keeps the cores busy after they start."""
MISSED: Final = "MISSED"


def measure(spec: dict[str, Any], data: str) -> PlanReport | None:
    """Run a job on a new local fleet, and return its predicted and measured costs.

    `data` is the folder of the data sets, or empty if there is none. Raise FogError if the job does not finish.
    """
    agents = spec["nodes"]["count"] or 4
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        name = spec["data"]["name"]
        files = {name: str(Path(data, name))} if data and Path(data, name).exists() else {}
        options = {"datasets": _random_data(Path(folder)) if name in CUSTOM_DATA_SHAPES else files}
        with LocalFleet(Path(folder), agents, agent_options=options) as fleet, fleet.client() as client:
            fleet.wait_for_nodes(client, agents + 1, math.inf)
            deadline = time.monotonic() + OPEN_DATA_TIMEOUT_S
            while (
                options["datasets"]
                and time.monotonic() < deadline
                and not all(client.ask(ReadNode(node)).profile.contents for node in fleet.tiers_and_sites())
            ):
                client.process_next_event(time.monotonic() + 0.2)
            return require_finished(follow_job(client, client.ask(SubmitJob(spec)).job, Output(json=True))).plan


def verdict_cells(plan: PlanReport | None) -> tuple[str, ...]:
    """Return the table's cells from the prediction to the verdict.

    They include the error even for a job that is dominated by messaging.
    """
    if plan is None or plan.measured is None or plan.error is None:
        return "-", "-", "-", "-", "no prediction is made"
    step = plan.predicted
    if step.dominated_by_messaging:
        verdict = "dominated by messaging"
    elif abs(plan.error) <= MAX_RELATIVE_ERROR:
        verdict = f"within {MAX_RELATIVE_ERROR:.0%}"
    else:
        verdict = MISSED
    return (
        f"{1e3 * step.step_s:.1f}",
        f"{step.messaging_s / step.step_s:.0%}",
        f"{1e3 * plan.measured.step_s:.1f}",
        f"{plan.error:+.0%}",
        verdict,
    )


def _random_data(folder: Path) -> dict[str, str]:
    """Write each custom data set with 1 000 training and 200 test examples, and return the files by name."""
    rng = np.random.default_rng(0)
    ids = np.arange(1200)
    for name, shape in CUSTOM_DATA_SHAPES.items():
        x = rng.normal(size=(len(ids), *shape)).astype(np.float32)
        y = ids % 4
        np.savez(
            folder / name,
            x_train=x[:1000],
            y_train=y[:1000],
            id_train=ids[:1000],
            x_test=x[1000:],
            y_test=y[1000:],
            id_test=ids[1000:],
        )
    return {name: str(folder / f"{name}.npz") for name in CUSTOM_DATA_SHAPES}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="examples, without .yaml (default: all)")
    parser.add_argument("--runs", type=int, default=3, choices=(1, 3, 5, 7, 9), help="of each example (default: 3)")
    arguments = parser.parse_args()
    names = arguments.names or sorted(
        file.stem for file in EXAMPLES.glob("*.yaml") if "registry" not in load_job(file).model
    )
    write_line(f"| {' | '.join(COLUMNS)} |")
    write_line("|---" * len(COLUMNS) + "|")
    data = os.environ.pop("FOGLEARN_DATA", "")  # otherwise every agent opens every data set there while the job runs
    missed = False
    for name in names:
        runs: list[PlanReport] = []
        try:
            job = load_job(EXAMPLES / f"{name}.yaml")
            plans = [measure(job_spec(job), data) for _ in range(arguments.runs)] if can_plan(job) else []
            runs = sorted(
                (plan for plan in plans if plan is not None and plan.error is not None), key=lambda plan: plan.error
            )
            cells = verdict_cells(runs[len(runs) // 2] if runs else None)
        except FogError as error:
            cells = "-", "-", "-", "-", f"{MISSED}, did not run: {error}"
        missed |= cells[-1].startswith(MISSED)
        errors = ", ".join(f"{plan.error:+.0%}" for plan in runs)
        write_line(f"| {' | '.join((name, *cells, errors))} |")
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
