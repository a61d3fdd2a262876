"""Runs a frozen base (see `frozen_graph`) with ONNX Runtime. It imports neither torch nor the package onnx."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_learning.array_type import Array
from fog_learning.job.pretrained import FRONT_OUTPUT, Pretrained
from fog_learning.models.pretrained.base_file import find_base, read_description
from fog_learning.models.pretrained.frozen_graph import GRAPH_INPUT, matching_graph, read_complete_graph
from fog_learning.models.pretrained.graph_parts import output_ending

RunGraph = Callable[[list[str], dict[str, Array]], list[Array]]
"""Takes the names of the wanted outputs (none for all) and the inputs by name, and returns the outputs."""
Accelerate = Callable[[Any, Callable[[], bytes], Pretrained], RunGraph]
"""Moves a graph to an execution provider if one suits it.

It takes the graph's session on the CPU, a function that reads the ONNX model, and the job's choice of base.
"""


class BaseSession:
    """The base that the job's `model` section has pinned, ready to compute features.

    `files` maps model names to the paths of weight files. The constructor checks the file's digest, and runs one
    example. It raises ConfigError if the base is missing, cannot run here, or gives other features than the job says.
    With `is_front`, the file is that of a frozen front, whose features are the activations at the cut.
    """

    def __init__(
        self,
        section: Pretrained,
        files: Mapping[str, str],
        threads: int = 1,
        accelerate: Accelerate | None = None,
        is_front: bool = False,
    ) -> None:
        if find_spec("onnxruntime") is None:
            remedy = "pip install 'foglearn[serve]'"
            raise ConfigError(public(f"the pretrained base {section.source} needs onnxruntime here: {remedy}"))
        file = find_base(section, files)
        if not is_front:
            matching_graph(read_description(file, section.source), section)
        output_name = FRONT_OUTPUT if is_front else section.pinned.output_name
        read_model = partial(read_complete_graph, file, output_ending(output_name))
        try:
            session = _open_session(read_model, threads)
            # 5 serves as a pixel and as a token id.
            (features,) = session.run([], {GRAPH_INPUT: np.full((1, *section.raw_shape), 5, np.float32)})
        except Exception as error:  # onnxruntime's exceptions have no common base class
            reason = " ".join(str(error).split())[:300]
            raise ConfigError(public(f"the pretrained base {section.source} does not run here: {reason}")) from None
        self.feature_shape: tuple[int, ...] = features.shape[1:] if is_front else section.pinned.feature_shape
        if features.shape != (1, *self.feature_shape) or not np.isfinite(features).all():
            raise ConfigError(
                public(f"the pretrained base {section.source} does not give the features that its file describes")
            )
        self._run: RunGraph = session.run if accelerate is None else accelerate(session, read_model, section)

    def features(self, examples: Array) -> Array:
        """Return the float32 features of pixels or token ids. Each example runs alone, which takes least memory."""
        result = np.empty((len(examples), *self.feature_shape), np.float32)
        for row, example in zip(result, examples, strict=True):
            row[...] = self._run([], {GRAPH_INPUT: np.asarray(example[None], np.float32)})[0][0]
        return result


def _open_session(read_model: Callable[[], bytes], threads: int) -> Any:
    """Open the model through a temporary file if possible. Given bytes, the runtime holds the weights three times."""
    from fog_learning.models.onnx_runtime import runtime_session

    with suppress(OSError), tempfile.TemporaryDirectory(prefix="foglearn-base-") as folder:
        file = Path(folder, "base.onnx")
        file.write_bytes(read_model())
        return runtime_session(str(file), threads)
    return runtime_session(read_model(), threads)
