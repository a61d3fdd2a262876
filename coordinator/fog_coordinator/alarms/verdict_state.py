"""How far a verdict has got on its way to the node and into the model, and the words for that."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from fog_common.wire.api.alarms import VerdictEffect
from fog_common.wire.serving.verdicts import Effect, GivenVerdict
from fog_common.wire.text import format_list

Stage = Effect | Literal["sent", "stored", "refused", "unteachable", "rolled_back", "lost"]
"""A node answers a `sent` verdict, which is then `stored` or `refused`. A refit gives it one of the effects."""

_STAGES: Final[dict[Stage, tuple[VerdictEffect, str]]] = {
    "sent": ("pending", "it takes effect once {node} has it"),
    "stored": ("pending", "{node} has it, and the model is about to be refitted"),
    "refused": ("none", "{node} has refused it: {refusal}"),
    "learned": ("learned", "{model}:{version} has learned that this is normal for {machine}"),
    "test": ("test", "later versions of {model} must still catch this on {machine}"),
    "ignored": ("none", "{model} learns nothing from it"),
    "conflict": (
        "conflict",
        "it is not learned, because that would hide the fault of {others}. Take back the verdict that is wrong with "
        "`fogctl alarms reopen`, or close this alarm with --expected",
    ),
    "untested": (
        "untested",
        "it is not learned yet, because the test of {others} has expired or is out of reach. To go on without that "
        "test, run `fogctl alarms close {number} --normal --force`",
    ),
    "expired": ("none", "its evidence has expired or is out of reach, so no new version can be tested on it"),
    "waived": ("none", "it is no test any more, because its evidence is gone"),
    "no_evidence": ("none", "{node} has no evidence of it to learn from; answer the next alarm like it"),
    "unteachable": (
        "none",
        "{model} has no baseline for each machine, and cannot learn from it; `fogctl watch` makes a model that can",
    ),
    "lost": ("none", "{model} learns nothing from it, because its evidence is gone; answer the next alarm like it"),
    "rolled_back": ("none", "the version that had it was rolled back; to try again, give the verdict once more"),
}
_DROPPED: Final = "what it had taught was dropped when {machine} was learned anew"
_STAYS: Final = (
    "its evidence is gone, so what an earlier verdict has taught stays; `fogctl alarms relearn {machine}` drops that"
)
_TAKEN_BACK: Final = "the verdict is taken back, and {model} keeps nothing of it"
_CONFLICTING_FAULT: Final = "it conflicts with {others}, which was called normal and is not learned for that reason"


def is_waiting(stage: Stage) -> bool:
    """Whether a verdict has yet to take effect, for which it needs its evidence."""
    return _STAGES[stage][0] in ("pending", "conflict", "untested")


class VerdictState(Struct, omit_defaults=True, gc=False):
    given: GivenVerdict
    """The signature is dropped once the node has answered."""
    stage: Stage = "sent"
    needs_refit: bool = True
    refusal: str = ""
    stored_at: float = 0.0
    """By the coordinator's own clock."""
    version: int = 0
    """The first in which it has had this stage."""
    others: tuple[int, ...] = ()
    has_taught: bool = False
    """Whether the model had learned an earlier verdict on this alarm when this one was given."""

    @property
    def effect(self) -> VerdictEffect:
        return _STAGES[self.stage][0]

    @property
    def is_in_model(self) -> bool:
        return self.stage == "learned" or (self.has_taught and self.stage in ("sent", "stored", "lost"))

    def without_outcome(self, if_normal: Stage) -> Stage:
        """Return the stage of a stored verdict that no version will have. A fault is still a test on its node."""
        return "test" if self.given.verdict == "fault" else if_normal if self.given.verdict == "normal" else "ignored"

    def text(self, machine: str, node: str) -> str:
        template, given = _STAGES[self.stage][1], self.given
        if self.stage == "ignored" and given.verdict != "expected":
            template = _DROPPED if given.verdict else _TAKEN_BACK
        elif self.stage == "lost" and self.has_taught:
            template = _STAYS
        elif self.stage == "test" and self.others:
            template = _CONFLICTING_FAULT
        others = format_list([f"alarm {number}" for number in self.others]) or "another alarm"
        names = {"machine": machine, "node": node, "model": given.model, "number": given.alarm}
        return template.format(**names, version=self.version, refusal=self.refusal, others=others)
