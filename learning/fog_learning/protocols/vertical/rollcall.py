"""Roll call of a model over several sources: all its tasks go on together from one label (protocol: fog_learning.protocols.vertical.junction)."""

from __future__ import annotations

from typing import Literal

from msgspec import field

from fog_common.runtime.machine import Command, Peer, Ref, Rewind, Run, Send
from fog_learning.protocols.rounds.alarm import Alarm
from fog_learning.protocols.vertical.messages import AtLabel, Backward, Forward, Parameters, Return, StepTrouble
from fog_learning.protocols.vertical.pace import Pace


class RollCall(Alarm, kw_only=True):
    """State of the junction that says who takes part, and from where. A subclass gives `_begin`, and the sources heard in a step."""

    pace: Pace
    segments: tuple[str, ...]
    """Tasks of the segments behind this one, from below."""
    wait_s: float
    """Seconds for which a step waits for a source."""
    phase: Literal["starting", "calling", "features", "above", "computing", "parameters", "ending"] = "starting"
    life: str = ""
    era: int = 0
    done: int = 0
    """Finished steps."""
    safe: int = 0
    """Newest label that all tasks have."""
    sources: dict[int, str] = field(default_factory=dict)
    """Slot -> task, for all sources so far."""
    learned: dict[int, int] = field(default_factory=dict)
    """Slot -> the last step of which its branch has learned."""
    absent: tuple[int, ...] = ()
    """Slots of sources that take no part."""
    back: dict[int, int] = field(default_factory=dict)
    """Slot of an absent source that waits for the next Save -> the last step of which its branch has learned."""
    here: dict[str, AtLabel] = field(default_factory=dict)
    """By task, while the junction calls."""
    told: dict[int, Ref] = field(default_factory=dict)
    """Slot -> ids and labels of its examples, until `rows` is known."""
    rows: Ref | None = None
    """Ids and labels of the job's examples."""
    labels: bool = False
    """The labels are those of this node's data."""
    since: float = 0.0

    def times(self) -> tuple[float | None, ...]:
        return (self.since + self.wait_s if self.phase in ("calling", "features", "parameters") else None,)

    def _begin(self, now: float) -> list[Command]:
        """Begin the next step with all that stand at this label."""
        raise TypeError(f"{type(self).__name__} does not define _begin()")

    def _heard(self) -> set[int]:
        """Slots that have sent what this phase waits for."""
        raise TypeError(f"{type(self).__name__} does not define _heard()")

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        self.sources |= {peer.slot: peer.task for peer in roster if peer.role == "source"}
        me = next((peer for peer in roster if peer.role == "junction"), None)
        self.life = "" if me is None else f"{me.node}.{me.incarnation}.{me.since}"

    def _active(self) -> list[int]:
        return sorted(slot for slot in self.sources if slot not in self.absent)

    def _is_from(self, sender: str, place: int) -> bool:
        return self.sources.get(place) == sender or (0 < place <= len(self.segments) and self.segments[place - 1] == sender)

    def _call(self, now: float) -> list[Command]:
        """Call all tasks to the label of this one."""
        self.phase, self.since, self.era = "calling", now, self.era + 1
        self.here = {}
        return [*(self._return(task, slot) for slot, task in sorted(self.sources.items())), *(self._return(task) for task in self.segments)]

    def _return(self, task: str, slot: int = -1) -> Send:
        """The label is one at which the task had learned the same as now."""
        return Send(task, Return(self.life, self.era, self.pace.label(self.learned.get(slot, 0) if slot in self.absent else self.done)))

    def _joined(self, peer: Peer, now: float) -> list[Command]:
        """A task is live again, or for the first time."""
        if peer.role == "source":
            if self.phase not in ("starting", "calling") and peer.slot not in self.sources:
                self.absent = tuple(sorted((*self.absent, peer.slot)))
            self.sources[peer.slot] = peer.task
            self.back.pop(peer.slot, None)
        if self.phase in ("starting", "ending"):
            return []
        if self.phase == "calling" or peer.slot in self.absent:
            return [self._return(peer.task, peer.slot)]
        return self._go_back()

    def _go_back(self, lost: tuple[int, ...] = ()) -> list[Command]:
        """Continue from the newest label that all have. lost: slots that are absent from there on."""
        return [Rewind(self.safe, " ".join(map(str, (self.era, *lost))))]

    def _stands(self, sender: str, here: AtLabel, now: float) -> list[Command]:
        if (here.life, here.era) != (self.life, self.era):
            return [] if self.phase == "starting" else [self._return(sender, -1 if sender in self.segments else here.place)]
        if sender not in self.segments and here.place in self.absent:
            self.back[here.place] = here.learned
            return [] if self._active() or self.phase != "calling" else self._begin_if_all(now)
        if self.phase != "calling":
            return []
        self.here[sender] = here
        if here.rows is not None and self.rows is None:
            self.told[here.place] = here.rows
        return self._begin_if_all(now)

    def _begin_if_all(self, now: float) -> list[Command]:
        active = self._active()
        if not (active or self.back) or any(task not in self.here for task in (*(self.sources[slot] for slot in active), *self.segments)):
            return []
        behind = [
            here for task, here in self.here.items() if here.learned < (self.done if task in self.segments else self.learned.get(here.place, 0))
        ]
        reach = self.pace.label(self.done - 2 * self.pace.save_every)
        if near := [here.label for here in behind if reach <= here.label < self.pace.label(self.done)]:
            self.safe = min(near)
            return self._go_back()
        # the others have lost all Saves: sources begin anew, with no say at first; a segment begins anew at this step
        anew = {
            here.place: here.learned for here in behind if self.sources.get(here.place) in self.here and self.here[self.sources[here.place]] is here
        }
        self.absent, self.back = tuple(sorted({*self.absent, *anew})), self.back | anew
        if self.rows is None:
            self.phase = "computing"
            return [
                Run(
                    "align",
                    {f"rows{slot}": self.told[slot] for slot in active},
                    ("aligned",),
                    {"own": int(self.labels), "holdout": self.pace.holdout},
                )
            ]
        return self._begin(now)

    def _silence(self, now: float) -> list[Command]:
        """Go on without sources that were not heard for wait_s, if others were."""
        if self.phase not in ("calling", "features", "parameters") or now < self.since + self.wait_s:
            return []
        self.since = now
        heard = {slot for slot in self._active() if self.sources[slot] in self.here} if self.phase == "calling" else self._heard()
        silent = tuple(slot for slot in self._active() if slot not in heard)
        if not silent or not (heard or self.back):
            return []
        if self.phase != "calling" or self.pace.label(self.done) > self.safe:  # a silent source may lack the Save of this label
            return self._go_back(silent)
        self.absent = tuple(sorted({*self.absent, *silent}))
        return self._begin_if_all(now)

    def _is_now(self, message: Forward | Backward | Parameters | StepTrouble, number: int) -> bool:
        return (message.life, message.era, message.number) == (self.life, self.era, number)
