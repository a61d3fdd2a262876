"""Gives a benchmark its own login at the broker of a secured fleet.

The fleet's access list admits only foglearn's traffic. A benchmark also reads the broker's statistics, watches the
fleet's messages, and sends the messages of its baselines through the same broker.
"""

from __future__ import annotations

import os
import signal
from typing import Final

from fog_common.bus.base import BrokerConfig
from fog_common.wire import topics
from fog_testkit.fleets.tls import TlsFleet

USER: Final = "bench"
RULES: Final = ("read $SYS/#", f"read {topics.PREFIX}/#", "readwrite raw/#")


def admit_observer(fleet: TlsFleet) -> BrokerConfig:
    """Add USER to the access list of a running fleet, and return the settings with which it connects over TLS."""
    assert fleet.broker is not None, "the fleet is not started"
    with (fleet.broker_dir / "acl").open("a") as access_list:
        access_list.write(f"\nuser {USER}\n" + "".join(f"topic {rule}\n" for rule in RULES))
    os.kill(fleet.broker.pid, signal.SIGHUP)
    return fleet.access(USER)
