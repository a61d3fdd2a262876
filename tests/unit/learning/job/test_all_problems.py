"""A job file's error names all its problems, and none that only follows from another."""

from __future__ import annotations

import json

import pytest

from fog_common import config
from fog_common.errors import ConfigError
from fog_learning.validation.job_reader import MAX_PROBLEMS, job_from, job_from_document
from fogctl.show.output import Output

LEARNER = 'name: a\nmethod: {name: fedavg}\nlearner: {import: "mine:Mine"}\n'
BUILT_IN = "name: a\nmethod: {name: fedavg}\nmodel: {name: mlp}\n"
STACKED = """\
name: a
method: {name: fog}
learner: {import: "mine:Mine", metrics: {accuracy: max, f1: max}}
evaluation: {where: federated, keep_best: true}
compression: {up: {quantize: 8}, down: {quantize: 8}}
privacy: {secure_aggregation: true, dp: {epsilon: 4}}
checkpoint: {every_s: 60}
"""


def error_of(document: config.Document | str) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        job_from_document(
            config.compose(document, "job.yaml") if isinstance(document, str) else document, require_startable=True
        )
    return caught.value


def places(document: config.Document | str) -> list[str]:
    """'LINE KEY' of each problem."""
    return [
        " ".join(line.removeprefix("job.yaml:").replace(":", "").split()[:2])
        for line in str(error_of(document)).splitlines()
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (STACKED, ["3 learner.metrics.f1", "4 evaluation.keep_best", "5 compression", "7 checkpoint.every_s"]),
        (
            LEARNER + "model: {name: mlp}\ndata: {name: mnist}\ntrain:\n  lr: 0.3\n  batch_size: 7\n",
            ["4 model", "5 data", "7 train.lr", "8 train.batch_size"],
        ),
        (LEARNER + "epochs: 3\ntrain: {round: 3, lr: 0.3}\n", ["4 epochs", "5 train.round", "5 train.lr"]),
        (
            "name: a\nmethod: {name: fedavg, local_stepz: 4, mu: 1}\nmodel: {name: mlp, hiden: [3]}\ntrain: {lr: -1}\n",
            ["2 method.local_stepz", "2 method.mu", "3 model.hiden", "4 train.lr"],
        ),
        (  # the file lacks data.scale, so that key cannot be taken out
            BUILT_IN
            + (
                "data: {name: iris, local: true}\nprivacy: {dp: {epsilon: 3}}\n"
                "nodes: {count: 5, select: {names: [a, b]}}\n"
            ),
            ["4 data.scale", "6 nodes.count"],
        ),
    ],
    ids=["privacy", "learner", "mixed", "unknown", "default"],
)
def test_all_problems_are_named_in_the_order_of_their_lines(text, expected):
    assert places(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "name: a\nmethod: {name: fedavg}\n",
        "name: a\nmetod: {name: fedavg}\nmodel: {name: mlp}\n",
        "name: a\nmethod: {name: fedavgg}\nmodel: {name: mlp}\ncheckpoint: {every_s: 5}\n",
        'name: a\nmethod: {name: fedavg}\nlerner: {import: "mine:Mine"}\n',
        "name: a\nmethod: {name: fedavg}\nlearner: {}\n",
        BUILT_IN + "evaluation: {were: federated, holdout: 0.3}\n",
        BUILT_IN + "evaluation: {where: nodes, holdout: 0.3}\n",
        BUILT_IN + "privacy: {dp: {epsilom: 3}}\n",
        (
            "name: a\nmethod: {name: fedavg}\nmodel: {name: mlp, input_shape: [3], classes: 2}\n"
            "data: {nane: mine, local: true}\n"
        ),
    ],
)
def test_one_mistake_gives_one_line(text):
    assert len(places(text)) == 1


def test_a_problem_from_a_set_option_names_the_option_instead_of_a_line():
    document = config.compose(LEARNER + "loss: mse\n", "job.yaml").with_override("--set", "train.lr", 0.5)
    assert sorted(places(document)) == ["--set train.lr", "4 loss"]


def test_the_number_of_reported_problems_is_bounded():
    assert len(places(BUILT_IN + "".join(f"zz{number}: 1\n" for number in range(100)))) == MAX_PROBLEMS


def test_a_job_from_a_message_is_refused_at_its_first_problem():
    with pytest.raises(ConfigError) as caught:
        job_from(config.compose(STACKED).root)
    assert "\n" not in str(caught.value)


def test_fogctl_prints_one_line_per_problem_and_lists_the_problems_in_json(capsys):
    error = error_of(STACKED)
    Output().error(error, 2)
    assert capsys.readouterr().err.splitlines() == [f"error: {line}" for line in str(error).splitlines()]
    Output(json=True).error(error, 2)
    assert json.loads(capsys.readouterr().out)["error"]["problems"] == str(error).splitlines()
