"""Blocks of an export as one graph."""

from __future__ import annotations

import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_learning.models.pretrained.graph_parts import join_blocks
from fog_learning.serving.export.probe import ProbeSession
from support.exported import small_export


def test_fused_blocks_chain_together_and_compute_the_full_model() -> None:
    files = small_export(shape=(1, 12, 12), model={"name": "cnn"})
    blocks = [files.contents[file.digest] for file in files.export.blocks.values()]
    rows = np.random.default_rng(0).random((2, 1, 12, 12), np.float32)
    front, back = ProbeSession(join_blocks(blocks[:2])), ProbeSession(join_blocks(blocks[2:]))
    (cut_point,) = front.run({"input": rows})
    (scores,) = back.run({back.inputs[0].name: cut_point})
    assert front.outputs == back.inputs and np.allclose(
        scores, ProbeSession(files.full_model_bytes).run({"input": rows})[0], 0, 1e-6
    )


@pytest.mark.parametrize("content", [b"\x80", b"\x3a\x09short"])
def test_fusing_bytes_that_are_not_a_graph_is_refused(content: bytes) -> None:
    with pytest.raises(ConfigError):
        join_blocks([content, content])
