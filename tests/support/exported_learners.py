"""Learners (users' own training code) for tests that load a job's result or export it to ONNX.

A Learner's `module` method turns trained weights into the model to export. torch is imported only where it is needed,
so that tests of the other Learners run without it.
"""

from __future__ import annotations

import os
import threading

import numpy as np

import foglearn


class Mean(foglearn.Learner):
    """Adds 1 to its weights in each round, and has no module to export."""

    def num_examples(self):
        return 10

    def initial_weights(self):
        return {"w": np.zeros(2, np.float32), "b": np.zeros(1, np.float32)}

    def train(self, weights, round):
        return {name: array + 1 for name, array in weights.items()}, {}


class Offset(Mean):
    """Has a frozen base, the part of a model that is not trained, and returns a plain list as its module.

    The base is a random number, plus the number in the file that `pretrained` names.
    """

    def __init__(self, context, data="", pretrained=""):
        self.base = np.random.random() + (float(context.weights(pretrained).read_text()) if pretrained else 0)
        self.rows = context.data(data) if data else None

    def base_digest(self):
        return repr(self.base)

    def module(self, weights):
        return [self.base, *np.concatenate(list(weights.values())).tolist()]


class Given(Mean):
    """Returns the module and the example input that it is built with, and has `declared` as its attributes."""

    def __init__(self, module, example, **declared):
        vars(self).update(declared, module=lambda weights: module, example_input=lambda: example)


class Line(Mean):
    """Its module is an ONNX model of `input @ w * gain`. Its export fails in the way that `fault` names."""

    def __init__(self, context, gain=1.0, fault=""):
        self.gain = gain
        self.fault = fault

    def module(self, weights):
        from onnx import TensorProto, helper, numpy_helper

        if self.fault == "none":
            return None
        if self.fault == "crash":
            os.abort()
        if self.fault == "hang":
            threading.Event().wait()
        if self.fault:
            raise ValueError(self.fault)
        inputs_and_outputs = (
            [helper.make_tensor_value_info(name, TensorProto.FLOAT, shape)]
            for name, shape in (("input", [None, 2]), ("output", [None]))
        )
        w = numpy_helper.from_array(weights["w"] * np.float32(self.gain), "w")
        graph = helper.make_graph(
            [helper.make_node("MatMul", ["input", "w"], ["output"])], "line", *inputs_and_outputs, [w]
        )
        return helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 18)])


class Noisy(Mean):
    """Its module gives different outputs in each call."""

    def module(self, weights):
        import torch

        class Net(torch.nn.Module):
            def forward(self, rows):
                return rows + torch.rand_like(rows)

        return Net()

    def example_input(self):
        return np.ones((2, 2), np.float32)


def tokens(context):
    """Return a text classifier with a frozen random embedding and a trained head, whose output is a dict."""
    import torch

    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding = torch.nn.Embedding(20, 8).requires_grad_(False)
            self.head = torch.nn.Linear(8, 2)

        def forward(self, attention_mask, input_ids):
            pooled = (self.embedding(input_ids) * attention_mask[..., None]).sum(1)
            return {"pooled": pooled, "loss": None, "logits": self.head(pooled)}

    def train(model, loader, optimizer):
        for batch in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(
                model(batch["attention_mask"], batch["input_ids"])["logits"], batch["labels"]
            ).backward()
            optimizer.step()

    model = Net()
    ids = torch.randint(20, (16, 6))
    rows = [{"input_ids": row, "attention_mask": (row > 3).long(), "labels": row[0] % 2} for row in ids]
    learner = foglearn.TorchLearner(
        context,
        model,
        torch.utils.data.DataLoader(rows, 4),
        train=train,
        optimizer=torch.optim.SGD(model.head.parameters(), 0.1),
    )
    learner.classes = ["even", "odd"]
    return learner


def colour_detector(context):
    """Learns to give one box in the middle of a photo, whose class is the photo's colour."""
    import torch

    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(3, 3)

        def forward(self, pixels):
            scores = self.layer(pixels.mean((2, 3))).softmax(1)
            box = torch.tensor([12.0, 8, 12, 8]).expand(pixels.shape[0], 4)
            return torch.cat([box, scores], 1)[..., None]

    net = Net()
    photos = torch.eye(3)[..., None, None].repeat(1, 1, 16, 24)
    return foglearn.TorchLearner(
        context,
        net,
        train_loader=torch.utils.data.DataLoader([*zip(photos, range(3), strict=True)] * 10, batch_size=3),
        loss=lambda output, labels: torch.nn.functional.nll_loss(output[:, 4:, 0].log(), labels),
        optimizer=torch.optim.SGD(net.parameters(), 1.0),
        classes=["red", "green", "blue"],
        image={"scale": [0, 1], "fit": "stretch"},
        boxes="yolo",
    )
