"""The daemon's use of the alarm store: it loads what is undelivered, and keeps the clock, the receipts and the expiry."""

from __future__ import annotations

import os
import threading
from math import inf
from pathlib import Path
from typing import Final

from fog_agent.daemon.alarm_sender import AlarmSender
from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.databases import SetAside
from fog_agent.shared.lesson_store import LessonStore
from fog_common.errors import FogError
from fog_common.system.threads import start_thread

EXPIRE_EVERY_S: Final = 3600.0
RETRY_S: Final = 30.0


class AlarmFiles:
    """Without a `policy`, nothing is sent, and what is stored expires as the last policy said."""

    def __init__(
        self, node: str, state_dir: Path, policy: AlarmPolicy | None, boot_id: str, now: float, wall: float
    ) -> None:
        self.problem = ""
        self._store = store = AlarmStore(state_dir)
        self._lessons = LessonStore(state_dir)
        self._policy = policy
        self._next_expiry_at = -inf
        clock, unsent = AlarmClock().after_start(boot_id, now, wall, 0.0), []
        try:
            clock = (store.fact("clock", AlarmClock) or AlarmClock()).after_start(
                boot_id, now, wall, store.latest_time()
            )
            unsent = store.unsent() if policy is not None else []
            self._policy = policy or store.fact("policy", AlarmPolicy) or AlarmPolicy()
            store.set_facts({"clock": clock, "policy": self._policy})
        except SetAside:
            pass  # the first save fills the new file
        except FogError as error:
            self.problem = str(error)
        self._saved_clock = clock
        self._thread: threading.Thread | None = None
        self.sender = AlarmSender(node, clock, unsent, int.from_bytes(os.urandom(4), "big"))

    def save_if_due(self, now: float) -> None:
        """Write in the background. A receipt that is lost meanwhile only causes a repetition."""
        is_due = now >= self._next_expiry_at or self.sender.clock != self._saved_clock
        if is_due and not (self._thread is not None and self._thread.is_alive()):
            self._next_expiry_at, self._saved_clock = now + EXPIRE_EVERY_S, self.sender.clock
            confirmed, self.sender.confirmed = self.sender.confirmed, {}
            self._thread = start_thread("alarms", self._save, now, confirmed)

    def wait(self, timeout_s: float) -> None:
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _save(self, now: float, confirmed: dict[str, int]) -> None:
        try:
            self._store.set_facts({"clock": self._saved_clock} | ({"policy": self._policy} if self._policy else {}))
            self._store.mark_sent(confirmed)
            if self._policy is not None:
                at, days = self._saved_clock.steady(now), self._policy.evidence_days
                self._store.expire(at, days, self._lessons.fault_episodes() if days else ())
                self._lessons.expire(at, days)
        except FogError as error:
            self.problem = "" if isinstance(error, SetAside) else str(error)
            self._next_expiry_at = now + RETRY_S
        else:
            self.problem = ""
