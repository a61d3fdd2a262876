"""Leave each activity of UCI HAR out of the training data in turn, and see how well job.yaml finds it in the windows of other persons.

It prints each AUROC beside that of scikit-learn's isolation forest, which gets the training windows of all nodes in one place.
It reads $FOGLEARN_DATA/uci-har/uci-har-windows.npz. See `fogctl docs anomalies`.
"""

import argparse
import os
import runpy
import tempfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
from sklearn.ensemble import IsolationForest
from sklearn.metrics import roc_auc_score

import foglearn

HERE = Path(__file__).parent
har = SimpleNamespace(**runpy.run_path(str(HERE.parent / "time-series" / "har.py")))


def mixed(x, activity, person):
    """Shuffle the recordings. They are sorted by activity, so the latest windows, which a job holds out, would all be of one."""
    continues = (x[1:, :, : har.STEP] == x[:-1, :, har.STEP :]).all(axis=(1, 2))
    recordings = np.split(np.arange(len(x)), np.flatnonzero(~continues) + 1)
    order = np.concatenate([recordings[at] for at in np.random.default_rng(0).permutation(len(recordings))])
    return x[order], activity[order], person[order]


def compare(x, activity, person, trains, asked, left_out, seed):
    """Return our AUROC, the forest's, and the shares of normal and of unusual windows above the threshold."""
    normal, unusual = trains & (activity != left_out), activity[asked] == left_out
    with tempfile.TemporaryDirectory() as folder:
        har.write(Path(folder, "har-normal", "signals.csv"), x[normal], activity[normal], person[normal])
        os.environ["FOGLEARN_DATA"] = folder
        model = foglearn.simulate(HERE / "job.yaml", nodes=4, changes={"seed": seed}, local=True).result().load()
    with torch.no_grad():
        scores = model(torch.from_numpy(x[asked][:, [har.CHANNELS.index(name) for name in model.features]]))
    alarms, rows = model.is_anomaly(scores).numpy(), x.reshape(len(x), -1)
    forest = -IsolationForest(random_state=seed).fit(rows[normal]).score_samples(rows[asked])
    return roc_auc_score(unusual, scores), roc_auc_score(unusual, forest), alarms[~unusual].mean(), alarms[unusual].mean()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--validate", action="store_true", help="for choosing settings: ask about a third of the training persons, not the test ones")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds uci-har")
    x, activity, person = mixed(*har.ready_made())
    known = ~np.isin(person, har.TEST_PERSONS)
    asked = np.isin(person, np.unique(person[known])[::3]) if arguments.validate else ~known
    line, figures = "{:<12}{:>13.3f}{:>18.3f}{:>14.3f}{:>8.3f}", []
    print("left out      autoencoder  isolation forest  false alarms   found")
    for number, name in enumerate(har.ACTIVITIES):
        figures.append(compare(x, activity, person, known & ~asked, asked, number, arguments.seed))
        print(line.format(name, *figures[-1]), flush=True)
    print(line.format("mean", *np.mean(figures, axis=0)))


if __name__ == "__main__":
    main()
