"""The real publishers of two nodes that both name the machine `pump-7`, for clients that must follow its move."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing, contextmanager
from itertools import count

from fog_agent.sources.base import MachineHealth, SensorHealth
from fog_agent.worker.events.roles import SourceRoles
from foglearn.demo.bad_network import Proxy
from support.events import DETECTOR, LIVE, Listener, answer, open_publisher

TOPIC = "hall/alarms/machines/pump-7/pump-watch/pump"


class MovingMachine:
    def __init__(self, stack, port, folder, has_placeholder):
        self._link = stack.enter_context(Proxy()).link("pi-1", "127.0.0.1", port)
        self._listener = stack.enter_context(Listener(port))
        self._key, self._numbers = "" if has_placeholder else "pump-7", count()
        options = {"discovery": True, "machine": self._key, "names_machines": has_placeholder}
        self._publisher, self._second = (
            stack.enter_context(closing(open_publisher(node_port, folder / node, node=node, **options)))
            for node, node_port in (("pi-1", self._link.port), ("pi-2", port))
        )
        stack.callback(self._link.cut)
        for publisher, role in ((self._publisher, "watch"), (self._second, "stand_by")):
            publisher.set_roles(SourceRoles({"pump-7": role}, self._key))
            publisher.start()

    def answer(self, anomaly):
        each = answer(next(self._numbers), anomaly, time.time())
        if not self._key:
            each = each._replace(fields={"machine": "pump-7", "series": "pump-7", **each.fields}, machine="pump-7")
        self._publisher.add([each])
        health = LIVE if self._key else SensorHealth(state="live", machines={"pump-7": MachineHealth("live")})
        self._publisher.set_status(health, None, 3, DETECTOR)

    def move(self):
        """The first node's link falls silent, and the second takes over."""
        self._link.black_hole()
        self._publisher = self._second
        self._second.set_roles(SourceRoles({"pump-7": "watch"}, self._key))

    def publish_late_will(self):
        self._link.half_open()
        self._listener.next(f"{TOPIC}/status" if self._key else "hall/alarms/pi-1/pump-watch/pump/status", state="lost")


@contextmanager
def moving_machine(port, folder, has_placeholder=False):
    with ExitStack() as stack:
        yield MovingMachine(stack, port, folder, has_placeholder)
