"""Compares the defaults with exact training and with settings chosen by hand, on simulated fleets of unequal nodes.

    python -m bench.unequal [FIRST_SEED] [--fleets 20] [--cache DIR]

Each seed draws a fleet and a job. It needs MNIST in $FOGLEARN_DATA. The exit code is 1 if on any fleet the defaults are
more than a tenth slower than exact training, or end more than a point below it.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import io
import json
import math
import random
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any, Final, NamedTuple

import foglearn
from fog_common.errors import ConfigError

Keys = dict[str, Any]
Curve = list[tuple[float, float]]
"""The simulated seconds and the accuracy after each round."""

EXACT: Final[Keys] = {"compression": "none", "train.batch_shares": {}}
TIERS: Final = ("fog", "edge", "thing")
TARGET_SHARE: Final = 0.95
"""The target as a share of the exact job's final accuracy. Closer to that, noise would decide who is first."""
MAX_SLOWDOWN, MAX_LOSS = 1.1, 0.01


class Case(NamedTuple):
    title: str
    job: Keys
    links: Keys
    topology: Keys


def draw(seed: int) -> Case:
    """Draw a fleet and a job. The tier `fog` has ordinary boards, and the others may have thin links or be slow."""
    rng = random.Random(seed)

    def between(low: float, high: float) -> float:
        return float(f"{low * (high / low) ** rng.random():.2g}")

    is_equal, flops, tiers = rng.random() < 0.15, between(1e9, 8e9), {}
    for tier, thin_chance, slow_chance in zip(TIERS, (0.1, 0.8, 0.25), (0.0, 0.25, 0.8), strict=True):
        is_thin, is_slow = (not is_equal and rng.random() < chance for chance in (thin_chance, slow_chance))
        rate, latency_s = (between(2e4, 7e5), between(0.02, 0.3)) if is_thin else (3e6, 0.004)
        link = {
            "up_bytes_s": rate,
            "down_bytes_s": rate * (rng.choice((1, 2, 5)) if is_thin else 1),
            "latency_s": latency_s,
        }
        tiers[tier] = {"link": link, "node": {"flops": flops / (between(2, 30) if is_slow else 1)}}
    counts = [rng.randint(1, most) for most in (6, 3, 3)]
    model = rng.choice(
        [{"name": "mlp", "hidden": [width]} for width in (32, 64, 64, 128)] + [{"name": "cnn", "channels": [4, 8]}]
    )
    method = rng.choice(["fedavg"] * 4 + ["fog", "gossip"])
    partition = rng.choice(("iid", "dirichlet", "shards"))
    optimiser, train = rng.choice(
        [
            ("SGD", {"lr": 0.1}),
            ("momentum", {"lr": 0.02, "momentum": 0.9}),
            ("Adam", {"lr": 0.003, "optimizer": "adam"}),
        ]
    )
    rounds = rng.choice((8, 15) if model["name"] == "cnn" else (8, 20, 40))
    where = "federated" if method == "fedavg" and rng.random() < 0.25 else "central"
    job = {
        "name": "unequal",
        "seed": seed,
        "method": {"name": method},
        "model": model,
        "data": {"name": "mnist", "train_limit": 12_000, "test_limit": 2000, "partition": {"kind": partition}},
        "train": {"rounds": rounds, **train},
        "evaluation": {"where": where},
        "nodes": {"select": {"tier": TIERS}},
    }
    links = {"link": tiers["fog"]["link"], "tiers": tiers, "spread": 0.0 if is_equal else 0.2}
    groups = [{"tier": tier, "per_site": count} for tier, count in zip(TIERS, counts, strict=True)]
    nodes = f"{sum(counts)}{' equal' * is_equal} nodes"
    title = f"{nodes}, `{method}`, `{model['name']}`, {partition}, {optimiser}, {rounds} rounds"
    return Case(title + ", own test data" * (where == "federated"), job, links, {"groups": groups})


def by_hand(case: Case) -> dict[str, Keys]:
    """Return what someone might try who knows the fleet."""
    speeds = {tier: keys["node"]["flops"] for tier, keys in case.links["tiers"].items()}
    shares = {
        f"{group['tier']}-{number + 1}": max(0.1, round(speeds[group["tier"]] / speeds["fog"], 2))
        for group in case.topology["groups"]
        for number in range(group["per_site"])
    }
    return {
        "4 bits": {"compression": {"up": {"quantize": 4}}},
        "ternary": {"compression": {"up": {"ternary": 0.05}}},
        "auto": {"compression": {"up": "auto"}},
        "quorum": {"stragglers": {"quorum": 0.7, "late": "accept"}},
        "async": {"rounds": {"mode": "async", "buffer": 2}, "train.rounds": 3 * case.job["train"]["rounds"]},
        "shares": {"train.batch_shares": shares},
        "shares, 4 bits": {"train.batch_shares": shares, "compression": {"up": {"quantize": 4}}},
    }


def run(case: Case, changes: Keys, cache: Path | None = None) -> Curve:
    """Simulate the job with these changes, or take its curve from `cache`."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()):
        stored = (cache or Path(folder)) / hashlib.sha256(json.dumps([case, changes]).encode()).hexdigest()
        if not stored.exists():
            (links := Path(folder, "links.yaml")).write_text(json.dumps(case.links))
            (topology := Path(folder, "topology.yaml")).write_text(json.dumps(case.topology))
            done = foglearn.simulate(case.job, changes=changes, links=links, topology=topology)
            stored.write_text(
                json.dumps([(row["wall_s"], row["accuracy"]) for row in done.history if "accuracy" in row])
            )
        return [(seconds, accuracy) for seconds, accuracy in json.loads(stored.read_text())]


def seconds_to(target: float, curve: Curve) -> float:
    """Return when the accuracy first reaches the target, interpolated between two rounds."""
    for (before_s, before), (after_s, after) in zip([(0.0, 0.0), *curve], curve, strict=False):
        if after >= target:
            return before_s + (after_s - before_s) * (target - before) / (after - before)
    return math.inf


def final_accuracy(curve: Curve) -> float:
    return curve[-1][1]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first_seed", type=int, nargs="?", default=1000)
    parser.add_argument("--fleets", type=int, default=20)
    parser.add_argument("--cache", type=Path, help="an existing folder that keeps all runs but those of the defaults")
    options = parser.parse_args()
    _say("| Seed | Fleet and job | Exact | Defaults | Best by hand |\n|---|---|---|---|---|")
    missed, speedups, gaps = [], [], []
    for seed in range(options.first_seed, options.first_seed + options.fleets):
        case = draw(seed)
        curves = {"exact": run(case, EXACT, options.cache), "defaults": run(case, {})}
        for name, changes in by_hand(case).items():
            with contextlib.suppress(ConfigError):  # not every method has every setting
                curves[name] = run(case, EXACT | changes, options.cache)
        finals = {name: final_accuracy(curve) for name, curve in curves.items()}
        times = {name: seconds_to(TARGET_SHARE * finals["exact"], curve) for name, curve in curves.items()}
        accurate = [name for name in curves if finals[name] >= finals["exact"] - MAX_LOSS]
        best = min((name for name in accurate if name != "defaults"), key=times.__getitem__)
        if times["defaults"] > MAX_SLOWDOWN * times["exact"] or "defaults" not in accurate:
            missed.append(seed)
        speedups.append(times["exact"] / times["defaults"])
        gaps.append(times["defaults"] / times[best])
        cells = " | ".join(f"{times[name]:.1f} s, {finals[name]:.3f}" for name in ("exact", "defaults", best))
        _say(f"| {seed} | {case.title} | {cells} ({best}) |")
    _say(f"\nIn the median, the defaults are {statistics.median(speedups):.1f} times as fast as exact training,")
    _say(
        f"and take {statistics.median(gaps):.2f} times as long as the best by hand. Seeds that miss: {missed or 'none'}."
    )
    return int(bool(missed))


def _say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
