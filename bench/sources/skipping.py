"""Compares the events of video clips with and without the skipping of unchanged frames.

    python -m bench.sources.skipping MODEL.onnx CLIP... [--hold 2] [--rate 5]

MODEL.onnx is a file as `fogctl model pull --onnx` writes it. The clips play by their own time, so the result does not
depend on the machine. The exit code is 1 if the events of a clip differ in more than their times.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fog_agent.sources.base import Example
from fog_agent.sources.decoder import FrameView
from fog_agent.sources.frame_reader import ArrivedFrame, NewestFrame
from fog_agent.sources.image_rows import WHOLE_IMAGE, model_inputs
from fog_agent.sources.video_input import file_frames, open_video
from fog_agent.worker.events.changes import ChangeFilter, verdict
from fog_agent.worker.events.messages import Answer, object_counts
from fog_agent.worker.events.objects import object_fields
from fog_common.wire.serving.deployment import Release, Signature
from fog_learning.serving.inference.flat_answers import flat_answers

Model = Callable[[Example], dict[str, Any]]
Event = tuple[float, object]


class Comparison(NamedTuple):
    frames: int
    computed: int
    events: list[Event]
    events_with_skipping: list[Event]

    @property
    def has_same_states(self) -> bool:
        return [state for _, state in self.events] == [state for _, state in self.events_with_skipping]

    @property
    def largest_shift_s(self) -> float:
        return max(abs(one - other) for (one, _), (other, _) in zip(*self[2:], strict=True))


def compare(clip: Path, signature: Signature, model: Model, hold_s: float = 2.0, rate: float = 5.0) -> Comparison:
    image = signature.accepted_image
    assert image is not None, "the model takes no images"
    newest, view = NewestFrame(rate), FrameView(WHOLE_IMAGE, image)
    answers: dict[float, dict[str, Any]] = {}
    computed_at: dict[float, float] = {}
    with open_video("video", str(clip)) as container:
        for seconds, frame in file_frames(container, lambda: None):
            newest.put(ArrivedFrame(frame, seconds, seconds))
            if arrived := newest.take(0, len(answers)):
                computed_at[seconds] = view.converted_if_changed(arrived).converted_at
                taken = view.converted(arrived)
                inputs = model_inputs(np.frombuffer(taken.content, np.uint8).reshape(image.shape), signature)
                answers[seconds] = model(Example(seconds, seconds, inputs, {}, taken.seen, taken.size, WHOLE_IMAGE))
    repeated = {seconds: answers[earlier] for seconds, earlier in computed_at.items()}
    return Comparison(len(answers), len({*computed_at.values()}), _events(answers, hold_s), _events(repeated, hold_s))


def _events(answers: dict[float, dict[str, Any]], hold_s: float) -> list[Event]:
    changes = ChangeFilter(hold_s)
    events = (changes.event(Answer("", seconds, seconds, 1, dict(fields))) for seconds, fields in answers.items())
    return [(event.time, object_counts(event.fields) or verdict(event)) for event in events if event]


def open_model(file: Path) -> tuple[Signature, Model]:
    from fog_learning.serving.export.files import check_onnx_file
    from fog_learning.serving.inference.onnx_sessions import CpuGraph, runtime_session
    from fog_learning.serving.inference.session import ModelSession
    from fog_learning.serving.runtime.model_ops import run_requests

    export = check_onnx_file(file.read_bytes()).export
    session = ModelSession(CpuGraph(runtime_session(str(file))), Release(1, export), 1)

    def model(example: Example) -> dict[str, Any]:
        outputs: Any = run_requests(session, [example.inputs], session.begin_batch(1))[0]
        if export.signature.detector:
            return object_fields(export.signature, outputs, example, (), None)
        return flat_answers(export.signature, outputs, max_values=0)[0]

    return export.signature, model


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("clips", type=Path, nargs="+")
    parser.add_argument("--hold", type=float, default=2.0)
    parser.add_argument("--rate", type=float, default=5.0)
    options = parser.parse_args(arguments)
    signature, model = open_model(options.model)
    differs = False
    for clip in options.clips:
        found = compare(clip, signature, model, options.hold, options.rate)
        outcome = f"the same, at most {found.largest_shift_s:.1f} s apart" if found.has_same_states else "NOT the same"
        lines = [f"{clip.name}: {found.computed} of {found.frames} frames computed; the events are {outcome}"]
        for name, events in (("every frame", found.events), ("skipping", found.events_with_skipping)):
            lines.append(f"  {name}: " + ", ".join(f"{seconds:.1f} s {state}" for seconds, state in events))
        sys.stdout.write("\n".join(lines) + "\n")
        differs |= not found.has_same_states
    return int(differs)


if __name__ == "__main__":
    sys.exit(main())
