"""The live testbed of `split-inference`."""

from __future__ import annotations

import pytest

pytest.importorskip("onnxruntime")

from fog_lab.papers.inference.split_fleet import on_this_machine
from fog_lab.papers.inference.split_runs import in_turns
from fog_lab.papers.inference.split_setting import CLOUD, LINKS, WAN, ServedWay


@pytest.mark.slow
def test_a_request_takes_its_cut_over_both_shaped_links() -> None:
    (figures,) = in_turns(on_this_machine, "lenet5", ["lte"], [ServedWay("c1", CLOUD)], 3)
    assert (figures.taken, figures.wrong) == ("c1 on device, c2 to head on cloud-1", 0)
    assert figures.seconds > 2 * (LINKS["lte"].latency_s + WAN.latency_s) and figures.request_bytes > 4 * 6 * 14 * 14
