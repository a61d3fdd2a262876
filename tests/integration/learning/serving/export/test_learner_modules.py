"""Ordinary torch modules as Learners: each is exported with all its outputs, or refused with its cause and remedy."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from onnx import ModelProto
from torch import nn

import foglearn
from fog_common.disclosure import problem_of
from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.learner import assign_classes_to_output, write_and_check_export
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.torch_outputs import find_per_row_lists, named_tensors, non_tensor_notes
from fog_learning.serving.export.writing import write
from fog_learning.training.torch_learner.example_input import batch_inputs
from support.exported_learners import Given

slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def seeded() -> None:
    torch.manual_seed(0)


def export(module: Any, example: Any, **declared: Any) -> ExportFiles:
    return write_and_check_export(partial(write, Given(module, example, **declared), {}, initial=True))


def answers(files: ExportFiles, **inputs: Any) -> dict[str, Any]:
    session = ProbeSession(files.full_model_bytes)
    return dict(zip((spec.name for spec in session.outputs), session.run(inputs), strict=True))


def names(specs: tuple[TensorSpec, ...]) -> list[str]:
    return [spec.name for spec in specs]


class Net(nn.Module):
    """A module whose forward is `function(layers, x)`."""

    def __init__(self, function: Any, *layers: nn.Module) -> None:
        super().__init__()
        self.function, self.layers = function, nn.ModuleList(layers)

    def forward(self, x: Any) -> Any:
        return self.function(self.layers, x)


def two_heads() -> Net:
    def forward(layers: Any, x: Any) -> Any:
        return {"position": layers[0](x), "fault": layers[1](x).softmax(1), "parts": [*x.unbind(1)], "unit": "mm"}

    return Net(forward, nn.Linear(2, 2), nn.Linear(2, 2))


class Detector(nn.Module):
    def __init__(self, post: str) -> None:
        super().__init__()
        self.post, self.head = post, nn.Conv2d(1, 7, 2, 2)

    def forward(self, images: Any, targets: Any = None) -> Any:
        cells = self.head(images).flatten(2).transpose(1, 2)
        (scores, labels), boxes = cells[..., :3].sigmoid().max(2), cells[..., 3:] + torch.arange(16.0)[:, None]
        if self.post == "threshold":
            return [
                {"boxes": b[s > 0.6], "scores": s[s > 0.6], "labels": k[s > 0.6]}
                for b, s, k in zip(boxes, scores, labels, strict=True)
            ]
        scores, best = scores.topk(3, 1)
        return {
            "boxes": boxes.gather(1, best[..., None].expand(-1, -1, 4)),
            "scores": scores,
            "labels": labels.gather(1, best),
        }


# -- outputs -------------------------------------------------------------------------------


@dataclass
class Parts:
    mean: Any
    steps: Any


def test_nested_outputs_get_flat_names_and_non_tensor_outputs_get_a_note():
    x = torch.ones(1)
    assert list(named_tensors((x, (x, x)))) == ["output_0", "output_1_0", "output_1_1"]
    assert list(named_tensors({"aux": {"a": x}, "loss": None, "logits": x, "more": Parts(x, [x])})) == [
        "logits",
        "aux_a",
        "more_mean",
        "more_steps_0",
    ]
    assert list(named_tensors(x.max(0))) == ["values", "indices"]
    assert (
        "'count' (int), 'words_0' (str)" in non_tensor_notes({"y": x, "loss": None, "count": 3, "words": ["a"]}, ())[0]
    )
    with pytest.raises(ConfigError, match="two outputs of the module get the name 'a_0'"):
        named_tensors({"a": [x], "a_0": x})


def test_only_a_list_that_grows_with_the_batch_counts_as_a_per_row_list():
    results = {
        rows: {"found": [{"boxes": torch.ones(5, 4)}] * rows, "pair": [torch.ones(rows)] * 2} for rows in (1, 2, 3)
    }
    assert (lists := find_per_row_lists({rows: results[rows] for rows in (2, 3)})) == {("found",)}
    assert {name: each.shape for name, each in named_tensors(results[1], lists).items()} == {
        "found_boxes": (1, 5, 4),
        "pair_0": (1,),
        "pair_1": (1,),
    }


HEADS = (
    TensorSpec("position", "FP32", (-1, 2)),
    TensorSpec("fault", "FP32", (-1, 2)),
    TensorSpec("wear", "FP32", (-1, 3)),
)
BOXES = (TensorSpec("scores", "FP32", (-1, 3)), TensorSpec("labels", "INT64", (-1, 3)))


def test_classes_go_to_the_only_output_that_fits_or_to_the_named_one():
    assert assign_classes_to_output({"": ["a", "b", "c"]}, HEADS) == ({"wear": ["a", "b", "c"]}, [])
    assert assign_classes_to_output({"fault": ["a", "b"]}, HEADS) == ({"fault": ["a", "b"]}, [])


def test_classes_go_to_the_logits_even_if_other_outputs_fit():
    assert assign_classes_to_output({"": ["a", "b", "c"]}, (*BOXES, TensorSpec("logits", "FP32", (-1, 3)))) == (
        {"logits": ["a", "b", "c"]},
        [],
    )


def test_classes_that_fit_several_outputs_are_refused_with_the_line_to_write():
    with pytest.raises(ConfigError, match=r'classes=\{"fault": \["fine", "worn"\]\}') as raised:
        assign_classes_to_output({"": ["fine", "worn"]}, HEADS)
    assert (
        'classes={"fault": NAMES}' in problem_of(raised.value).public and "worn" not in problem_of(raised.value).public
    )


@pytest.mark.parametrize(
    ("classes", "text"),
    [
        ({"falt": ["a", "b"]}, "has only 'position', 'fault'"),
        ({"wear": ["a", "b"]}, "has 2 names"),
        ({"fault": ["a"], "wear": ["b"]}, "keep one"),
    ],
)
def test_classes_of_a_wrong_output_are_refused(classes: dict[str, list[str]], text: str):
    with pytest.raises(ConfigError, match=text):
        assign_classes_to_output(classes, HEADS)


@pytest.mark.parametrize(("outputs", "output", "count"), [(HEADS, "", 4), (BOXES, "", 3), (BOXES, "labels", 2)])
def test_classes_without_scores_are_left_out_with_a_note(outputs: tuple[TensorSpec, ...], output: str, count: int):
    classes, (note,) = assign_classes_to_output({output: list("abcd"[:count])}, outputs)
    assert not classes and "`classes` is not used" in note


@slow
def test_two_heads_are_served_with_the_class_of_the_named_one():
    module, rows = two_heads(), torch.tensor([[3.0, -3.0], [-3.0, 3.0]])
    with pytest.raises(ConfigError, match="say which has the classes"):
        export(module, torch.randn(2, 2), classes=["fine", "worn"])
    files = export(module, torch.randn(2, 2), classes={"fault": np.array(["fine", "worn"])})
    signature = files.export.signature
    assert names(signature.outputs) == ["fault", "position", "parts_0", "parts_1"]
    assert signature.classes == ("fine", "worn") and signature.probabilities is True
    assert "'unit' (str)" in files.export.notes[0]
    np.testing.assert_allclose(answers(files, input=rows)["fault"], module(rows)["fault"].detach(), atol=1e-6)


@slow
@pytest.mark.parametrize("post", ["topk", "threshold"])
def test_a_detector_with_an_example_of_zeros_gives_the_boxes_of_its_module(post: str):
    module = Detector(post)
    files = export(module, torch.zeros(2, 1, 8, 8), classes=["scratch", "dent", "hole"])
    assert not files.export.signature.classes and "'labels' has the numbers" in files.export.notes[0]
    for image in torch.randn(3, 1, 1, 8, 8):
        expected, actual = module(image), answers(files, input=image)
        for name in ("boxes", "scores", "labels"):
            np.testing.assert_allclose(
                actual[name][0], (expected[0][name] if post == "threshold" else expected[name][0]).detach(), atol=1e-5
            )


@slow
def test_an_example_of_zeros_does_not_hide_a_wrong_export():
    def forward(layers: Any, x: Any) -> Any:
        best = x.topk(2, 1).indices
        return best.flip(1) if torch.compiler.is_exporting() else best

    with pytest.raises(ConfigError, match=r"'output' of the export differs .* in a batch of random values"):
        export(Net(forward), torch.zeros(2, 9))


@slow
def test_a_score_on_the_threshold_may_fall_on_either_side():
    def forward(layers: Any, x: Any) -> Any:
        return [row[row >= 0.5] if torch.compiler.is_exporting() else row[row > 0.5] for row in x]

    assert answers(export(Net(forward), torch.tensor([[0.5, 0.9, 0.1]])), input=[[0.7, 0.2, 0.1]])["output"].shape == (
        1,
        1,
    )
    with pytest.raises(ConfigError, match="in its shape"):
        export(
            Net(lambda layers, x: forward(layers, x + 0.3 * torch.compiler.is_exporting())),
            torch.tensor([[0.4, 0.9, 0.1]]),
        )


def test_a_private_dry_run_gives_the_module_no_value_of_its_example():
    seen = []

    def forward(layers: Any, x: Any) -> Any:
        seen.append(x)
        raise ValueError(f"cannot take {x}")

    with pytest.raises(ConfigError) as raised:
        write_and_check_export(
            partial(write, Given(Net(forward), torch.arange(6.0).reshape(2, 3) + 7), {}, initial=True, synthetic=True)
        )
    assert seen and all(x.max() < 1 for x in seen) and "tensor(" not in problem_of(raised.value).public


# -- inputs --------------------------------------------------------------------------------


class Named(nn.Module):
    def forward(self, signal: Any, machine: Any, labels: Any = None) -> Any:
        return signal.sum(1) + machine


class AnyKeyword(nn.Module):
    def forward(self, signal: Any, **more: Any) -> Any:
        return signal.sum(1) + more["machine"]


BATCH = {
    "fault": torch.arange(4),
    "signal": torch.rand(4, 3),
    "labels": torch.arange(4),
    "machine": torch.arange(4),
    "file": list("abcd"),
}


def test_the_example_is_the_part_of_a_batch_that_forward_needs():
    x, lengths, y = torch.rand(4, 3), torch.arange(4), torch.ones(4)
    assert batch_inputs(nn.Identity(), [x, lengths, y]) is x
    assert [*map(id, batch_inputs(Named(), [x, lengths, y]))] == [id(x), id(lengths)]
    assert "labels" not in batch_inputs(Named(), BATCH)
    assert batch_inputs(Detector("topk"), ((torch.ones(1, 8, 8), torch.ones(1, 9, 9)), ({}, {}))).shape == (1, 1, 8, 8)


@pytest.mark.parametrize(
    "module",
    [Named(), AnyKeyword(), Net(lambda _, batch: batch["signal"].sum(1) + batch["machine"])],
    ids=["by-name", "kwargs", "whole-dict"],
)
@slow
def test_only_the_keys_of_a_dict_batch_that_forward_reads_become_inputs(module: nn.Module):
    module.scale = nn.Parameter(torch.ones(1))
    learner = foglearn.TorchLearner(foglearn.Context(), module, [BATCH], train=print)
    files = write_and_check_export(partial(write, learner, {}, initial=True))
    assert names(files.export.signature.inputs) == ["signal", "machine"]


class LastStep(nn.Module):
    def __init__(self, packed: bool) -> None:
        super().__init__()
        self.packed, self.rnn = packed, nn.GRU(3, 4, batch_first=True)

    def forward(self, x: Any, lengths: Any) -> Any:
        if self.packed:
            return self.rnn(nn.utils.rnn.pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False))[1][
                -1
            ]
        return self.rnn(x)[0][torch.arange(x.shape[0]), lengths - 1]


class Translator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.transformer = nn.Transformer(8, 2, 1, 1, 8, batch_first=True)

    def forward(self, source: Any, target: Any) -> Any:
        return self.transformer(source, target)


ROWS, STEPS = torch.rand(4, 3), torch.rand(4, 5, 3)
EXPORTED = {
    "lstm": (lambda: nn.LSTM(3, 4, 2, batch_first=True), STEPS, ["output_0", "output_1_0", "output_1_1"]),
    "last-step": (
        lambda: Net(lambda f, x: f[0](x)[0][:, -1], nn.LSTM(3, 4, batch_first=True, bidirectional=True)),
        STEPS,
        ["output"],
    ),
    "lengths": (lambda: LastStep(packed=False), (STEPS, torch.tensor([5, 2, 3, 1])), ["output"]),
    "transformer": (Translator, (torch.rand(4, 5, 8), torch.rand(4, 3, 8)), ["output"]),
    "autoencoder": (
        lambda: Net(lambda f, x: (f[1](f[0](x)), f[0](x)), nn.Linear(3, 2), nn.Linear(2, 3)),
        ROWS,
        ["output_0", "output_1"],
    ),
    "float64": (lambda: nn.Linear(3, 2).double(), ROWS.double(), ["output"]),
    "squeeze": (lambda: Net(lambda f, x: f[0](x).squeeze(), nn.Linear(3, 1)), ROWS, ["output"]),
    "inner-squeeze": (
        lambda: Net(lambda f, x: f[0](x.mean(1, keepdim=True).squeeze()), nn.Linear(3, 2)),
        STEPS,
        ["output"],
    ),
    "item": (lambda: Net(lambda f, x: {"y": f[0](x), "norm": x.norm().item()}, nn.Linear(3, 1)), ROWS, ["y"]),
    "loop-over-rows": (
        lambda: Net(lambda f, x: torch.stack([f[0](row) for row in x]), nn.Linear(3, 2)),
        ROWS,
        ["output"],
    ),
    "one-row": (lambda: Net(lambda f, x: f[0](x.view(1, -1)), nn.Linear(3, 2)), ROWS[:1], ["output"]),
}


@slow
@pytest.mark.parametrize("case", EXPORTED)
def test_an_ordinary_module_answers_as_in_torch(case: str):
    build, example, outputs = EXPORTED[case]
    files = export(module := build(), example)
    signature = files.export.signature
    assert names(signature.outputs) == outputs
    for rows in (1,) if signature.takes_single_rows else (1, 3):
        inputs = [each[-rows:] for each in (example if isinstance(example, tuple) else [example])]
        actual = answers(files, **dict(zip(names(signature.inputs), inputs, strict=True)))
        for spec, expected in zip(signature.outputs, named_tensors(module(*inputs)).values(), strict=True):
            assert actual[spec.name].ndim == len(spec.shape)
            np.testing.assert_allclose(actual[spec.name].squeeze(), expected.detach().squeeze(), atol=1e-5)


REFUSED = {
    "list": ([], ROWS, "gave a list; return a torch.nn.Module, a scikit-learn estimator"),
    "no-example": (nn.Identity(), None, "has no method example_input"),
    "words-in": (nn.Identity(), {"input": ["a"]}, "gave a list as 'input'"),
    "unequal-rows": (Named(), (ROWS, torch.ones(1)), "the same number of rows"),
    "bfloat16": (nn.Identity(), ROWS.bfloat16(), "cannot be served"),
    "words-out": (Net(lambda _, x: ["yes"] * len(x)), ROWS, "returns a list of str, without a tensor"),
    "sampling": (
        Net(lambda _, x: x * torch.randn_like(x)),
        torch.zeros(2, 3),
        "differs from call to call.*only `if self.training`",
    ),
    "wrong-dtype": (
        nn.Linear(3, 2),
        ROWS.double(),
        r"fails on its example input \(input float64 \[4, 3\]\).*give example_input=",
    ),
    "fixed-rows": (
        Net(lambda _, x: x + torch.ones(4, 3) @ x.T @ x + x.view(4, 3)),
        ROWS,
        "another number of rows.*test_learner_modules.py",
    ),
}
REFUSED_BY_THE_EXPORTER = {
    "branch": (
        Net(lambda _, x: x if x.sum().item() > 0 else -x),
        ROWS,
        r"depends on data \(test_learner_modules.py:\d+.*torch.where",
    ),
    "packed": (LastStep(packed=True), (STEPS, torch.tensor([5, 2, 3, 1])), "no packed sequences"),
    "float64-convolution": (nn.Conv1d(5, 2, 2).double(), STEPS.double(), r"convert module and example with .float\(\)"),
    "steps-first": (Net(lambda f, x: f[0](x)[0][-1], nn.LSTM(3, 4)), STEPS, "batch_first=True"),
    "rows-in-a-loop": (Net(lambda _, x: torch.stack([row - x[0] for row in x])), ROWS, "torch cannot export"),
}


@pytest.mark.parametrize("case", [*REFUSED, *(pytest.param(case, marks=slow) for case in REFUSED_BY_THE_EXPORTER)])
def test_a_module_that_cannot_be_exported_is_refused_with_a_remedy(case: str):
    module, example, text = (REFUSED | REFUSED_BY_THE_EXPORTER)[case]
    with pytest.raises(ConfigError, match=text):
        export(module, example)


@slow
def test_a_model_of_transformers_takes_its_tokens_and_gives_its_logits():
    transformers = pytest.importorskip("transformers")
    sizes = {
        "hidden_size": 8,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "intermediate_size": 8,
        "vocab_size": 20,
    }
    module = transformers.BertForSequenceClassification(transformers.BertConfig(**sizes, output_hidden_states=True))
    batch = {
        "idx": torch.arange(2),
        "input_ids": torch.randint(20, (2, 6)),
        "attention_mask": torch.ones(2, 6).long(),
        "labels": torch.arange(2),
    }
    learner = foglearn.TorchLearner(foglearn.Context(), module, [batch], train=print, classes={0: "bad", 1: "good"})
    signature = write_and_check_export(partial(write, learner, {}, initial=True)).export.signature
    assert names(signature.inputs) == ["input_ids", "attention_mask"]
    assert names(signature.outputs) == ["logits", "hidden_states_0", "hidden_states_1"] and signature.classes == (
        "bad",
        "good",
    )


# -- other libraries -----------------------------------------------------------------------


def table() -> tuple[Any, Any]:
    rng = np.random.default_rng(0)
    y = rng.integers(3, size=90)
    return rng.normal(size=(90, 3)) + 3 * np.eye(3)[y], y


def estimator(name: str) -> Any:
    from sklearn import ensemble, linear_model, neural_network, pipeline, preprocessing, svm

    return {
        "logistic": lambda: pipeline.make_pipeline(preprocessing.StandardScaler(), linear_model.LogisticRegression()),
        "sgd": lambda: linear_model.SGDClassifier(loss="log_loss", random_state=0),
        "hinge": lambda: linear_model.SGDClassifier(random_state=0),
        "svm": svm.SVC,
        "linear-svm": svm.LinearSVC,
        "mlp": lambda: neural_network.MLPClassifier(4, solver="lbfgs", tol=0.1, random_state=0),
        "forest": lambda: ensemble.RandomForestClassifier(4, random_state=0),
        "ridge": linear_model.Ridge,
    }[name]()


@pytest.mark.parametrize("classes", [2, 3])
@pytest.mark.parametrize(
    "name",
    ["logistic", *(pytest.param(name, marks=slow) for name in ("sgd", "hinge", "svm", "linear-svm", "mlp", "forest"))],
)
def test_a_classifier_of_scikit_learn_answers_as_predict(name: str, classes: int):
    x, y = table()
    words = np.array(["ok", "worn", "leak"])[y % classes]
    model = estimator(name).fit(x, words)
    files = export(model, np.zeros((2, 3)), features=["heat", "pressure", "speed"])
    signature, actual = files.export.signature, answers(files, input=x)
    assert signature.features == ("heat", "pressure", "speed") and signature.label.output == "label"
    assert actual["label"].tolist() == model.predict(x).tolist()
    if hasattr(model, "predict_proba"):
        assert signature.classes == tuple(model.classes_) and signature.probabilities is True
        np.testing.assert_allclose(actual["probabilities"], model.predict_proba(x), atol=1e-4)


def test_classes_name_the_numbers_of_an_estimator_and_equal_scores_are_no_error():
    model = estimator("logistic").fit(*table())
    model[-1].coef_[:], model[-1].intercept_[:] = 0, [0, 1e-12, 0]
    signature = export(model, table()[0], classes=["ok", "worn", "leak"]).export.signature
    assert signature.label.class_names([2], signature.classes) == ["leak"]


def test_a_regression_takes_the_columns_of_its_dataframe():
    pandas = pytest.importorskip("pandas")
    x, y = table()
    frame = pandas.DataFrame(x, columns=["c", "a", "b"])
    files = export(model := estimator("ridge").fit(frame, y), frame)
    assert files.export.signature.features == ("c", "a", "b")
    np.testing.assert_allclose(answers(files, input=x)["output"][:, 0], model.predict(frame), atol=1e-5)


@slow
def test_a_pipeline_over_columns_accepts_string_columns():
    pandas = pytest.importorskip("pandas")
    from sklearn import compose, linear_model, pipeline, preprocessing

    x, y = table()
    frame = pandas.DataFrame({"heat": x[:, 0], "count": y * 2, "shift": np.where(x[:, 1] > 1, "day", "night")})
    columns = compose.make_column_transformer(
        (preprocessing.StandardScaler(), ["heat", "count"]),
        (preprocessing.OneHotEncoder(handle_unknown="ignore"), ["shift"]),
    )
    model = pipeline.make_pipeline(columns, linear_model.LogisticRegression()).fit(frame, y)
    actual = answers(export(model, frame), **{name: frame[[name]].to_numpy() for name in frame})
    np.testing.assert_allclose(actual["probabilities"], model.predict_proba(frame), atol=1e-4)
    with pytest.raises(ConfigError, match='handle_unknown="ignore"'):
        export(model.set_params(columntransformer__onehotencoder__handle_unknown="error").fit(frame, y), frame)


def test_a_step_that_skl2onnx_lacks_is_named():
    from sklearn import pipeline, preprocessing

    x, y = table()
    model = pipeline.make_pipeline(preprocessing.FunctionTransformer(np.tanh), estimator("ridge")).fit(x, y)
    with pytest.raises(ConfigError, match=r"skl2onnx cannot convert .*FunctionTransformer.*return an onnx\.ModelProto"):
        export(model, x)


def test_a_learner_can_return_an_onnx_model_from_any_library():
    from skl2onnx import to_onnx

    x, y = table()
    proto: ModelProto = to_onnx(estimator("logistic").fit(x, y), x[:1].astype(np.float32), target_opset=18)
    signature = export(proto, None, classes=["ok", "worn", "leak"]).export.signature
    assert signature.classes == ("ok", "worn", "leak") and signature.probabilities is True


class Optional(nn.Linear):
    def forward(self, x: Any, normalize: bool = False) -> Any:
        return super().forward(x / 255 if normalize else x)


@slow
def test_an_option_in_the_example_is_a_constant_of_the_export():
    module, rows = Optional(3, 2), torch.rand(2, 3) * 255
    files = export(module, {"x": rows, "normalize": True}, classes={"alice": 1, "bob": 2})
    np.testing.assert_allclose(answers(files, x=rows.numpy())["output"], module(rows, True).detach(), atol=1e-4)
    assert "`classes` is not used: it is a dict" in files.export.notes[0]


@slow
@pytest.mark.parametrize(
    ("batch", "noted"),
    [(torch.rand(2, 3, 4, 4) * 255, True), (torch.rand(2, 3, 5, 5) * 255, False)],
    ids=["scaled", "resized"],
)
def test_a_loop_may_prepare_the_batches_of_a_declared_image_itself(batch: Any, noted: bool):
    module = nn.Sequential(nn.Flatten(), nn.Linear(48, 2))
    files = export(
        module, torch.zeros(2, 3, 4, 4), image={"scale": (0, 1), "fit": "stretch"}, train_loader=[(batch, None)]
    )
    assert ["unless your loop scales" in note for note in files.export.notes or ()] == [True] * noted


def test_an_estimator_keeps_its_labels_if_classes_is_a_count():
    from sklearn.linear_model import LogisticRegression

    rows = np.eye(3).repeat(5, 0)
    assert export(
        LogisticRegression().fit(rows, np.repeat([1, 2, 3], 5)), rows, classes=3
    ).export.signature.classes == ("1", "2", "3")


def test_an_estimator_that_needs_more_digits_than_float32_has_is_refused():
    from sklearn.linear_model import LinearRegression

    times = 1.7e9 + np.arange(100.0)[:, None]
    with pytest.raises(ConfigError, match="rounded to float32"):
        export(LinearRegression().fit(times, np.arange(100.0)), times)


@slow
def test_only_the_image_becomes_an_input_if_the_example_also_has_a_mask():
    files = export(nn.Conv2d(3, 1, 1), {"mask": torch.zeros(2, 4, 4).long(), "image": torch.rand(2, 3, 4, 4)})
    assert [(spec.name, spec.shape) for spec in files.export.signature.inputs] == [("input", (-1, 3, 4, 4))]


@slow
def test_next_token_scores_keep_their_class_names():
    module = Net(lambda layers, x: layers[0](x.flatten()).view(x.size(0), x.size(1), -1)[:, -1], nn.Embedding(3, 3))
    assert export(module, torch.randint(3, (2, 5)), classes=["a", "b", "c"]).export.signature.classes == ("a", "b", "c")
