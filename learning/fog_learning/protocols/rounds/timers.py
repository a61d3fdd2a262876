"""Helps state machines that need several wake-up times, although the runtime gives each only one timer."""

from __future__ import annotations

from msgspec import field

from fog_common.runtime.machine import Command, Event, Machine, SetTimer, TimerFired
from fog_common.wire.clocks import earliest


def timer_commands(*wake_times: float | None) -> list[Command]:
    """Return the command that sets the timer to the earliest of these times, or nothing if all are None."""
    wake_at = earliest(wake_times)
    return [] if wake_at is None else [SetTimer(wake_at)]


class MultiTimerMachine(Machine, kw_only=True):
    """Keeps the timer set to the earliest wake-up time. A subclass defines `wake_times` and `handle_event`."""

    timer_at: float | None = field(default=None, name="alarm")
    """The time for which the timer is set, in seconds on the same clock as `now`, or None if it is not set."""

    def step(self, event: Event, now: float) -> list[Command]:
        if isinstance(event, TimerFired):
            self.timer_at = None
        commands = self.handle_event(event, now)
        wake_at = earliest(self.wake_times())
        if wake_at is not None and wake_at != self.timer_at:
            self.timer_at = wake_at
            commands = [*commands, SetTimer(wake_at)]
        return commands

    def handle_event(self, event: Event, now: float) -> list[Command]:
        raise TypeError(f"{type(self).__name__} does not define handle_event()")

    def wake_times(self) -> tuple[float | None, ...]:
        return ()
