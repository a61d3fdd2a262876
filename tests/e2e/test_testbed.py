"""The live testbed of `split-inference`."""

from __future__ import annotations

import pytest

pytest.importorskip("onnxruntime")

from fog_lab.papers.inference.split_fleet import open_live_testbed
from fog_lab.papers.inference.split_runs import measure_interleaved
from fog_lab.papers.inference.split_setting import CLOUD, LINKS, WAN, ServingOption


@pytest.mark.slow
def test_a_request_takes_its_cut_over_both_shaped_links() -> None:
    (figures,) = measure_interleaved(open_live_testbed, "lenet5", ["lte"], [ServingOption("c1", CLOUD)], 3)
    assert (figures.taken, figures.wrong) == ("c1 on device, c2 to head on cloud-1", 0)
    assert figures.seconds > 2 * (LINKS["lte"].latency_s + WAN.latency_s) and figures.request_bytes > 4 * 6 * 14 * 14
