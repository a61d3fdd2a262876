"""Sends the messages about alarms. Each address has a thread, so one that hangs holds up nothing else."""

from __future__ import annotations

import logging
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from queue import SimpleQueue
from threading import Semaphore, Thread
from traceback import walk_stack
from typing import Final

from msgspec import Struct

from fog_common.cli.extras import require_extra
from fog_coordinator.shell.message_text import timeout_reason
from fog_coordinator.state.effects import Notice, Notify

log = logging.getLogger(__name__)

DEADLINE_S: Final = 45.0
"""For a whole attempt. The timeouts of a socket cover neither a resolver nor a server that answers byte by byte."""
MAX_HANGING_ATTEMPTS: Final = 2


class MessageOutcome(Struct, frozen=True):
    message: Notify
    problem: str


OnOutcome = Callable[[MessageOutcome], None]


class MessageSender:
    def __init__(self, urls: Sequence[str] = ()) -> None:
        """Raise ConfigError if an address is invalid or Apprise is missing. Nothing is contacted or started yet."""
        self._workers: dict[str, _Worker] = {}
        if urls:
            require_extra("notify", "apprise", purpose="the key `notify`")
            from fog_coordinator.shell.message_address import MessageAddress

            counts: Counter[str] = Counter()
            for number, url in enumerate(urls, 1):
                address = MessageAddress(url.strip(), number)
                service = address.service
                counts[service] += 1
                # The id is no hash of the URL, so that waiting messages survive the correction of a token.
                self._workers[f"{service}-{counts[service]}"] = _Worker(f"{number} ({service})", address.send)
        self.addresses = {key: worker.name for key, worker in self._workers.items()}
        """For `Notifier.addresses`."""

    def submit(self, message: Notify, on_outcome: OnOutcome) -> None:
        """Return at once. Another thread calls `on_outcome`."""
        worker = self._workers[message.address]
        worker.queue.put((message, on_outcome))
        if worker.ident is None:
            worker.start()


class _Worker(Thread):
    def __init__(self, name: str, send: Callable[[Sequence[Notice]], str]) -> None:
        super().__init__(name=name, daemon=True)
        self.queue: SimpleQueue[tuple[Notify, OnOutcome]] = SimpleQueue()
        self._send = send
        self._free_attempts = Semaphore(MAX_HANGING_ATTEMPTS)

    def run(self) -> None:
        last_sent: tuple[Notice, ...] = ()
        last_problem = ""
        while True:
            message, on_outcome = self.queue.get()
            # A rebuilt core asks again for the message that was under way.
            problem = "" if message.notices == last_sent else self._attempt(message.notices)
            if not problem:
                last_sent = message.notices
                log.info("message sent address=%r notices=%d", self.name, len(message.notices))
            elif problem != last_problem:
                log.warning("message not sent address=%r reason=%s", self.name, problem)
            last_problem = problem
            on_outcome(MessageOutcome(message, problem))

    def _attempt(self, notices: Sequence[Notice]) -> str:
        """A thread cannot be ended, so one that passes the deadline is left behind."""
        if not self._free_attempts.acquire(blocking=False):
            return "earlier attempts still wait for the server"
        outcome: Future[str] = Future()
        outcome.add_done_callback(lambda _: self._free_attempts.release())
        thread = Thread(target=lambda: outcome.set_result(self._send(notices)), name=self.name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            outcome.set_result("the coordinator cannot start a thread")
        try:
            return outcome.result(DEADLINE_S)
        except TimeoutError:
            frame = sys._current_frames().get(thread.ident or 0)
            return timeout_reason(walk_stack(frame)) if frame else outcome.result()
