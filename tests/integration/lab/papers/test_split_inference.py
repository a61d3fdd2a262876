"""The experiment `split-inference`, on a part of its grid."""

from __future__ import annotations

import numpy as np
import pytest

pytest.importorskip("onnxruntime")

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.inference import split_inference
from fog_lab.papers.inference.split_inference import (
    SplitGrid,
    compare_auto_runs,
    verdict_adapts_in_time,
    verdict_near_best,
)
from fog_lab.papers.inference.split_runs import (
    TOLERANCE,
    AdaptationMetrics,
    CutChange,
    OptionMetrics,
    is_close,
    measure_interleaved,
    open_simulated_testbed,
    simulate_option,
)
from fog_lab.papers.inference.split_setting import (
    CLOUD,
    EDGE,
    INPUT_SHAPES,
    PRIVATE_DEVICE,
    ServingOption,
    export_of,
    synthetic_image,
)
from fog_learning.serving.export.probe import ProbeSession


def test_auto_does_not_split_a_small_model() -> None:
    outcome = split_inference.run(
        ExperimentSettings(), SplitGrid(models=("lenet5",), links=("wifi",), activations=("int8",), requests=5)
    )
    assert {row.note for row in outcome.rows} == {"all blocks on device", "device only"}
    assert len(outcome.tables[0].rows) == 3 + 2 * 4 + 4
    assert outcome.findings[0].startswith("holds: simulated, lenet5, latency: auto is within 10 %")
    assert outcome.findings[-1] == "holds: simulated: each request has the whole model's answer (0 of 120 do not)"


def test_the_cut_of_a_deep_model_follows_the_link_and_its_latency_is_predicted() -> None:
    wifi, lte = measure_interleaved(open_simulated_testbed, "alexnet", ("wifi", "lte"), [ServingOption("auto")], 1)
    assert (wifi.taken, lte.taken) == ("all blocks on edge-1", "all blocks on device")
    assert [wifi.predicted_s, lte.predicted_s] == pytest.approx([wifi.seconds, lte.seconds], rel=0.03)


@pytest.mark.slow
def test_auto_spends_the_joules_of_the_most_frugal_cut() -> None:
    """The cloud wins only if an op's own cost does not count for each block, and the joules are equal only without
    further probes.
    """
    auto, cloud = (
        simulate_option("alexnet", "lan", option, 10)
        for option in (ServingOption("auto", objective="energy"), ServingOption("input", CLOUD))
    )
    assert auto.taken == cloud.taken and auto.all_j == pytest.approx(cloud.all_j, rel=0.01)


@pytest.mark.parametrize("model", INPUT_SHAPES)
def test_the_answer_to_another_picture_is_wrong(model: str) -> None:
    whole = ProbeSession(export_of(model).full_model_bytes)
    first, *others = (whole.run({"input": synthetic_image(model, number)})[0] for number in range(10))
    assert is_close(np.ravel(first), first, 0.0) and not any(
        is_close(other, first, TOLERANCE["int8"]) for other in (*others, None)
    )


def test_auto_is_compared_with_the_best_cut_that_its_policy_allows() -> None:
    def metrics(option: ServingOption, ms: float) -> OptionMetrics:
        return OptionMetrics("lan", option, "", 1, 0, ms / 1000, 0)

    fixed = [
        metrics(ServingOption("input", EDGE), 10),
        metrics(ServingOption("c1", EDGE), 20),
        metrics(ServingOption("c1", EDGE, "int8"), 15),
    ]
    both = compare_auto_runs(
        "m", [*fixed, metrics(ServingOption("auto"), 11.1), metrics(ServingOption("auto", entry=PRIVATE_DEVICE), 21)]
    )
    assert [match.best_fixed_cut for match in both] == fixed[:2]
    verdict = verdict_near_best("auto", [(match, match.excess(match.auto)) for match in both])
    assert verdict.startswith("DOES NOT HOLD") and "in 1 of 2 settings; at worst +11.0 %" in verdict


@pytest.mark.parametrize(
    ("after_s", "taken", "wrong", "holds"),
    [(40, "a", 0, True), (61, "a", 0, False), (40, "b", 0, False), (40, "a", 1, False)],
)
def test_a_change_of_cut_passes_only_if_timely_optimal_and_without_wrong_answers(
    after_s: float, taken: str, wrong: int, holds: bool
) -> None:
    assert (
        verdict_adapts_in_time(
            "live", AdaptationMetrics("c", [CutChange("lte", after_s, taken)], 9, wrong), {"lte": "a"}
        ).startswith("holds")
        == holds
    )
