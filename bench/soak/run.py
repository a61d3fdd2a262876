"""One soak run: `python -m bench.soak.run FOLDER MINUTES SEED`, in the namespaces that `bench.soak` makes for it.

It ends early once the file STOP_FILE is in the folder.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench.soak.events import count_events
from bench.soak.faults import Faults
from bench.soak.fleet import LINKS, STEADY_NODE, SoakFleet
from bench.soak.hall import Hall
from bench.soak.jobs import Operator
from bench.soak.records import STOP_FILE, Phase, Problem, Recorder, log, read_records
from bench.soak.sampler import Sampler
from bench.soak.site import Site
from bench.soak.subscriber import Subscriber
from bench.soak.technician import Technician
from bench.sources.camera_stand_in import find_mediamtx
from fog_common.errors import FogError

PHOTO_EVERY_S: Final = 1.0
LABELS_EVERY_S: Final = 10.0
POLL_EVERY_S: Final = 2.0
SAMPLE_EVERY_S: Final = 10.0
CATCH_UP_S: Final = 240.0
"""The longest wait at the end for the last events, jobs and verdicts."""


def run(folder: Path, minutes: float, seed: int) -> None:
    recorder = Recorder(folder)
    inputs_ended = threading.Event()

    def repeat(
        step: Callable[[], float | None],
        pause_s: float,
        until: threading.Event | None = None,
        prepare: Callable[[], None] = lambda: None,
    ) -> None:
        thread_arguments = (step, pause_s, until or threading.Event(), prepare, recorder)
        threading.Thread(target=_repeat, args=thread_arguments, daemon=True).start()

    (folder / "fleet").mkdir()
    fleet = SoakFleet(folder / "fleet")
    sites = {node: Site(node, folder / node, seed, recorder) for node in LINKS}
    hall = Hall(folder / "hall", str(find_mediamtx()))
    repeat(hall.send_readings, 1.0)
    for node, site in sites.items():
        fleet.add_sensing_node(node, folder / node, hall.sources, hall.photos)
        repeat(site.send_reading, 1.0, prepare=site.enter_network)
        log(f"{node} has joined")
    subscriber = Subscriber(sites, recorder)
    operator = Operator(fleet, recorder)
    technician = Technician(fleet, hall, recorder)
    operator.set_up()
    technician.set_up()
    fleet.wait("all sources to be live", lambda: len(subscriber.live_sources) == 2 * len(sites))
    fleet.wait("all machines to be watched", lambda: len(subscriber.watchers) == len(hall.machines))

    recorder.add(Phase(time.time(), "started"))
    started_at = time.monotonic()

    def is_over() -> bool:
        return time.monotonic() >= started_at + 60 * minutes or (folder / STOP_FILE).exists()

    connection = threading.Lock()

    def operate() -> None:
        with connection:
            operator.step()
            technician.step()

    def sample() -> None:
        is_at_home = all(node == STEADY_NODE for node, _ in subscriber.watchers.copy().values())
        sampler.sample(is_quiet=is_at_home and not operator.has_open_job and time.monotonic() >= faults.quiet_from)

    faults = Faults(fleet, operator, recorder, seed, is_over)
    sampler = Sampler(fleet, recorder)
    for site in sites.values():
        site.is_recording = True
        repeat(site.take_photo, PHOTO_EVERY_S, inputs_ended)
        repeat(site.send_labels, LABELS_EVERY_S, inputs_ended, site.enter_network)
    repeat(operate, POLL_EVERY_S)
    repeat(sample, SAMPLE_EVERY_S, inputs_ended)
    faults.run(halfway_at=started_at + 30 * minutes)

    inputs_ended.set()
    operator.submits = technician.answers = False
    for site in sites.values():
        site.is_recording = False
    recorder.add(Phase(time.time(), "stopped"))
    deadline = time.monotonic() + CATCH_UP_S
    while time.monotonic() < deadline:
        time.sleep(10)
        with connection:
            is_busy = operator.has_open_job or technician.is_waiting()
        if not is_busy and not any(count.lost for count in count_events(read_records(folder))):
            break
    subscriber.record_silent_machines()
    with connection:
        technician.record_outcome()
    recorder.add(Phase(time.time(), "done"))


def _repeat(
    step: Callable[[], float | None],
    pause_s: float,
    until: threading.Event,
    prepare: Callable[[], None],
    recorder: Recorder,
) -> None:
    """Call `step` again and again. It may return its own pause. Its requests may fail, as they do during a fault."""
    prepare()
    while not until.is_set():
        own_pause_s = None
        try:
            own_pause_s = step()
        except (FogError, OSError) as error:
            log(f"{step.__name__} will try again: {error}")
        except Exception as error:
            traceback.print_exc()
            recorder.add(Problem(time.time(), f"{step.__name__} has raised {error!r}"))
        until.wait(own_pause_s or pause_s)


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)  # the clients would warn of every attempt to reconnect
    run(Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]))
