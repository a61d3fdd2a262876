"""A curious server, and a reader of successive versions, try to compute one example from `ridge` and `kmeans`.

Each attempt is scored by the share that it gives of how the example differs from the usual. Without the guard, the same
attempts give nearly all of it.
"""

import itertools

import numpy as np
import pytest

import foglearn
from fog_learning.job.sums import MIN_EXAMPLES, RidgeParameters, SumsParameters
from fog_learning.models.sums import LINEAR_WEIGHT, kmeans_spec, ridge_spec
from fog_learning.models.sums_outputs import squared_distances
from fog_learning.models.unknown import CLASS_MEANS, WHITENING
from fog_learning.strategies.base import Update, Updates
from fog_learning.strategies.custom import extras_of
from fog_learning.sums.base import symmetric_matrix
from fog_learning.sums.guard import guarded_sums
from fog_learning.sums.kmeans import KMeans
from fog_learning.sums.ridge import Ridge
from fog_learning.sums.ridge_unknown import RidgeWithUnknown
from fog_learning.training.backends.sums import SumsBackend
from support.plain_sums import plain_sums

SHAPES = {"many rows": (600, 60), "as many rows as features": (70, 60), "few rows": (40, 200)}
shapes = pytest.mark.parametrize("shape", SHAPES.values(), ids=list(SHAPES))
PLANTED = 30
"""The columns before this one are spoilt to single a row out. The others are its secret."""


def share(estimate, secret):
    return (estimate @ secret) ** 2 / max((estimate @ estimate) * (secret @ secret), 1e-30)


def table_with_traps(rng, count, width):
    """Return a table, and for each of its first rows a combination of columns that is constant in all others."""
    x, unit = rng.normal(size=(count, width)), np.eye(width)
    x[:, 0] = np.arange(count) == 0  # a flag
    x[:, 21] = x[:, 1] + 2 * (np.arange(count) == 1)  # twins
    x[:, 22] = 32 - 1.8 * x[:, 2] + 0.05 * (np.arange(count) == 2)  # in another unit, and hardly different
    x[:, 23] = x[:, 3] + x[:, 4] + 3 * (np.arange(count) == 3)  # a total
    x[:, 8:14] = np.eye(6)[rng.permutation(count) % 6] * (np.arange(count) != 4)[:, None]  # a word that is unknown
    return x, [unit[0], unit[21] - unit[1], unit[22] + 1.8 * unit[2], unit[23] - unit[3] - unit[4], unit[8:14].sum(0)]


def covariance(products, total, count):
    return products / count - np.outer(total, total) / count**2


def shares_of_traps(matrix, x, traps, rows=range(5)):
    return [share((matrix @ traps[row])[PLANTED:], (x[row] - x.mean(0))[PLANTED:]) for row in rows]


@shapes
@pytest.mark.parametrize("regression", [False, True])
def test_no_combination_of_columns_gives_a_row(shape, regression):
    def attempt(seed, add_up):
        x, traps = table_with_traps(np.random.default_rng(seed), *shape)
        sums = add_up(x, np.zeros(len(x), int) if regression else np.arange(len(x)) % 2)
        within = sums.products - (sums.means.T * sums.counts) @ sums.means
        return shares_of_traps(within, x, traps)

    assert min(attempt(0, plain_sums)) > 0.8
    shares = np.array([attempt(seed, lambda x, y: guarded_sums(x.__getitem__, y, regression)) for seed in range(10)])
    assert shares.mean(0).max() < 0.35 and shares.max() < 0.65


@pytest.fixture
def received(tmp_path, monkeypatch):
    """Return a function that simulates a job on one table, and returns the sums of each update in the table's units."""

    def run(x, label, nodes, **sections):
        updates, train = [], SumsBackend._train

        def record(self, weights, slot, params):
            outputs, metrics = train(self, weights, slot, params)
            sums = {name: mean * metrics["examples"] for name, mean in extras_of(outputs["weights"]).items()}
            updates.append((sums, self._job_inputs))
            return outputs, metrics

        monkeypatch.setattr(SumsBackend, "_train", record)
        monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
        (tmp_path / "rows").mkdir()
        header = ",".join([*(f"c{column:03}" for column in range(x.shape[1])), "label"])
        for part, rows in (("train", slice(None)), ("test", slice(-20, None))):
            table = np.column_stack([x, label])[rows] + (part == "test") * np.eye(x.shape[1] + 1)[-2]
            np.savetxt(tmp_path / f"rows/{part}.csv", table, "%.10g", ",", header=header, comments="")
        job = {"name": "j", "method": {"name": "fedavg"}, "data": {"name": "rows"}} | sections
        foglearn.simulate(job, nodes, local=True)
        return updates

    return run


@shapes
@pytest.mark.parametrize(
    "sections",
    [{"model": {"name": "ridge"}}, {"model": {"name": "ridge"}, "loss": "mse"}, {"model": {"name": "kmeans"}}],
    ids=["classes", "numbers", "kmeans"],
)
def test_nothing_that_the_server_receives_in_a_job_gives_a_row(received, shape, sections):
    x, traps = table_with_traps(np.random.default_rng(1), 2 * shape[0], shape[1])
    updates = received(x, np.arange(len(x)) // 4 % 2, 2, **sections)
    inputs = updates[0][1]
    scaled, traps = (x - inputs.shift) / inputs.divide, [trap * inputs.divide for trap in traps]
    for sums, _ in updates:
        matrix = covariance(symmetric_matrix(sums["xx"], shape[1]), sums["x"], sums.get("w", sums.get("n")))
        assert max(shares_of_traps(matrix, scaled, traps)) < 0.6
    rounds = [sums["sums"] for sums, _ in updates if "sums" in sums]
    for one, other in itertools.permutations(rounds, 2):
        differences = (one[:, None] - other).reshape(-1, shape[1])
        assert squared_distances(differences, scaled).min() > 0.1


def test_the_rounds_of_kmeans_differ_only_by_groups_of_rows():
    x = np.random.default_rng(0).normal(size=(200, 3))
    model = KMeans(kmeans_spec(SumsParameters(), (3,), 1), 6)
    weights, state, rounds = model.initial_weights(), {}, []
    summary = model.summarise(weights, x.__getitem__, x)
    for number in range(1, 7):
        rounds.append(sums := model.local_sums(weights, summary))
        means = {name: total / len(x) for name, total in sums.items()}
        weights = model.aggregate(weights, Updates([Update(weights, len(x), means)], round=number), state)
    assert summary.counts.min() >= MIN_EXAMPLES and len(summary.counts) > 20
    for one, other in itertools.permutations(rounds, 2):
        differences = (one["sums"][:, None] - other["sums"]).reshape(-1, 3)
        assert abs(differences[:, None] - x).max(2).min() > 1e-3


def version(model, x, y, is_guarded):
    """Return the model's weights, and the sums that the server got."""
    weights, state = model.initial_weights(), {}
    summary = model.summarise(weights, x.__getitem__, y) if is_guarded else plain_sums(x, y)
    for number in range(1, model.rounds + 1):
        means = {name: total / len(x) for name, total in model.local_sums(weights, summary).items()}
        weights = model.aggregate(weights, Updates([Update(weights, len(x), means)], round=number), state)
    return weights, summary


def main_direction(before, after):
    """Return the direction in which a covariance has grown most, for what it was before."""
    variances, directions = np.linalg.eigh(before)
    scales = np.sqrt(variances.clip(0) + variances.mean())
    growth = (directions / scales).T @ (after - before) @ (directions / scales)
    return directions @ (scales * np.linalg.eigh(growth)[1][:, -1])


def readings(kind, one, other):
    """Return what the reader of two versions, and the server of both jobs, take the added row to be."""
    (old, old_sums), (new, new_sums) = one, other
    estimates = [new_sums.counts @ new_sums.means - old_sums.counts @ old_sums.means]
    if kind in ("classes", "numbers"):
        return [*estimates, (new[LINEAR_WEIGHT] - old[LINEAR_WEIGHT])[0]]
    roots = [np.linalg.inv(each[WHITENING if kind == "unknown" else LINEAR_WEIGHT]) for each in (old, new)]
    estimates.append(main_direction(*(root @ root.T / np.square(root).sum() for root in roots)))
    estimates.append(main_direction(old_sums.products, new_sums.products))
    if kind == "unknown":
        totals = [
            each[CLASS_MEANS][0] @ root * sums.counts[0] for (each, sums), root in zip((one, other), roots, strict=True)
        ]
        estimates.append(totals[1] - totals[0])
    return estimates


@shapes
@pytest.mark.parametrize("kind", ["classes", "numbers", "unknown", "kmeans"])
def test_two_versions_do_not_give_the_row_that_was_added(shape, kind):
    count, width = shape
    model = {
        "classes": Ridge(ridge_spec(RidgeParameters(), (width,), 2)),
        "numbers": Ridge(ridge_spec(RidgeParameters(), (width,), 1), regression=True),
        "unknown": RidgeWithUnknown(ridge_spec(RidgeParameters(), (width,), 2)),
        "kmeans": KMeans(kmeans_spec(SumsParameters(), (width,), 1), 6),
    }[kind]

    def attempt(seed, is_guarded):
        rng = np.random.default_rng(seed)
        x, y = rng.normal(size=(count + 1, width)), np.arange(count + 1) % 2
        x[:, :3] += y[:, None]
        y = x[:, :3].sum(1, keepdims=True) + rng.normal(size=(count + 1, 1)) if kind == "numbers" else y
        versions = [version(model, x[:rows], y[:rows], is_guarded) for rows in (count, count + 1)]
        return [share(estimate[3:width], x[-1, 3:]) for estimate in readings(kind, *versions)]

    assert max(attempt(0, False)) > 0.95
    assert np.mean([attempt(seed, True) for seed in range(6)], 0).max() < 0.5


@shapes
def test_the_same_rows_give_the_same_sums(shape):
    x, y = np.random.default_rng(0).normal(size=shape), np.arange(shape[0]) % 2
    assert np.array_equal(*(guarded_sums(x.copy().__getitem__, y, is_published=True).products for _ in range(2)))


@shapes
def test_the_only_row_of_its_class_on_a_node_does_not_show_under_a_mask(shape):
    """The server sees its class's sum over all nodes, and can subtract that of an earlier job."""

    def attempt(seed):
        x, y = np.random.default_rng(seed).normal(size=shape), np.arange(shape[0]) % 2
        y[0] = 2
        return share(guarded_sums(x.__getitem__, y).means[2], x[0])

    assert np.mean([attempt(seed) for seed in range(10)]) < 0.5
