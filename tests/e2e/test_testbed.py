"""The live testbed of `split-inference`."""

from __future__ import annotations

import pytest

pytest.importorskip("onnxruntime")

from fog_lab.papers.inference.split_fleet import open_live_testbed
from fog_lab.papers.inference.split_runs import measure_interleaved
from fog_lab.papers.inference.split_setting import CLOUD, LINKS, WAN, ServingOption


@pytest.mark.slow
def test_a_split_request_crosses_both_shaped_links() -> None:
    (measurement,) = measure_interleaved(open_live_testbed, "lenet5", ["lte"], [ServingOption("c1", CLOUD)], 3)
    assert (measurement.taken, measurement.wrong) == ("c1 on device, c2 to head on cloud-1", 0)
    assert (
        measurement.seconds > 2 * (LINKS["lte"].latency_s + WAN.latency_s)
        and measurement.request_bytes > 4 * 6 * 14 * 14
    )
