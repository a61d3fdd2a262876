"""k-means from sums: what it finds, what a node holds back, and what it does with odd or faulty input."""

import tracemalloc

import numpy as np
import pytest

from fog_common.errors import OpError
from fog_learning.core.evaluation.anomaly_scores import THRESHOLD, scores_partial_result, with_threshold
from fog_learning.job.model_traits import KMEANS, traits_of
from fog_learning.job.sums import MIN_EXAMPLES, SumsParameters
from fog_learning.models.sums import CENTRES, LINEAR_BIAS, LINEAR_WEIGHT, kmeans_spec
from fog_learning.models.sums_outputs import anomaly_scores, outputs_of
from fog_learning.strategies.base import Update, Updates
from fog_learning.sums.kmeans import KMeans

LAST_ROUND = traits_of(KMEANS).sums_rounds
MASK_STEP = 2.0**-28


@pytest.fixture
def rng():
    return np.random.default_rng(0)


def each_round(nodes, masked=False, absent=lambda node, round_number: False, tamper=lambda sums, round_number: None):
    """Yield the weights and the state after each round."""
    model = KMeans(kmeans_spec(SumsParameters(), nodes[0].shape[1:], 1), LAST_ROUND)
    weights, state = model.initial_weights(), {}
    summaries = [model.summarise(weights, x.__getitem__, x) if len(x) >= MIN_EXAMPLES else None for x in nodes]
    for round_number in range(1, LAST_ROUND + 1):
        updates = []
        for node, (x, summary) in enumerate(zip(nodes, summaries, strict=True)):
            if absent(node, round_number):
                continue
            sums = model.local_sums(weights, summary) if summary else model.extras(weights, {})
            tamper(sums, round_number)
            means = {name: total / len(x) for name, total in sums.items()}
            if masked:
                means = {name: np.rint(mean / MASK_STEP) * MASK_STEP for name, mean in means.items()}
            updates.append(Update(weights, len(x), means))
        weights = model.aggregate(weights, Updates(updates, round=round_number), state)
        yield weights, state


def fit(nodes, **options):
    return list(each_round(nodes, **options))[-1][0]


def scores(weights, x):
    return anomaly_scores(outputs_of(weights, np.asarray(x, np.float64)))


def around(rng, states, count, spread=0.05):
    return states[rng.integers(len(states), size=count)] + rng.normal(0, spread, (count, states.shape[1]))


def column(*groups):
    return np.concatenate([np.full(count, float(value)) for value, count in groups])[:, None]


# -- what it finds -----------------------------------------------------------------------------


@pytest.mark.parametrize("masked", [False, True])
def test_the_calm_place_between_normal_states_is_an_anomaly(rng, masked):
    states = np.vstack([np.eye(4), -np.eye(4)])
    weights = fit([around(rng, states, 400) for _ in range(3)], masked=masked)
    assert scores(weights, np.zeros((1, 4))) > 10 * scores(weights, around(rng, states, 200)).max()


def test_ordinary_values_that_do_not_go_together_are_an_anomaly(rng):
    def draw(count):
        return rng.normal(size=(count, 1)) + rng.normal(0, 0.02, (count, 2))

    weights = fit([draw(500), draw(500)])
    assert scores(weights, [[0.3, -0.3]]) > 2 * np.quantile(scores(weights, draw(500)), 0.99)


def test_twelve_nodes_with_30_examples_of_a_state_each_get_a_centre_for_every_state(rng):
    states = rng.normal(size=(12, 6))
    weights = fit([around(rng, state[None], 30) for state in states])
    between = (states + np.roll(states, 1, 0)) / 2
    assert scores(weights, between).min() > 3 * scores(weights, around(rng, states, 200)).max()


def test_twelve_nodes_with_30_examples_of_the_same_states_tell_them_from_the_place_between(rng):
    states = np.array([[1.0, 0.5, 0], [-1, -0.5, 0]])
    weights = fit([around(rng, states, 30) for _ in range(12)])
    assert scores(weights, np.zeros((1, 3))) > 3 * scores(weights, around(rng, states, 200)).max()


def test_states_that_differ_in_few_of_many_columns_are_told_apart(rng):
    states = np.hstack([np.outer([1, -1], np.ones(3)), np.zeros((2, 30))])
    weights = fit([around(rng, states, 500) for _ in range(2)])
    assert scores(weights, np.zeros((1, 33))) > 3 * scores(weights, around(rng, states, 200)).max()


def test_masked_sums_give_nearly_the_same_scores(rng):
    nodes = [np.hstack([rng.normal(size=(1500, 5)), np.full((1500, 1), 0.3)]) for _ in range(2)]
    plain, masked = scores(fit(nodes), nodes[0]), scores(fit(nodes, masked=True), nodes[0])
    assert masked.mean() == pytest.approx(plain.mean(), rel=0.02)
    assert np.corrcoef(plain, masked)[0, 1] > 0.95


@pytest.mark.parametrize("missed", [{1}, {3}, {LAST_ROUND - 1}, {LAST_ROUND}, {LAST_ROUND - 1, LAST_ROUND}])
def test_the_state_of_a_node_that_misses_rounds_is_still_normal(rng, missed):
    states = 2 * np.eye(4)
    nodes = [around(rng, state[None], 100) for state in states]
    weights = fit(nodes, absent=lambda node, round_number: node == 0 and round_number in missed)
    assert scores(weights, states.mean(0)[None]) > 10 * scores(weights, nodes[0]).max()


def test_a_node_that_leaves_keeps_no_centre_between_the_states_of_the_others():
    nodes = [column((-1, 50), (1, 50)), column((-1, 200), (1, 200))]
    weights = fit(nodes, absent=lambda node, round_number: node == 1 and round_number > 1)
    assert scores(weights, [[0]]) > 100


# -- odd tables --------------------------------------------------------------------------------


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda rng: np.hstack([np.full((200, 1), 0.7), rng.normal(size=(200, 3))]), id="constant column"),
        pytest.param(lambda rng: np.repeat(rng.normal(size=(200, 2)), 2, 1), id="duplicate columns"),
        pytest.param(lambda rng: rng.uniform(-1, 1, (200, 1)), id="one column"),
        pytest.param(lambda rng: rng.normal(size=(15, 40)), id="fewer examples than features and centres"),
        pytest.param(lambda rng: np.tile(rng.normal(size=3), (200, 1)), id="one repeated example"),
        pytest.param(lambda rng: np.tile(rng.normal(size=(2, 3)), (100, 1)), id="two repeated examples"),
    ],
)
def test_an_odd_table_gives_a_threshold_that_a_moved_column_exceeds(rng, make, masked):
    x = make(rng)
    weights = fit([x], masked=masked)
    threshold = with_threshold(scores_partial_result(scores(weights, x).tolist()), 0.01)[THRESHOLD]
    moved = x[:1].copy()
    moved[0, 0] += 6
    assert threshold < scores(weights, moved) < 2.0**40


def test_a_constant_column_is_an_anomaly_when_it_moves_a_little_but_not_when_it_is_rounded(rng):
    x = np.hstack([np.full((200, 1), 0.7), rng.normal(size=(200, 3))])
    weights = fit([x])
    assert scores(weights, x[:1] + np.array([0.01, 0, 0, 0])) > 100 * scores(weights, x).max()
    assert scores(weights, x.astype(np.float32)) == pytest.approx(scores(weights, x), abs=1e-3)


@pytest.mark.parametrize(("sizes", "masked"), [([4, 4, 4], False), ([2, 2], True)])
def test_too_few_examples_are_refused_with_the_remedy(rng, sizes, masked):
    with pytest.raises(OpError, match=r"at least 5 training examples.*add examples"):
        fit([rng.normal(size=(size, 3)) for size in sizes], masked=masked)


@pytest.mark.parametrize("faulty_round", [1, LAST_ROUND])
@pytest.mark.parametrize(
    ("name", "factor"),
    [("counts", -1), ("counts", 9), ("nodes", 0), ("n", 9), ("xx", -1), ("x", 1e6), ("sums", 1e200)],
)
def test_impossible_sums_are_refused(rng, name, factor, faulty_round):
    def tamper(sums, round_number):
        if round_number == faulty_round:
            sums[name] = sums[name] * factor

    with pytest.raises(OpError, match="a node is faulty"):
        fit([rng.normal(size=(100, 3))], tamper=tamper)


# -- what is held back -------------------------------------------------------------------------


@pytest.mark.parametrize("masked", [False, True])
def test_the_server_neither_sends_nor_stores_a_centre_of_few_examples(rng, masked):
    outliers = np.full((MIN_EXAMPLES - 1, 2), 50.0)
    for weights, state in each_round([np.vstack([rng.normal(size=(200, 2)), outliers])], masked):
        centres = np.linalg.solve(weights[LINEAR_WEIGHT], (weights[CENTRES] - weights[LINEAR_BIAS]).T)
        assert state["counts"].min() > MIN_EXAMPLES - 0.5
        assert max(centres.max(), state["centres"].max()) < 45


def test_the_memory_of_the_passes_hardly_grows_with_the_examples(rng):
    x = rng.normal(size=(1000, 200))
    model = KMeans(kmeans_spec(SumsParameters(), (200,), 1), LAST_ROUND)

    def peak(count):
        tracemalloc.start()
        try:
            model.summarise({}, lambda rows: x[rows % len(x)], np.zeros(count))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(30_000) < 1.2 * peak(6000)
