"""The attacks of `fogctl paper run leakage` succeed where nothing defends, and its report has the pictures."""

import pytest

from fog_lab.papers import ExperimentSettings, find_experiment, report
from fog_lab.papers.attacks import leakage
from support.real_data import real_data


@pytest.mark.slow
def test_images_leak_unless_a_defence_hides_them(monkeypatch, tmp_path):
    monkeypatch.setenv("FOGLEARN_DATA", str(real_data("mnist").parent))
    outcome = leakage.run(
        ExperimentSettings(seeds=1),
        leakage.CuriousObserver(matching_steps=300, decoder_steps=150, training_rounds=2, own_images=2000),
    )
    assert [line.partition(":")[0] for line in outcome.findings] == ["holds"] * 4
    data = report.as_json(find_experiment("leakage"), outcome, quick=True, took_s=0, command="", date="")
    assert [file.name for file in report.write_report(tmp_path, find_experiment("leakage"), outcome, data)[0][2:]] == [
        "leakage-updates.png",
        "leakage-cuts.png",
    ]


def test_gradient_matching_rebuilds_the_images_behind_a_gradient_and_no_others():
    import torch

    from fog_lab.papers.attacks.leakage import match_gradient, score_reconstructions

    torch.manual_seed(0)
    model, images, labels = (
        torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10)),
        torch.rand(200, 8, 8),
        torch.arange(3),
    )
    seen = torch.cat(
        [
            each.flatten()
            for each in torch.autograd.grad(
                torch.nn.functional.cross_entropy(model(images[:3]), labels), model.parameters()
            )
        ]
    )
    guesses = match_gradient(model, list(model.parameters()), seen, labels, (8, 8), 100)
    assert (
        score_reconstructions(guesses, images[:3], images[3:]).identified,
        score_reconstructions(guesses, images[-3:], images[:-3]).identified,
    ) == (1, 0)
