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


def recordings(validate):
    """Return the windows, the activity and the person of each, and which of them are for training and which are asked about."""
    x, activity, person = mixed(*har.ready_made())
    known = ~np.isin(person, har.TEST_PERSONS)
    asked = np.isin(person, np.unique(person[known])[::3]) if validate else ~known
    return x, activity, person, known & ~asked, asked


def judge(job, windows, unusual, seed):
    """Train the job on $FOGLEARN_DATA/har-normal. Return its AUROC, and the shares of normal and of unusual windows above its threshold."""
    model = foglearn.simulate(job, nodes=4, changes={"seed": seed}, local=True).result().load()
    with torch.no_grad():
        scores = model(torch.from_numpy(windows[:, [har.CHANNELS.index(name) for name in model.features]]))
    alarms = model.is_anomaly(scores).numpy()
    return roc_auc_score(unusual, scores), alarms[~unusual].mean(), alarms[unusual].mean()


def compare(job, x, activity, person, trains, asked, left_out, seed):
    """Return our AUROC, the forest's, and the shares of normal and of unusual windows above the threshold."""
    normal, unusual = trains & (activity != left_out), activity[asked] == left_out
    with tempfile.TemporaryDirectory() as folder:
        har.write(Path(folder, "har-normal", "signals.csv"), x[normal], activity[normal], person[normal])
        os.environ["FOGLEARN_DATA"] = folder
        auroc, false_alarms, found = judge(job, x[asked], unusual, seed)
    rows = x.reshape(len(x), -1)
    forest = -IsolationForest(random_state=seed).fit(rows[normal]).score_samples(rows[asked])
    return auroc, roc_auc_score(unusual, forest), false_alarms, found


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("job", nargs="?", type=Path, default=HERE / "job.yaml", help="another job file, such as autoencoder.yaml")
    parser.add_argument("--validate", action="store_true", help="for choosing settings: ask about a third of the training persons, not the test ones")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds uci-har")
    data = recordings(arguments.validate)
    line, figures = "{:<12}{:>13.3f}{:>18.3f}{:>14.3f}{:>8.3f}", []
    print("left out          the job  isolation forest  false alarms   found")
    for number, name in enumerate(har.ACTIVITIES):
        figures.append(compare(arguments.job, *data, number, arguments.seed))
        print(line.format(name, *figures[-1]), flush=True)
    print(line.format("mean", *np.mean(figures, axis=0)))


if __name__ == "__main__":
    main()
