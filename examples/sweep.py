"""Try three learning rates with two model sizes on the digits, and keep the best model.

python examples/sweep.py            on the simulator
python examples/sweep.py --live     on your fleet, with the settings of fogctl
"""

import argparse
import contextlib
import itertools
from pathlib import Path

import foglearn

JOB = Path(__file__).with_name("digits.yaml")

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--live", action="store_true", help="submit to a fleet instead of simulating")
parser.add_argument("--rounds", type=int, default=10)
parser.add_argument("--out", default="out", help="folder for the best model")
options = parser.parse_args()

results = []
with foglearn.connect() if options.live else contextlib.nullcontext() as fleet:
    print("trial       lr  hidden  accuracy")
    for number, (lr, hidden) in enumerate(itertools.product((0.001, 0.01, 0.1), (16, 64)), 1):
        name, changes = f"sweep-{number}", {"train.lr": lr, "model.hidden": [hidden], "train.rounds": options.rounds}
        run = fleet.submit(JOB, name=name, changes=changes).wait() if fleet else foglearn.simulate(JOB, name=name, changes=changes, local=True)
        results.append(result := run.result())
        print(f"{result.job:8} {lr:5} {hidden:7} {result.metrics['accuracy']:9.3f}")

best = max(results, key=lambda result: result.metrics["accuracy"])
print(f"best: {best.save(options.out)}")
