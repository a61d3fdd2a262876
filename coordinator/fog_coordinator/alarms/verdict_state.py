"""The state machine of a verdict on its way to the node and into the model, and the words for each stage.

A verdict is `sent` until its node answers, and then `stored` or `refused`. A served version, or the lack of one, gives a
stored verdict its effect. `VerdictState.step` is the only way to another stage. Giving a verdict again begins anew.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.api.alarms import VerdictEffect
from fog_common.wire.serving.verdicts import Effect, GivenVerdict, Outcome, VerdictReceipt
from fog_common.wire.text import format_list, last_argument, printable

Stage = Effect | Literal["sent", "stored", "refused", "unteachable", "rolled_back", "lost"]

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
        "it is not learned yet, because the test of {others} is gone or out of reach. To go on without that "
        "test, run `fogctl alarms close {number} --normal --force`",
    ),
    "expired": ("none", "its evidence is gone or out of reach, so no new version can be tested on it"),
    "waived": ("none", "it is no test any more, because its evidence is gone"),
    "no_evidence": ("none", "{node} has no evidence of it to learn from; answer the next alarm like it"),
    "too_few": (
        "none",
        "it is not learned, because the model would give away what fewer than 5 different photos show; answer the "
        "next alarm like it once that has covered 5 parts or lasted 5 minutes",
    ),
    "unteachable": (
        "none",
        "{model} has no baseline for each machine, and cannot learn from it; `fogctl watch` makes a model that can",
    ),
    "lost": ("none", "{model} learns nothing from it, because its evidence is gone; answer the next alarm like it"),
    "rolled_back": ("none", "the version that had it was rolled back; to try again, give the verdict once more"),
}
_DROPPED: Final = "what it had taught was dropped when {machine} was learned anew"
_STAYS: Final = (
    "its evidence is gone, so what an earlier verdict has taught stays; `fogctl alarms relearn {argument}` drops that"
)
_TAKEN_BACK: Final = "the verdict is taken back, and {model} keeps nothing of it"
_CONFLICTING_FAULT: Final = "it conflicts with {others}, which was called normal and is not learned for that reason"


class Answered(NamedTuple):
    """The node has sent a receipt."""

    now: float
    receipt: VerdictReceipt


class Served(NamedTuple):
    """Another version answers. `outcome` is what it says of this verdict, and `others` are the alarms involved in that."""

    version: int
    is_refit: bool
    outcome: Outcome | None
    others: tuple[int, ...] = ()


class PassedOver(NamedTuple):
    """No version will have it."""

    reason: Literal["unteachable", "no_evidence", "rolled_back"]


class DiskChanged(NamedTuple):
    """The disk with its evidence is lost, or back."""


Event = Answered | Served | PassedOver | DiskChanged


class VerdictState(Struct, frozen=True, omit_defaults=True, gc=False):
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

    def step(self, event: Event, has_evidence: bool) -> VerdictState:
        """Return the next state. An event that does not concern this stage changes nothing."""
        state = self._after(event)
        return state._at("lost") if state.effect in ("pending", "conflict", "untested") and not has_evidence else state

    def _after(self, event: Event) -> VerdictState:
        stage, given = self.stage, self.given
        match event:
            case Answered(now, receipt) if stage == "sent" and (receipt.key, receipt.at) == (given.key, given.at):
                unsigned = replace(given, certificate=b"", signature=b"")
                state = replace(self, given=unsigned, stored_at=now, refusal=printable(receipt.problem))
                return state._at("refused" if state.refusal else "stored" if state.needs_refit else "ignored")
            case PassedOver(reason) if stage == "stored":
                if reason == "rolled_back" or given.verdict == "normal":
                    return self._at(reason)
                return self._at("test" if given.verdict == "fault" else "ignored")
            case DiskChanged() if stage == "lost":
                return self._at("stored" if self.stored_at else "sent")
            case Served(version, _, outcome, others) if outcome and outcome.at >= given.at:
                return self._at(outcome.effect, version, others)
            case Served() if stage == "test":
                return self._at("test")  # its node has it, whatever the version
            case Served(version) if version < self.version:
                return self._at("rolled_back")
            case Served(is_refit=False) if stage in ("learned", "conflict", "untested"):
                return self._at("stored")  # a model that was trained anew learns it too
        return self

    def _at(self, stage: Stage, version: int = 0, others: tuple[int, ...] = ()) -> VerdictState:
        is_same = (self.stage, self.others) == (stage, others)
        return self if is_same else replace(self, stage=stage, version=version, others=others)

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
        return template.format(
            **names, version=self.version, refusal=self.refusal, others=others, argument=last_argument(machine)
        )
