"""Says how a person can label the examples of a served model, or what its nodes lack for that."""

from __future__ import annotations

from collections.abc import Iterable

from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.monitoring import CaptureState
from fog_common.wire.text import format_count


def example_noun(signature: Signature | None) -> str:
    """Return what a person calls one input of the model."""
    if signature is not None and signature.accepted_image:
        return "photo"
    return signature.media_noun if signature is not None and signature.takes_media else "example"


def format_more_examples(count: int, noun: str) -> str:
    return f"about {format_count(count, f'more {noun}')}"


def labelling_setup(model: str, captures: Iterable[CaptureState | None], user: str = "YOU") -> str | None:
    """Return what to add before `fogctl label` works on any of these nodes, as an order, or None if it works."""
    capturing = [capture for capture in captures if capture is not None]
    if not capturing:
        setting = f"capture: {{models: [{model}], labellers: [{user}]}}"
        return f"add `{setting}` under `policy` in agent.yaml of the serving nodes, and restart their agents"
    if not any(capture.has_labellers for capture in capturing):
        return f"add `labellers: [{user}]` under `policy.capture` in agent.yaml of the serving nodes, and restart their agents"
    return None


def labelling_order(model: str, count: int, noun: str, captures: Iterable[CaptureState | None]) -> str:
    """Return an order such as 'label about 150 more photos with `fogctl label washers`'."""
    order = f"label {format_more_examples(count, noun)}"
    if setup := labelling_setup(model, captures):
        return f"{order}; for `fogctl label {model}`, first {setup}"
    return f"{order} with `fogctl label {model}`"
