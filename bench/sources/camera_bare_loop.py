"""The reference for a camera's CPU time: PyAV and ONNX Runtime in one loop, with the node's resizing.

    python -m bench.sources.camera_bare_loop ADDRESS MODEL HEIGHT WIDTH STEP

It answers every STEP-th frame, and prints a line for each answer.
"""

# ruff: noqa: T201
from __future__ import annotations

import sys
from itertools import islice
from pathlib import Path

import av
import numpy as np

from fog_agent.sources.frame_converter import FrameConverter
from fog_common.wire.data.media import ImageInput
from fog_learning.serving.inference.onnx_sessions import runtime_session


def main() -> None:
    address, model = sys.argv[1:3]
    height, width, step = map(int, sys.argv[3:])
    session = runtime_session(Path(model).read_bytes())
    converter = FrameConverter()
    image_input = ImageInput((height, width), fit="stretch")
    with av.open(address, options={"rtsp_transport": "tcp", "probesize": "32"}) as stream:
        for frame in islice(stream.decode(video=0), 0, None, step):
            pixels = converter.pixels(frame, image_input)
            _, predicted = session.run(None, {"image": pixels[None].astype(np.float32) / 255})
            print(predicted[0], flush=True)


if __name__ == "__main__":
    main()
