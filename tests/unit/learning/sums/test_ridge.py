"""The model `ridge`, from the nodes' sums to the linear layer."""

from typing import NamedTuple

import numpy as np
import pytest
from sklearn.datasets import load_digits, load_iris

from fog_common.disclosure import problem_of
from fog_common.errors import ConfigError, OpError
from fog_learning.job.sums import RidgeParameters
from fog_learning.models.sums import LINEAR_BIAS, LINEAR_WEIGHT, ridge_spec
from fog_learning.models.sums_outputs import outputs_of, with_random_features
from fog_learning.protocols.secure.ops.encoding import BUFFER_BOUND, BUFFER_STEP
from fog_learning.strategies.base import Update, Updates
from fog_learning.sums.base import total_sums
from fog_learning.sums.ridge import Ridge
from fog_learning.sums.ridge_moments import SUM_SCALE, moments_of
from support.plain_sums import plain_sums

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


def model_for(x, y, classes=None, shape=None):
    regression = y.dtype.kind == "f"
    outputs = classes or (y.shape[1] if regression else int(y.max()) + 1)
    return Ridge(ridge_spec(RidgeParameters(features="values"), shape or x.shape[1:], outputs), regression=regression)


class Batch(NamedTuple):
    features: np.ndarray
    targets: np.ndarray
    weight: float = 1.0


def update_of(model, *batches, is_guarded=False):
    examples = sum(len(batch.features) for batch in batches)
    summaries = (model.summarise({}, x.__getitem__, y) if is_guarded else plain_sums(x, y) for x, y, _ in batches)
    parts = [model.local_sums({}, summary, batch.weight) for summary, batch in zip(summaries, batches, strict=True)]
    return Update({}, examples, {name: sum(part[name] for part in parts) / examples for name in parts[0]})


def masked(updates):
    """Round each node's part of the mean at random, as secure aggregation does."""
    rng = np.random.default_rng(0)
    examples = sum(update.examples for update in updates)
    means = dict.fromkeys(updates[0].extras, 0)
    for update in updates:
        for name, mean in update.extras.items():
            assert np.abs(mean).max() < BUFFER_BOUND
            steps = mean * update.examples / examples / BUFFER_STEP
            means[name] += np.floor(steps + rng.random(mean.shape)) * BUFFER_STEP
    return [Update({}, examples, means)]


def fit(x, y, nodes=1, is_masked=False, is_guarded=False, **spec):
    """Fit the examples, which are sorted by their target and then cut into `nodes` parts."""
    model = model_for(x, y, **spec)
    order = np.argsort(y.reshape(len(y), -1)[:, 0], kind="stable")
    parts = [rows for rows in np.array_split(order, nodes) if len(rows)]
    updates = [update_of(model, Batch(x[rows], y[rows]), is_guarded=is_guarded) for rows in parts]
    weights = model.aggregate({}, Updates(masked(updates) if is_masked else updates), {})
    assert {name: array.shape for name, array in weights.items()} == model.spec.parameter_shapes()
    assert all(np.isfinite(array.astype(np.float32)).all() for array in weights.values())
    return weights


def probabilities_of(weights, x):
    scores = outputs_of(weights, x)
    return np.exp(scores - np.logaddexp.reduce(scores, 1, keepdims=True))


def accuracy_of(weights, x, y):
    return np.mean(outputs_of(weights, x).argmax(1) == y)


def blobs(count, width=6, classes=3, distance=3.0, seed=0):
    """Return Gaussian classes, each of which is `distance` out along a feature of its own."""
    y = np.arange(count) % classes
    return np.random.default_rng(seed).normal(size=(count, width)) + distance * np.eye(classes, width)[y], y


def linear(count, width=6, noise=0.1, seed=0):
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(count, width))
    return x, x[:, :2] @ [[1.0, 0.5], [-1.0, 0.0]] + 2 + noise * rng.normal(size=(count, 2))


def with_odd_columns(x, y):
    """Append a column of zeros, a constant one, a duplicate, and one with an offset."""
    return np.column_stack([x, np.zeros(len(x)), np.full(len(x), 7.3), x[:, 0], x[:, 1] + 30]), y


DATA = {
    "classes": blobs(300),
    "numbers": linear(300),
    "classes with odd columns": with_odd_columns(*blobs(300)),
    "numbers with odd columns": with_odd_columns(*linear(300)),
    "few classified examples": blobs(24, width=100, distance=8),
    "few numbers": linear(24, width=100),
    "noiseless classes": (np.eye(3)[np.arange(300) % 3], np.arange(300) % 3),
    "noiseless numbers": linear(3000, noise=0),
    "classes that cannot be told apart": blobs(100, distance=0),
    "more classes than rivals": blobs(400, width=40, classes=40),
}


def relative_difference(outputs, reference):
    return np.abs(outputs - reference).max() / np.abs(reference).max()


@pytest.mark.parametrize("name", DATA)
def test_any_partition_gives_the_pooled_predictions(name):
    x, y = DATA[name]
    assert relative_difference(outputs_of(fit(x, y, nodes=7), x), outputs_of(fit(x, y), x)) < 1e-6


@pytest.mark.parametrize("name", DATA)
def test_the_rounding_of_secure_aggregation_hardly_changes_the_predictions(name):
    x, y = DATA[name]
    assert relative_difference(outputs_of(fit(x, y, nodes=12, is_masked=True), x), outputs_of(fit(x, y), x)) < 1e-3


@pytest.mark.parametrize("name", DATA)
def test_the_layer_stays_accurate_in_float32(name):
    x, y = DATA[name]
    weights = fit(x, y)
    served = outputs_of({key: array.astype(np.float32) for key, array in weights.items()}, x.astype(np.float32))
    assert relative_difference(served, outputs_of(weights, x)) < 1e-4


def test_noiseless_numbers_are_fitted_almost_exactly():
    x, y = linear(200, noise=0)
    assert outputs_of(fit(x, y), x) == pytest.approx(y, abs=1e-3)


def test_the_chosen_penalty_is_nearly_the_best_for_new_examples():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(2080, 60))
    y = x @ rng.normal(size=(60, 4)) / 8 + rng.normal(size=(2080, 4))
    centred = x[:80] - x[:80].mean(0)

    def error_with(penalty):
        weight = np.linalg.solve(centred.T @ centred + penalty * np.eye(60), centred.T @ y[:80])
        return np.square((x[80:] - x[:80].mean(0)) @ weight + y[:80].mean(0) - y[80:]).mean()

    error = np.square(outputs_of(fit(x[:80], y[:80]), x[80:]) - y[80:]).mean()
    assert error < 1.05 * min(map(error_with, np.logspace(-2, 4, 25))) < error_with(0.01) / 2


@pytest.mark.parametrize("count", [100, 1000])
def test_the_confidence_on_new_digits_is_the_accuracy(count):
    x, y = load_digits(return_X_y=True)
    train, test = np.split(np.random.default_rng(0).permutation(len(y)), [count])
    weights = fit(x[train], y[train], shape=(1, 8, 8))
    accuracy = accuracy_of(weights, x[test], y[test])
    assert accuracy > 0.85
    assert probabilities_of(weights, x[test]).max(1).mean() == pytest.approx(accuracy, abs=0.04)


def test_fewer_examples_than_features_do_not_make_the_model_overconfident():
    weights = fit(*blobs(60, width=200))
    x, y = blobs(3000, width=200, seed=1)
    accuracy = accuracy_of(weights, x, y)
    assert accuracy > 0.55
    assert probabilities_of(weights, x).max(1).mean() < accuracy + 0.08


def test_a_few_telling_features_are_found_among_many():
    assert accuracy_of(fit(*blobs(90, width=200, distance=6)), *blobs(900, width=200, distance=6, seed=1)) > 0.97


def test_features_without_information_give_the_shares_of_the_classes():
    x, _ = blobs(2000, distance=0)
    y = (np.arange(2000) % 5 == 0).astype(int)
    assert probabilities_of(fit(x, y), x)[:, 1] == pytest.approx(0.2, abs=0.08)


def test_a_class_between_two_others_is_found():
    x, y = load_iris(return_X_y=True)
    petal_width = x[:, 3:]
    assert accuracy_of(fit(petal_width, y), petal_width[y == 1], 1) > 0.9


def test_too_many_classes_are_refused_with_their_number_but_many_numbers_are_not():
    spec = ridge_spec(RidgeParameters(features="values"), (2,), 5000)
    with pytest.raises(ConfigError, match="takes 2000 classes, not 5000"):
        Ridge(spec).initial_weights()
    assert Ridge(spec, regression=True).initial_weights()[LINEAR_BIAS].shape == (5000,)


def test_a_rare_class_is_found():
    y = (np.arange(4000) % 50 == 0).astype(int)
    x = np.random.default_rng(0).normal(size=(4000, 5)) + 1.5 * y[:, None]
    weights = fit(x[:2000], y[:2000])
    assert accuracy_of(weights, x[2000:][y[2000:] == 1], 1) > 0.35
    assert accuracy_of(weights, x[2000:], y[2000:]) > 0.985


@pytest.mark.parametrize("width", [6, 200])
def test_a_class_with_one_example_does_not_harm_the_others(width):
    x, y = blobs(90, width, distance=6)
    weights = fit(np.vstack([x, x[0] + 0.5]), np.append(y, 3))
    new = blobs(900, width, distance=6, seed=1)
    assert accuracy_of(weights, *new) > accuracy_of(fit(x, y), *new) - 0.02


def test_one_example_of_each_class_is_recognised():
    x, y = blobs(3, distance=6)
    assert accuracy_of(fit(x, y), x, y) == 1


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_class_that_no_node_sent_is_never_predicted(is_masked):
    x, y = blobs(90, distance=6)
    weights = fit(x, y + 1, nodes=3, is_masked=is_masked, classes=5)
    assert accuracy_of(weights, x, y + 1) == 1
    assert probabilities_of(weights, np.vstack([x, 1e6 * x, -1e6 * x]))[:, [0, 4]].max() < 1e-12


@pytest.mark.parametrize("count", [1, 20])
def test_one_class_of_several_gives_no_model(count):
    x, _ = blobs(count)
    with pytest.raises(OpError, match=r"always answer the same, because only one class .*; add examples"):
        fit(x, np.ones(count, int), classes=3)
    assert probabilities_of(fit(x, np.zeros(count, int), classes=1), -x)[:, 0] == pytest.approx(1)


@pytest.mark.parametrize("is_masked", [False, True])
def test_constant_columns_get_no_weight(is_masked):
    weights = fit(*DATA["classes with odd columns"], nodes=50, is_masked=is_masked)
    assert not weights[LINEAR_WEIGHT][:, 6:8].any()


def test_duplicate_columns_share_their_weight():
    weight = fit(*DATA["numbers with odd columns"])[LINEAR_WEIGHT]
    assert weight[0, [0, 8]] == pytest.approx(0.5, abs=0.02)


def test_only_constant_columns_give_the_shares_or_the_mean():
    x = np.full((40, 3), 0.7)
    y = (np.arange(40) < 10).astype(int)
    assert probabilities_of(fit(x, y), x)[0] == pytest.approx([0.75, 0.25], abs=1e-3)
    assert outputs_of(fit(x, y[:, None] * 1.0), x) == pytest.approx(0.25)


@pytest.mark.parametrize("count", [1, 5, 200])
@pytest.mark.parametrize("is_masked", [False, True])
def test_a_constant_target_is_predicted(count, is_masked):
    x, _ = linear(count)
    assert outputs_of(fit(x, np.full((count, 1), 3.3), is_masked=is_masked), -x) == pytest.approx(3.3, abs=1e-5)


def test_the_offset_and_the_unit_of_a_column_do_not_matter():
    x, y = DATA["classes"]
    converted = x * [1, 1e3, 1e-2, 1, 1, 1] + [1e3, -1e6, 0, 0, 0, 0]
    assert relative_difference(outputs_of(fit(converted, y), converted), outputs_of(fit(x, y), x)) < 1e-6


def test_a_column_that_float32_cannot_resolve_gets_no_weight():
    x, y = DATA["classes"]
    weights = fit(x + np.array([1e9, 0, 0, 0, 0, 0]), y)
    assert not weights[LINEAR_WEIGHT][:, 0].any()
    assert accuracy_of(weights, x, y) > 0.85


def test_a_pixel_that_hardly_varies_is_not_magnified():
    x, y = blobs(60, width=16)
    x[:, -1] *= 0.01
    weight = np.abs(fit(x, y, shape=(1, 4, 4))[LINEAR_WEIGHT])
    assert weight[:, -1].max() < weight[:, 0].max() / 10


def test_the_weight_of_a_batch_is_its_share_of_the_fit():
    x, y = np.zeros((40, 1)), np.repeat([[0.0], [1.0]], [30, 10], axis=0)
    model = model_for(x, y)
    updates = Updates([update_of(model, Batch(x[:30], y[:30], 2 / 3), Batch(x[30:], y[30:], 2))])
    assert model.aggregate({}, updates, {})[LINEAR_BIAS] == pytest.approx(0.5)
    assert moments_of(total_sums(updates), 40, "each").examples == pytest.approx(30)


def test_examples_with_hardly_any_weight_do_not_count_as_evidence():
    x, y = blobs(600, width=50)
    model = model_for(x, y)
    updates = Updates([update_of(model, Batch(x[:30], y[:30], 20), Batch(x[30:], y[30:], 1e-7))])
    weighted, alone = probabilities_of(model.aggregate({}, updates, {}), x), probabilities_of(fit(x[:30], y[:30]), x)
    assert weighted == pytest.approx(alone, abs=0.01)


@pytest.mark.parametrize(("names", "lost"), [(("a", "b", "c", "d"), "c, d"), ((), "2")])
def test_a_class_that_is_too_small_or_missing_in_the_total_gives_no_model(names, lost):
    x, y = np.random.default_rng(0).normal(size=(60, 4)), np.array([*[0, 1] * 28, 2, 2, 2, 2])
    model = model_for(x, y, classes=4)
    model.class_names, model.min_count = names, 4.5
    with pytest.raises(OpError, match=f"could never answer {lost}, because"):
        model.aggregate({}, Updates(masked([update_of(model, Batch(x[k::3], y[k::3])) for k in range(3)])), {})


@pytest.mark.parametrize("name", [name for name, (x, y) in DATA.items() if len(x) >= 100 and y.max() < 10])
def test_the_guard_hardly_changes_the_predictions(name):
    x, y = DATA[name]
    plain, guarded = (outputs_of(fit(x, y, is_guarded=is_guarded), x) for is_guarded in (False, True))
    if y.dtype.kind == "f":
        assert np.square(guarded - y).mean() <= np.square(plain - y).mean() + 0.05 * y.var()
    else:
        assert np.mean(guarded.argmax(1) == y) >= np.mean(plain.argmax(1) == y) - 0.05


@pytest.mark.parametrize("is_flag", [False, True])
def test_a_class_of_five_in_a_thousand_that_lies_far_out_is_learned_through_the_guard(is_flag):
    x, y = blobs(1000, classes=2)
    y[:5] = 2
    x[:, -1] = y == 2 if is_flag else x[:, -1] + 1000 * (y == 2)
    weights = fit(x, y, is_guarded=True)
    assert accuracy_of(weights, x[:5], 2) == 1 and accuracy_of(weights, x, y) > 0.95


@pytest.mark.parametrize("nodes", [1, 12])
def test_the_guard_costs_digits_less_than_a_point(nodes):
    x, y = load_digits(return_X_y=True)
    model = model_for(x, y, shape=(1, 8, 8))

    def accuracy(is_guarded):
        parts = (Batch(x[k:900:nodes], y[k:900:nodes]) for k in range(nodes))
        updates = Updates([update_of(model, part, is_guarded=is_guarded) for part in parts])
        return accuracy_of(model.aggregate({}, updates, {}), x[900:], y[900:])

    assert accuracy(True) > accuracy(False) - 0.01


def test_sums_without_examples_are_refused_with_a_public_remedy():
    model = model_for(*DATA["classes"])
    with pytest.raises(OpError, match=r"no node has 5 training examples of one class; add") as raised:
        model.aggregate({}, Updates([Update({}, 8, model.extras({}, {}))]), {})
    assert problem_of(raised.value).public == str(raised.value)


@pytest.mark.parametrize(
    ("name", "index", "value", "finding"),
    [
        ("w", 0, -1, "number of examples"),
        ("w", 0, 1e-300, "number of examples"),
        ("ww", 0, 0, "number of examples"),
        ("ww", 0, 1e-3, "number of examples"),
        ("x", 0, 1e200, "huge value"),
        ("xx", 0, np.nan, "huge value"),
        ("xx", 0, -1, "negative variance"),
        ("yy", 0, -1, "negative variance"),
        ("xx", 1, 1e3, "contradict"),
        ("xy", 0, 1e3, "contradict"),
        ("y", 0, 0.3, "class counts"),
    ],
)
def test_impossible_sums_are_refused(name, index, value, finding):
    x, y = blobs(300, distance=0)
    model = model_for(x, y)
    update = update_of(model, Batch(x, y))
    update.extras[name][index] = value * SUM_SCALE
    with pytest.raises(OpError, match=finding):
        model.aggregate({}, Updates([update]), {})


@pytest.mark.parametrize("data", ["classes", "numbers", "few classified examples"])
def test_any_damaged_sum_gives_a_finite_model_or_an_error(data):
    x, y = DATA[data]
    model = model_for(x, y)
    for name in model.extras({}, {}):
        for factor in (-1e25, -1, 0, 1e-12, 0.999, 1.001, 1e6, 1e25):
            update = update_of(model, Batch(x, y))
            update.extras[name][0] *= factor
            try:
                weights = model.aggregate({}, Updates([update]), {})
            except OpError:
                continue
            assert all(np.isfinite(array.astype(np.float32)).all() for array in weights.values())


def fit_with_random_features(x, y, is_masked=False):
    model = Ridge(ridge_spec(RidgeParameters(random_features=128), x.shape[1:], 2))
    start = model.initial_weights()
    sums = model.local_sums(start, plain_sums(with_random_features(start, x), y))
    updates = [Update({}, len(x), {name: total / len(x) for name, total in sums.items()})]
    return model.aggregate(start, Updates(masked(updates) if is_masked else updates), {})


@pytest.mark.parametrize("is_masked", [False, True])
def test_random_features_learn_a_tolerance_band(is_masked):
    x, new_x = np.random.default_rng(0).normal(size=(2, 1000, 3))
    weights = fit_with_random_features(x, (np.abs(x[:, 0]) > 1).astype(int), is_masked)
    assert (outputs_of(weights, new_x).argmax(1) == (np.abs(new_x[:, 0]) > 1)).mean() > 0.9


def test_random_features_that_do_not_help_leave_the_linear_model():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(1000, 6))
    y = (x[:, 0] + x[:, 1] + rng.normal(size=1000) > 0).astype(int)
    weights = fit_with_random_features(x, y)
    assert not weights[LINEAR_WEIGHT][:, 6:].any()
    np.testing.assert_allclose(probabilities_of(weights, x), probabilities_of(fit(x, y), x), atol=1e-3)
