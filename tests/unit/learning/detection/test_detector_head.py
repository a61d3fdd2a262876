"""The detector's head on made-up features: its gradients, its targets, its training and its export."""

import numpy as np
import pytest
import torch
from onnx import TensorProto
from torch.nn import functional

from fog_learning.detection.head import HeadPass, cell_centres, detect, initial_weights
from fog_learning.detection.training import (
    MIN_EPOCH_PHOTOS,
    assign_cells,
    box_loss,
    photo_loss,
    score_loss,
    step_count,
    train_round,
)
from fog_learning.models.boxes import best_detections, overlaps
from fog_learning.models.detector import (
    DETECTOR_MAX_OVERLAP,
    FEATURE_SCALE,
    FINE_FEATURES,
    WEIGHT_PREFIX,
    head_layer,
    head_spec,
)
from fog_learning.models.onnx_runtime import runtime_session
from fog_learning.models.pretrained.graph_screening import screen_graph
from fog_learning.serving.export.detector_head import write_detector_head
from fog_learning.serving.export.graph import GraphWriter, batched_value_info

ROWS, COLUMNS, COARSE = 4, 6, 32
SPEC = head_spec((COARSE + 4 * FINE_FEATURES, ROWS, COLUMNS), 2)
NO_OBJECTS = np.zeros((0, 5), np.float32)


def toy_photos(count, seed):
    """Return features and labels. Every fourth photo is empty, and some features mark the cells of an object."""
    rng = np.random.RandomState(seed)
    features = rng.randint(-4, 5, (count, *SPEC.input_shape)).astype(np.int8)
    labels = []
    for index, photo in enumerate(features):
        width, height = rng.randint(2, 6, 2)
        left, top, kind = rng.randint(2 * COLUMNS - width + 1), rng.randint(2 * ROWS - height + 1), rng.randint(2)
        if index % 4 == 3:
            labels.append(NO_OBJECTS)
            continue
        for row in range(top, top + height):
            for column in range(left, left + width):
                patch, quarter = photo[:, row // 2, column // 2], row % 2 * 2 + column % 2
                patch[8 * quarter : 8 * quarter + 8] = 48
                patch[COARSE + quarter * FINE_FEATURES + 16 * kind :][:16] = 48
        box = np.array([left, top, left + width, top + height]) / (2 * COLUMNS, 2 * ROWS, 2 * COLUMNS, 2 * ROWS)
        labels.append(np.float32([[*box, kind]]))
    return features, labels


def train(weights, features, labels, **changes):
    settings = {"round_number": 1, "rounds": 1, "epochs": 1.0, "batch_size": 4, "lr": 0.005, "seed": (0, 0)}
    return train_round(SPEC, weights, features, labels, **settings | {"between_steps": lambda: None} | changes)


def random_weights():
    rng = np.random.RandomState(1)
    return {name: values + rng.normal(0, 0.03, values.shape) for name, values in initial_weights(SPEC, 0).items()}


def torch_head(weights, features):
    def convolve(name, x, dilation=1):
        kernel, bias = (weights[f"{WEIGHT_PREFIX}{name}.{kind}"] for kind in ("weight", "bias"))
        return functional.conv2d(x, kernel, bias, padding="same", dilation=dilation)

    x = torch.tensor(features).double() / FEATURE_SCALE
    patches = convolve("coarse", x[:, :COARSE])
    for index, dilation in enumerate(head_layer(SPEC).dilations):
        patches = patches + convolve(f"context{index}", patches.relu(), dilation)
    fine = functional.pixel_shuffle(x[:, COARSE:].unflatten(1, (4, -1)).transpose(1, 2).flatten(1, 2), 2)
    cells = convolve("fine", fine) + functional.interpolate(convolve("spread", patches.relu()), scale_factor=2)
    cells = cells + convolve("mix", cells.relu())
    return convolve("output", cells.relu()).permute(0, 2, 3, 1)


def test_the_spec_counts_the_weights_that_the_head_has():
    SPEC.check()
    weights = initial_weights(SPEC, 0)
    assert {name: values.shape for name, values in weights.items()} == SPEC.parameter_shapes()
    assert SPEC.parameters == sum(values.size for values in weights.values())


def test_outputs_and_gradients_of_the_head_equal_those_of_autograd():
    weights, (features, _) = random_weights(), toy_photos(2, 0)
    head = HeadPass(SPEC, weights, features)
    tensors = {name: torch.tensor(values, requires_grad=True) for name, values in weights.items()}
    outputs = torch_head(tensors, features)
    np.testing.assert_allclose(head.outputs, outputs.detach(), atol=1e-4)
    output_gradient = np.random.RandomState(0).normal(size=head.outputs.shape)
    outputs.backward(torch.tensor(output_gradient))
    gradients = head.gradients(output_gradient)
    for name, tensor in tensors.items():
        np.testing.assert_allclose(gradients[name], tensor.grad, atol=1e-4, err_msg=name)


def test_the_score_loss_and_its_gradient_equal_those_of_autograd():
    rng = np.random.RandomState(0)
    logits, wanted = torch.tensor(rng.normal(0, 3, 50), requires_grad=True), torch.tensor(rng.rand(50).round(1))
    entropy = functional.binary_cross_entropy_with_logits(logits, wanted, reduction="none")
    expected = entropy * (logits.sigmoid() - wanted) ** 2
    expected.sum().backward()
    losses, gradient = score_loss(logits.detach().numpy(), wanted.numpy())
    np.testing.assert_allclose(losses, expected.detach(), atol=1e-8)
    np.testing.assert_allclose(gradient, logits.grad, atol=1e-8)


def test_the_gradient_of_a_photos_loss_is_its_slope():
    rng = np.random.RandomState(0)
    outputs = rng.normal(0, 1, (8, 12, 6))
    objects, weights = np.float32([[0.1, 0.1, 0.8, 0.9, 0], [0.7, 0.6, 0.9, 0.8, 1]]), np.array([1.0, 2.0])
    _, gradient = photo_loss(outputs, objects, weights)
    for direction in rng.normal(0, 1e-6, (5, *outputs.shape)):
        above, below = (photo_loss(outputs + sign * direction, objects, weights)[0] for sign in (1, -1))
        assert (above - below) / 2 == pytest.approx((gradient * direction).sum(), rel=1e-4)


def test_the_box_loss_is_zero_for_the_right_box_and_log_4_for_one_of_twice_the_size():
    wanted = np.array([[0.5, 1.0, 1.5, 2.0]] * 2)
    losses, _ = box_loss(wanted + np.log([[1], [2]]), wanted)
    np.testing.assert_allclose(losses, [0, np.log(4)], atol=1e-9)


@pytest.mark.parametrize("box", [(0, 0, 1, 1), (0.501, 0.501, 0.505, 0.505), (0.99, 0, 1, 1), (0.2, 0.3, 0.5, 0.4)])
def test_an_object_of_any_size_has_a_cell_that_should_give_its_box_with_score_one(box):
    targets = assign_cells(np.float32([[*box, 1]]), 40, 20)
    best = targets.heat.argmax()
    centre, distances = cell_centres(40, 20)[targets.cells[best]], np.expm1(targets.log_distances[best])
    assert (targets.heat[best], targets.classes[best]) == (1, 1)
    found = np.hstack([centre - distances[:2], centre + distances[2:]]) / (20, 40, 20, 40)
    np.testing.assert_allclose(found, box, atol=1e-5)


def test_a_small_object_in_the_middle_of_a_large_one_leaves_cells_for_both():
    targets = assign_cells(np.float32([[0.48, 0.48, 0.54, 0.54, 1], [0.1, 0.1, 0.92, 0.92, 0]]), 40, 40)
    assert targets.heat[targets.classes == 1].max() == 1
    assert targets.heat[targets.classes == 0].max() > 0.9


def test_two_nodes_that_each_lack_a_class_learn_to_find_both():
    features, labels = toy_photos(96, 0)
    node_rows = [[row for row, objects in enumerate(labels) if kind not in objects[:, 4]] for kind in (0, 1)]
    weights = initial_weights(SPEC, 0)
    for number in range(1, 11):
        first, second = (
            train(weights, features[rows], [labels[row] for row in rows], round_number=number, rounds=10)[0]
            for rows in node_rows
        )
        weights = {name: (first[name] + second[name]) / 2 for name in weights}
    features, labels = toy_photos(40, 1)
    right = 0
    for found, objects in zip(detect(SPEC, weights, features, 0.25), labels, strict=True):
        if found.classes.tolist() == objects[:, 4].tolist():
            right += (overlaps(found.boxes, objects[:, :4]) > 0.5).all()
    assert right >= 34


def test_a_round_depends_only_on_its_arguments_and_leaves_them_unchanged():
    weights, (features, labels) = initial_weights(SPEC, 0), toy_photos(8, 0)
    for array in (*weights.values(), features, *labels):
        array.flags.writeable = False
    first, again, other = (train(weights, features, labels, seed=(0, slot), epochs=0.25)[0] for slot in (0, 0, 1))
    assert all(np.array_equal(first[name], again[name]) and first[name].dtype == np.float32 for name in weights)
    assert not all(np.array_equal(first[name], other[name]) for name in weights)


def test_a_node_with_one_photo_without_objects_takes_a_full_epoch_of_steps():
    steps = []
    weights, loss = train(random_weights(), toy_photos(1, 0)[0], [NO_OBJECTS], between_steps=lambda: steps.append(1))
    assert len(steps) == step_count(1, 1.0, 4) == MIN_EPOCH_PHOTOS // 4
    assert np.isfinite(loss) and all(np.isfinite(values).all() for values in weights.values())


def test_a_node_without_photos_returns_the_weights_that_it_got():
    weights = initial_weights(SPEC, 0)
    trained, _ = train(weights, toy_photos(0, 0)[0], [])
    assert all(np.array_equal(trained[name], weights[name]) for name in weights)


def test_the_exported_head_gives_the_boxes_of_numpy():
    weights = {name: values.astype(np.float32) for name, values in random_weights().items()}
    features, _ = toy_photos(3, 0)
    writer = GraphWriter()
    writer.graph.input.append(batched_value_info("features", TensorProto.FLOAT, SPEC.input_shape))
    write_detector_head(writer, "features", SPEC, weights, (70, 90))
    model = writer.proto.SerializeToString()
    screen_graph(model)
    (outputs,) = runtime_session(model, 1).run([], {"features": features.astype(np.float32)})
    for output, expected in zip(outputs, detect(SPEC, weights, features, 0.0), strict=True):
        centres, sizes = output[:2].T, output[2:4].T
        boxes = np.hstack([centres - sizes / 2, centres + sizes / 2]) / (90, 70, 90, 70)
        served = best_detections(boxes, output[4:].T, 0.0, DETECTOR_MAX_OVERLAP)
        # Boxes with nearly the same score may swap places.
        order = overlaps(expected.boxes, served.boxes).argmax(1)
        assert len(served.scores) == len(expected.scores) > 10
        for actual, wanted in zip(served.select(order), expected, strict=True):
            np.testing.assert_allclose(actual, wanted, atol=1e-4)
