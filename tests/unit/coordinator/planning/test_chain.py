"""Which segment of a chain goes where: the dynamic programme against trying everything."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_coordinator.planning.greedy import assign_greedily
from fog_coordinator.planning.hysteresis import Hysteresis
from fog_coordinator.planning.inference_cost import PricedChain, Segment, best_chains
from support.few import example_count

pytestmark = pytest.mark.thorough


class Instance:
    """A small random chain: speeds of places, FLOPs and memory of blocks, bytes of cuts, links between places."""

    def __init__(self, blocks, stages, speed, capacity, link):
        self.blocks, self.stages = blocks, stages
        self.speed, self.room, self.link = speed, capacity, link

    def price(self, segment: Segment, before: Segment | None) -> float | None:
        work = self.blocks[segment.start : segment.stop]
        if sum(size for _, size, _ in work) > self.room[segment.location]:
            return None
        seconds = (
            max(flops for flops, _, _ in work) + sum(flops for flops, _, _ in work) / self.speed[segment.location]
        )  # not additive over blocks
        if before is not None:
            seconds += self.blocks[segment.start - 1][2] * self.link[before.location, segment.location]
        return seconds

    def everything(self) -> list[PricedChain]:
        """All plans: each block says its stage, stages do not go back."""
        chains = []
        n = len(self.blocks)
        for stages_of in product(range(len(self.stages)), repeat=n):
            if list(stages_of) != sorted(stages_of):
                continue
            segments, price = [], 0.0
            for stage in sorted(set(stages_of)):
                first = stages_of.index(stage)
                segment = Segment(stage, self.stages[stage], first, first + stages_of.count(stage))
                extra = self.price(segment, segments[-1] if segments else None)
                if extra is None:
                    break
                price += extra
                segments.append(segment)
            else:
                chains.append(PricedChain(price, tuple(segments)))
        return sorted(chains, key=lambda chain: chain.price)


@st.composite
def instances(draw) -> Instance:
    digit = st.integers(1, 9)
    names = [f"s{stage}" for stage in range(draw(st.integers(1, 6)))]
    blocks = draw(st.lists(st.tuples(digit, digit, digit), min_size=1, max_size=5))
    return Instance(
        blocks,
        names,
        {name: draw(digit) for name in names},
        {name: draw(st.integers(4, 40)) for name in names},
        {pair: draw(st.integers(0, 9)) for pair in product(names, names)},
    )


@settings(max_examples=example_count(400))
@given(instances(), st.integers(1, 4))
def test_dynamic_programming_equals_brute_force(instance: Instance, keep: int):
    """The cheapest plan and the runners-up, for prices that depend on the place before and do not add up over blocks."""
    found = best_chains(len(instance.blocks), instance.stages, instance.price, keep=keep)
    everything = instance.everything()
    assert [round(chain.price, 9) for chain in found] == [round(chain.price, 9) for chain in everything[:keep]]
    assert len({chain.segments for chain in found}) == len(found)
    for chain in found:
        assert chain.segments in {other.segments for other in everything}


def test_an_impossible_chain_has_no_plan():
    assert best_chains(2, ["a"], lambda segment, before: None) == []


@settings(max_examples=example_count(200))
@given(
    st.lists(st.integers(1, 9), min_size=1, max_size=4),
    st.lists(st.integers(1, 9), min_size=1, max_size=4),
    st.integers(5, 30),
)
def test_greedy_assignment_is_feasible_and_optimal_for_one_task(needs: list[int], costs: list[int], capacity: int):
    places = list(range(len(costs)))

    def price(chosen: dict[int, int]) -> float | None:
        load = [sum(needs[task] for task, at in chosen.items() if at == place) for place in places]
        return None if max(load) > capacity else float(sum(needs[task] * costs[at] for task, at in chosen.items()))

    found = assign_greedily(
        [(task, float(need)) for task, need in enumerate(needs)], dict.fromkeys(range(len(needs)), places), price
    )
    best = min(
        (cost for at in product(places, repeat=len(needs)) if (cost := price(dict(enumerate(at)))) is not None),
        default=None,
    )
    if found is None:
        assert best is None or len(needs) > 1
    else:
        cost = price(found)
        assert cost is not None and best is not None and cost >= best
        assert len(needs) > 1 or cost == best


# -- hysteresis ----------------------------------------------------------------------------


def ready(hysteresis: Hysteresis, now: float, best: float, name: str = "b", current: float | None = 10.0) -> bool:
    return hysteresis.should_switch(now, current, best, name, margin=0.2, hold_s=60.0)


def test_a_small_win_never_moves_anything():
    hysteresis = Hysteresis()
    assert not any(ready(hysteresis, float(now), 8.5) for now in range(0, 1000, 10))


def test_a_clear_win_causes_a_move_only_after_the_hold_time():
    hysteresis = Hysteresis()
    assert [ready(hysteresis, now, 5.0) for now in (0.0, 30.0, 59.0, 60.0)] == [False, False, False, True]


def first_switch_s(costs_alone):
    """When a cut that costs 155 gives way to computing alone, whose measured costs repeat, one for each second."""
    hysteresis = Hysteresis()
    for now in range(600):
        best = min(155.0, costs_alone[now % len(costs_alone)])
        if hysteresis.should_switch_despite_noise(1000.0 + now, 155.0, best, margin=0.15, hold_s=30.0):
            return now
    return None


def test_a_bad_measurement_now_and_then_only_delays_a_new_cut():
    assert first_switch_s([110.0]) == 30
    assert first_switch_s([110.0] * 20 + [160.0] * 5) == 40


def test_a_cut_stays_if_another_is_better_only_half_of_the_time():
    assert first_switch_s([110.0] * 20 + [160.0] * 20) is None


def test_an_interrupted_win_restarts_the_hold_time():
    hysteresis = Hysteresis()
    assert not ready(hysteresis, 0.0, 5.0)
    assert not ready(hysteresis, 50.0, 9.0)
    assert not ready(hysteresis, 61.0, 5.0)
    assert ready(hysteresis, 121.0, 5.0)


def test_two_plans_that_take_turns_move_nothing():
    hysteresis = Hysteresis()
    assert not any(ready(hysteresis, float(now), 5.0, "b" if now % 100 else "c") for now in range(0, 2000, 50))


def test_a_plan_that_is_not_possible_any_more_is_left_at_once():
    assert ready(Hysteresis(), 0.0, 50.0, current=None)
