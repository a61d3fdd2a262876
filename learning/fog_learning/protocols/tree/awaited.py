"""Lost members that head clusters: a round waits for them to be placed again."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct, field

from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.tree.messages import Child


class Awaited(Struct):
    absent_s: float = 30.0
    """Seconds of the wait."""
    until: dict[str, float] = field(default_factory=dict)
    """Member -> job time until which the round waits for its new instance."""

    def lose(self, name: str, child: Child, now: float, conduct: Strikes) -> None:
        if child.heads and self.absent_s > 0.0 and not conduct.is_out(name):
            self.until = dict(sorted({**self.until, name: now + self.absent_s}.items()))

    def forget(self, now: float, back: Collection[str] = ()) -> None:
        """Wait no more for those whose time is over, nor for those that are back."""
        self.until = {name: until for name, until in self.until.items() if until > now and name not in back}
