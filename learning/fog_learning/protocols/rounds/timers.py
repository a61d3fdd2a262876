"""A machine with several wake-up times and one alarm, set to the earliest of them."""

from __future__ import annotations

from msgspec import field

from fog_common.runtime.machine import Command, Event, Machine, SetTimer, TimerFired


class MultiTimerMachine(Machine, kw_only=True):
    """A subclass gives its wake-up times in times(), and handles events in react()."""

    timer_at: float | None = field(default=None, name="alarm")
    """Job time of the last SetTimer; None without one."""

    def step(self, event: Event, now: float) -> list[Command]:
        if isinstance(event, TimerFired):
            self.timer_at = None
        commands = self.handle_event(event, now)
        times = [time for time in self.wake_times() if time is not None]
        if times and min(times) != self.timer_at:
            self.timer_at = min(times)
            commands = [*commands, SetTimer(self.timer_at)]
        return commands

    def handle_event(self, event: Event, now: float) -> list[Command]:
        raise TypeError(f"{type(self).__name__} does not define react()")

    def wake_times(self) -> tuple[float | None, ...]:
        return ()
