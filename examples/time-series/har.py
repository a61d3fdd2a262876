"""Join the overlapping windows of UCI HAR back into signals, and write them as a phone would: CSV with timestamps.

    python har.py OUT               writes OUT/har-signals/train.csv and test.csv, with the persons of the official split
    python har.py OUT --by-person   writes OUT/person-N.csv for each of the 30 persons

It reads $FOGLEARN_DATA/uci-har/uci-har-windows.npz. See `fogctl docs time-series`.
"""

import argparse
import os
from pathlib import Path

import numpy as np

CHANNELS = [f"{sensor}_{axis}" for sensor in ("body_acc", "body_gyro", "total_acc") for axis in "xyz"]
ACTIVITIES = ["walking", "upstairs", "downstairs", "sitting", "standing", "laying"]
TEST_PERSONS = [2, 4, 9, 10, 12, 13, 18, 20, 24]
STEP = 64
PERIOD = np.timedelta64(20, "ms")
# The data set has no times, so these are made up: each person begins on the same morning, and pauses between recordings.
START, PAUSE = np.datetime64("2012-06-01T09:00:00.000"), np.timedelta64(10, "s")


def ready_made():
    """Return the windows (N, 9, 128) in g and rad/s, and the activity and the person of each."""
    with np.load(Path(os.environ["FOGLEARN_DATA"], "uci-har", "uci-har-windows.npz")) as arrays:
        return arrays["x"] / 1024, arrays["y"], arrays["subject"]


def write(file, x, activity, person):
    """Write windows as one table. A window continues a recording if its first half is the second half of the one before."""
    continues = (x[1:, :, :STEP] == x[:-1, :, STEP:]).all(axis=(1, 2)) & (activity[1:] == activity[:-1]) & (person[1:] == person[:-1])
    line, clocks = ",".join(["%sZ", "%s", "%s"] + ["%.4f"] * len(CHANNELS)) + "\n", {}
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("w") as out:
        out.write(",".join(["time", "person", "activity", *CHANNELS]) + "\n")
        for recording in np.split(np.arange(len(x)), np.flatnonzero(~continues) + 1):
            first = recording[0]
            signal = np.concatenate([x[first, :, :STEP], *x[recording, :, STEP:]], axis=1).T
            times = clocks.get(person[first], START) + PERIOD * np.arange(len(signal))
            clocks[person[first]] = times[-1] + PAUSE
            known = int(person[first]), ACTIVITIES[activity[first]]
            out.writelines(line % (time, *known, *row) for time, row in zip(times.astype(str).tolist(), signal.tolist(), strict=True))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("out", type=Path)
    parser.add_argument("--by-person", action="store_true")
    arguments = parser.parse_args()
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds uci-har")
    x, activity, person = ready_made()
    is_test = np.isin(person, TEST_PERSONS)
    parts = {"har-signals/train.csv": ~is_test, "har-signals/test.csv": is_test}
    if arguments.by_person:
        parts = {f"person-{number}.csv": person == number for number in np.unique(person)}
    for name, chosen in parts.items():
        write(arguments.out / name, x[chosen], activity[chosen], person[chosen])
        print(arguments.out / name)


if __name__ == "__main__":
    main()
