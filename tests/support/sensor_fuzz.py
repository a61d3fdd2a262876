"""Feeds seeded random messages and the largest ones to sensors: `python -m support.sensor_fuzz COUNT [SEED]`."""

import json
import random
import re
import sys
import time
from pathlib import Path

from fog_common.wire.data.windows import Windowing
from support.sensors import START, FakeSensor, signature_of

KEYS = ["a", "a", "name", "n", "id", "device", "type", "value", "v", "q", "quality", "StatusCode", "error", "t", "bn"]
KEYS += ["bt", "bv", "values", "", ".", "a.0", "a.hex", "recording", "=1", "k" * 300]
VALUES = [0, 1, 192, 2.5, -1e308, 10**400, START, float("nan"), None, True, False, "", " ", "a", "p-1", "p-2", "Bad"]
VALUES += ["0A1F", "0x", "12", "1e999", "\ud800", "\0", "/+#", "x" * 300, "2026-03-14T00:00:00Z"]
LARGEST = [
    {"k" * 120_000: {str(n): 1 for n in range(13_000)}},
    {"name": "k" * 120_000, "value": 1} | {str(n): 1 for n in range(13_000)},
    [{"bn": "k" * 120_000, "n": "a", "v": 1}, *[{}] * 40_000],
    [{"bt": list(range(2000))}, *[{}] * 70_000],
    [{"a": 1}] * 30_000,
    [{"n": "a", "v": 1}] * 15_000,
    {"d": [{"n": "a", "v": 1}] * 15_000},
    [[1] * 8] * 14_000,
    [1, 2] * 65_000,
]


def random_json(rng, depth=0):
    kind = rng.random() + 0.25 * depth
    if kind < 0.75:
        return {rng.choice(KEYS): random_json(rng, depth + 1) for _ in range(rng.randrange(6))}
    if kind < 0.95:
        return [random_json(rng, depth + 1) for _ in range(rng.randrange(3))] * rng.choice([1, 1, 17])
    return rng.choice(VALUES)


def main(count, seed=0):
    rng = random.Random(seed)
    windows = Windowing(3, 1, "time", period=1.0, resampled=True)
    sensors = [
        FakeSensor(),
        FakeSensor(signature_of("a", windows=windows), "p/{machine}", time="t"),
        FakeSensor(signature_of("a"), "p/x"),
    ]
    result = {"readings": 0, "examples": 0, "slowest_s": 0.0}
    for number in range(count + len(LARGEST)):
        is_random = number < count
        document = random_json(rng) if is_random else LARGEST[number - count]
        payload = bytearray(json.dumps(document, separators=(",", ":")).encode())
        if is_random and rng.random() < 0.1:
            payload[rng.randrange(len(payload))] = rng.randrange(256)
        for sensor in sensors if is_random else [FakeSensor()]:
            started_at = time.process_time()
            sensor.send(rng.choice(["p/x", "p/x", f"p/{number}"]), bytes(payload), after_s=0.1)
            result["slowest_s"] = max(result["slowest_s"], time.process_time() - started_at)
            if number % 50 == 0:
                assert sensor.status == "live" or sensor.problem
                sensor.state.machines(sensor.now)
            for name in ("readings", "examples"):
                result[name] += len(getattr(sensor, name))
                getattr(sensor, name).clear()
    peak_kb = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]
    sys.stdout.write(json.dumps(result | {"peak_mb": int(peak_kb) / 1000}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
