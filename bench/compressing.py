"""Measures the costs of the codecs that compress model updates.

- Size: the bits in which a sparse codec stores the positions of its values (by Rice coding), relative to their entropy.
- Speed: the CPU time to encode and decode a million values, and for quantisation its ratio to a NumPy copy.
- Share of a round: the CPU time of the codecs in the simulator, over that of a round on a fleet of real processes.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib import import_module
from math import lgamma, log
from multiprocessing import get_context
from statistics import median
from typing import Any, Final

import numpy as np

from bench.rounds import JOB, NODES
from bench.roundtime import running_job
from fog_common.system.heap import keep_freed_memory
from fog_learning.compression.codecs.coding import decode, encode
from fog_learning.compression.codecs.positions import write_positions
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import total_values
from fog_learning.job.compression_scheme import Scheme

SHAPES: Final = ((963, 64), (963,), (963, 963), (963,), (10, 963), (10,))
"""The shapes of the tensors of the model in bench/rounds.py."""
FRACTIONS: Final = (0.001, 0.0025, 0.01, 0.05, 0.1)
"""The fractions of values that a sparse codec keeps."""
OTHER_CODECS: Final = ("float16", "quantize 4 stochastic", "ternary 0.01", "sign", "lowrank 4", "tcs 0.011")
"""Codecs with their parameters. `tcs` is time-correlated sparsification (Ozfatura et al. 2021)."""
REPEATS: Final = 25
LIVE_ROUND_CODECS: Final = ({"quantize": 4}, {"topk": 0.01}, {"ternary": 0.01})
TRAINING_JOB: Final = {**JOB, "method": {"name": "fedavg", "local_steps": 20}, "train": {"batch_size": 32, "lr": 0.05}}
WARMUP_ROUNDS: Final = 2
TIMED_ROUNDS: Final = 10


def measure() -> dict[str, dict[str, Any]]:
    values = (1e-3 * np.random.default_rng(0).standard_t(4, total_values(SHAPES))).astype(np.float32)
    widths = {f"bits_{bits}": _codec_and_copy_seconds(values, Scheme("quantize", bits)) for bits in (8, 4, 2, 1)}
    ratios = {name: copy_s / codec_s for name, (codec_s, copy_s) in widths.items()}
    return {
        "rice_ratio": _with_max_value(
            {f"at_{fraction}": _bits_over_entropy(fraction, len(values)) for fraction in (*FRACTIONS, 0.2, 0.38, 0.5)}
        ),
        "quantize_ratio": {
            "value": min(ratios.values()),
            **ratios,
            "copy_ms": 1e3 * median(copy_s for _, copy_s in widths.values()),
        },
        "topk_ms": _with_max_value(
            {f"at_{fraction}": _ms_per_million_values(values, Scheme("topk", fraction)) for fraction in FRACTIONS}
        ),
        "topk_ratio": _topk_over_partition(values),
        "other_codecs_ms": _with_max_value(
            {name.replace(" ", "_"): _ms_per_million_values(values, Scheme.parse(name)) for name in OTHER_CODECS}
        ),
        "codec_share": _codec_cpu_shares(TRAINING_JOB),
        "codec_share_bare": _codec_cpu_shares(JOB),
    }


def _codec_cpu_shares(job: dict[str, Any]) -> dict[str, float]:
    """Return the codecs' share of a round's CPU time, for each of LIVE_ROUND_CODECS used in both directions.

    A round's CPU time is that of all processes of a live fleet. The details named `*_ops_ms` cover all ops (named
    tensor computations) of compression, including the codecs that they call.
    """
    shares: dict[str, float] = {}
    details: dict[str, float] = {}
    for codec in LIVE_ROUND_CODECS:
        name = next(iter(codec))
        spec = {**job, "compression": {"up": codec}}
        with running_job(NODES, spec) as live:
            round_s = sum(live.measure_rounds().cpu_s.values())
        with ProcessPoolExecutor(1, get_context("spawn"), keep_freed_memory) as child:
            codecs_s, ops_s = child.submit(_round_cpu_seconds, spec).result()
        shares[name] = codecs_s / round_s
        details |= {f"{name}_ms": 1e3 * codecs_s, f"{name}_ops_ms": 1e3 * ops_s, f"{name}_round_ms": 1e3 * round_s}
    return _with_max_value(shares) | details


def _round_cpu_seconds(spec: dict[str, Any]) -> tuple[float, float]:
    """Return the CPU seconds per round of the codecs and of the compression ops, summed over all nodes.

    The simulator runs the same ops as a live fleet, but in one thread. Call this in a separate process, because it
    replaces the product's functions by timed ones for good.
    """
    from fog_learning.compression.descriptor import OPS
    from fog_sim.costs import torch_backend
    from fog_sim.links import PRESETS
    from fog_sim.world import Simulation

    seconds = np.zeros(2)  # of the two groups of functions: the codecs and the ops

    def timed(function: Callable[..., Any], group: int, *arguments: Any) -> Any:
        started_at = time.thread_time()
        result = function(*arguments)
        seconds[group] += time.thread_time() - started_at
        return result

    def job_seconds(rounds: int) -> Array:
        simulation = Simulation(NODES, PRESETS["lan"], torch_backend, seed=1)
        before = seconds.copy()
        simulation.run(simulation.submit({**spec, "train": {**spec["train"], "rounds": rounds}}), 1e4)
        return seconds - before

    codec_functions = [f"{encode.__module__}:{name}" for name in ("encode", "decode")]
    op_functions = [op.function for op in OPS]
    for group, qualified_names in enumerate((codec_functions, op_functions)):
        for qualified_name in qualified_names:
            module_name, name = qualified_name.split(":")
            module = import_module(module_name)
            setattr(module, name, partial(timed, getattr(module, name), group))
    # The first job pays for imports. The difference between the other two leaves out the start of a job.
    _, short, long = map(job_seconds, (WARMUP_ROUNDS, WARMUP_ROUNDS, WARMUP_ROUNDS + TIMED_ROUNDS))
    codecs_s, ops_s = (long - short) / TIMED_ROUNDS
    return float(codecs_s), float(ops_s)


def _with_max_value(parts: dict[str, float]) -> dict[str, float]:
    return {"value": max(parts.values()), **parts}


def _bits_over_entropy(fraction: float, size: int) -> float:
    positions = np.flatnonzero(np.random.default_rng(0).random(size) < fraction)
    entropy_bits = (lgamma(size + 1) - lgamma(len(positions) + 1) - lgamma(size - len(positions) + 1)) / log(2)
    return 8 * len(write_positions(positions, size)) / entropy_bits


def _topk_over_partition(values: Array) -> dict[str, float]:
    """Return the time of `topk` at the largest fraction over that in which NumPy only selects as many positions."""
    fraction = max(FRACTIONS)
    scheme = Scheme("topk", fraction)
    kept = round(fraction * len(values))
    ratios = [
        _cpu_seconds(lambda: decode(encode(values, SHAPES, scheme), SHAPES))
        / _cpu_seconds(lambda: np.argpartition(np.abs(values), -kept))
        for _ in range(REPEATS)
    ]
    return {"value": median(ratios), "least": min(ratios), "most": max(ratios)}


def _ms_per_million_values(values: Array, scheme: Scheme) -> float:
    return 1e9 * _codec_and_copy_seconds(values, scheme)[0] / len(values)


def _codec_and_copy_seconds(values: Array, scheme: Scheme) -> tuple[float, float]:
    """Return the median seconds of encoding plus decoding, and of a copy into allocated memory, run alternately."""
    target, reference = np.empty_like(values), values[::-1].copy()

    def encode_and_decode() -> Array:
        return decode(encode(values, SHAPES, scheme, last_change=reference), SHAPES, last_change=reference)

    pairs = [(_cpu_seconds(encode_and_decode), _cpu_seconds(lambda: np.copyto(target, values))) for _ in range(REPEATS)]
    return median(codec_s for codec_s, _ in pairs), median(copy_s for _, copy_s in pairs)


def _cpu_seconds(action: Callable[[], object]) -> float:
    started_at = time.thread_time()
    action()
    return time.thread_time() - started_at
