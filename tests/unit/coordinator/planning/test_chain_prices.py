"""The cheapest chain of a split model against the prices of all chains that memory and policies allow."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import combinations

import pytest
from msgspec.structs import replace

from fog_common.wire.serving.deployment import CutPoint, EarlyExit, Export, Signature, StoredFile, TensorSpec
from fog_common.wire.serving.split import MAX_HOPS, Hop, LinkMeasurement, SegmentChain
from fog_coordinator.planning.inference_cost import ChainCostModel, ServingTask
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import PlacementSection
from fog_learning.serving.inference.split_settings import CutKeys, blocks_memory_bytes


def model(rng: random.Random, blocks: int) -> Export:
    cut_points = {
        f"b{at}": CutPoint(TensorSpec(f"b{at}", "FP32", (-1, rng.choice((4, 100, 5000)))), rng.uniform(1e5, 1e8))
        for at in range(blocks)
    }
    signature = Signature(
        (TensorSpec("x", "FP32", (-1, 1000)),), (cut_points[f"b{blocks - 1}"].tensor,), own_scale=rng.random() < 0.2
    )
    files = {name: StoredFile("0" * 64, rng.choice((10, 30))) for name in cut_points}
    return Export("float32", StoredFile("0" * 64, 100), signature, blocks=files, borders=cut_points)


def tasks_of(rng: random.Random, count: int, blocks: int, near: bool) -> list[ServingTask]:
    """With `near`, links cost next to nothing, so that long chains are the best."""
    return [
        ServingTask(
            f"t{number}",
            NodeProfile(f"n{number}"),
            rng.choice((40, 120, 10**6, 10**6)),
            {block: rng.uniform(0.001, 0.1) for block in range(blocks) if near or rng.random() < 0.8},
            {
                f"t{other}": LinkMeasurement(0.0, 1e12)
                if near
                else LinkMeasurement(rng.uniform(0, 0.05), rng.uniform(1e4, 1e8))
                for other in range(count)
            },
            rng.choice((None, 0.9, 0.9, 0.1)),
            rng.choice((0.0, 0.5)),
            rng.random() < 0.7,
            rng.random() < 0.9,
        )
        for number in range(count)
    ]


def allowed(export: Export, tasks: list[ServingTask], plan: CutKeys) -> Iterator[SegmentChain]:
    blocks = len(export.borders)
    cuts = (
        [plan.segment_starts(export)]
        if plan.cuts
        else [cut for hops in range(MAX_HOPS + 1) for cut in combinations(range(blocks), hops)]
    )
    for cut in cuts:
        for helpers in combinations(tasks[1:], len(cut)):
            chain = SegmentChain(
                "t0", 1, tuple(Hop(each.task, first) for each, first in zip(helpers, cut, strict=True))
            )
            sees = (
                each.may_see_activations if first else each.may_see_inputs and not export.signature.own_scale
                for each, first in zip(helpers, cut, strict=True)
            )
            if all(sees) and all(
                blocks_memory_bytes(export, chain.blocks_of(each.task, blocks)) <= each.capacity_bytes
                for each in (tasks[0], *helpers)
            ):
                yield chain


@pytest.mark.parametrize("near", [False, True])
def test_no_allowed_chain_is_cheaper_than_the_chosen_one(near: bool) -> None:
    lengths = set()
    for seed in range(25 if near else 120):
        rng = random.Random(seed)
        blocks, count = (6, 7) if near else (rng.randint(1, 5), rng.randint(1, 5))
        export, tasks = model(rng, blocks), tasks_of(rng, count, blocks, near)
        named = sorted(rng.sample(range(blocks - 1), rng.randint(0, min(blocks - 1, 3)))) if seed % 3 == 0 else []
        plan = CutKeys(cut=tuple(f"b{at}" for at in named) or "auto", activations=rng.choice(("float32", "int8")))
        rules = replace(PlacementSection(), objective="latency" if near else rng.choice(("latency", "energy", "bytes")))
        exits = [EarlyExit("b0", 0.9, 0.6)] if blocks > 1 and seed % 2 else []
        prices, chains = (
            ChainCostModel(1, export, exits, tasks, plan=plan, placement=rules, byte_inputs=False),
            list(allowed(export, tasks, plan)),
        )
        if (best := prices.best_chain()) is None:
            assert not chains, seed
        else:
            assert best in chains and prices.price(best) == pytest.approx(min(map(prices.price, chains))), seed
            lengths.add(len(best.hops))
    assert max(lengths) >= 3
