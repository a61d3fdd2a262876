"""Measures a camera as the source of a served model, from the RTSP server to the events on the site's broker.

    python -m bench.sources.camera [lag] [cpu] [accuracy] [recovery]

It needs mosquitto and mediamtx, which `make bench-sources` installs. `accuracy` needs $FOGLEARN_DATA/cifar10-subset.
"""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from datetime import datetime
from io import BytesIO
from pathlib import Path
from typing import Final
from urllib.parse import quote

import numpy as np
import psutil
from PIL import Image

from bench.sources.camera_models import enlarged, moving_scene, network, trained_network, write_model
from bench.sources.camera_site import NODE, Event, Site, serving_site
from bench.sources.camera_stand_in import PASSWORD, USERNAME, StandInCamera, find_mediamtx, write_clip
from fog_common.system.die_with_parent import command_tied_to_parent
from fog_common.wire.data.media import DeclaredImage
from fog_learning.data.images.pixels import decode_image
from fog_learning.serving.inference.media import scaled_pixels
from fog_learning.serving.inference.onnx_sessions import runtime_session

FPS: Final = 25
SIZE: Final = (220, 224)
"""The model's height and width. The height is a multiple of the band's share."""
LOOP_FRAMES: Final = 1000
"""The frame numbers repeat after 40 s. A lag that grows beyond that would show in the worst lag on its way there."""
WARM_UP_S: Final = 10.0
MAX_CPU_RATIO: Final = 1.15
MAX_RECOVERY_S: Final = 20.0
MAX_MEMORY_GROWTH_MB: Final = 5.0


def measure_lag(folder: Path, mediamtx: str, options: argparse.Namespace) -> bool:
    """Compare the time from the sending of a frame to the arrival of its event with two inferences plus 0.2 s."""
    model = write_model(folder / "slow.onnx", network(96), SIZE)
    session = runtime_session(model.read_bytes())
    runs_s = []
    for _ in range(7):
        started_at = time.perf_counter()
        session.run(None, {"image": np.zeros((1, 3, *SIZE), np.float32)})
        runs_s.append(time.perf_counter() - started_at)
    inference_s = statistics.median(runs_s)
    clip = write_clip(folder / "clip.mp4", moving_scene(640, 360, LOOP_FRAMES), fps=FPS)
    with (
        StandInCamera(mediamtx, folder, clip) as camera,
        serving_site(folder, {**camera.source, "rate": FPS}, model) as site,
    ):
        time.sleep(WARM_UP_S)
        memory_mb = []
        worst_s = 0.0
        print("  minute  answers/s  median lag  worst lag   worker  decoder")
        for tenth in range(1, 11):
            site.events.clear()
            time.sleep(6 * options.minutes)
            lags_s = [
                (event.received_at - camera.clip_started_at - event.fields["frame"] / FPS) % (LOOP_FRAMES / FPS)
                for event in list(site.events)
            ]
            worst_s = max(worst_s, *lags_s)
            worker_mb, decoder_mb = (process.memory_info().rss / 1e6 for process in site.worker_and_decoder())
            memory_mb.append(worker_mb + decoder_mb)
            print(
                f"  {tenth * options.minutes / 10:6.1f}  {len(lags_s) / (6 * options.minutes):9.1f}"
                f"  {statistics.median(lags_s):8.3f} s  {max(lags_s):7.3f} s  {worker_mb:4.0f} MB  {decoder_mb:4.0f} MB"
            )
    limit_s = 2 * inference_s + 0.2
    growth_mb = memory_mb[-1] - memory_mb[4]
    print(f"  an inference takes {inference_s:.3f} s, and a frame comes every {1 / FPS:.3f} s")
    print(
        f"  the worst lag is {max(lags_s):.3f} s in the last tenth (limit {limit_s:.3f} s), and {worst_s:.3f} s in all"
    )
    print(f"  memory grew by {growth_mb:.1f} MB in the second half (limit {MAX_MEMORY_GROWTH_MB:.0f} MB)")
    return inference_s > 1 / FPS and max(lags_s) <= limit_s and growth_mb <= MAX_MEMORY_GROWTH_MB


def measure_cpu(folder: Path, mediamtx: str, options: argparse.Namespace) -> bool:
    """Compare worker and decoder with a bare loop that reads the same camera at the same time, at five answers a second."""
    model = write_model(folder / "model.onnx", network(options.channels), SIZE)
    scene = moving_scene(options.height * 16 // 9, options.height, 4 * FPS)
    clip = write_clip(folder / "clip.mp4", scene, fps=FPS, quality=23)
    answers_file = folder / "answers"
    with (
        StandInCamera(mediamtx, folder, clip) as camera,
        serving_site(folder, camera.source, model) as site,
        answers_file.open("wb") as answers,
    ):
        address = camera.address.replace("//", f"//{USERNAME}:{quote(PASSWORD, safe='')}@")
        arguments = map(str, (address, model, *SIZE, FPS // 5))
        command = command_tied_to_parent(sys.executable, "-m", "bench.sources.camera_bare_loop", *arguments)
        bare_loop = psutil.Popen(command, stdout=answers, stdin=subprocess.DEVNULL)
        processes = (*site.worker_and_decoder(), bare_loop)

        def totals() -> np.ndarray:
            cpu_s = [sum(process.cpu_times()[:2]) for process in processes]
            return np.array([*cpu_s, len(site.events), answers_file.read_bytes().count(b"\n")])

        try:
            while not answers_file.stat().st_size and bare_loop.poll() is None:
                time.sleep(0.1)
            time.sleep(WARM_UP_S)
            before = totals()
            time.sleep(options.seconds)
            worker, decoder, bare, event_rate, bare_rate = (totals() - before) / options.seconds
            decoder_mb = processes[1].memory_info().rss / 1e6
        finally:
            bare_loop.kill()
            bare_loop.wait()
    ratio = (worker + decoder) / bare
    print(f"  H.264 in {options.height}p at {FPS} frames/s; the decoder has {decoder_mb:.0f} MB")
    print(f"  node       {worker + decoder:.1%} of a core at {event_rate:.2f} answers/s (the worker {worker:.1%})")
    print(f"  bare loop  {bare:.1%} of a core at {bare_rate:.2f} answers/s")
    print(f"  ratio      {ratio:.3f} (limit {MAX_CPU_RATIO})")
    has_same_rate = abs(event_rate / bare_rate - 1) <= 0.02
    if not has_same_rate:
        print("  the rates differ, so the ratio means nothing; is the machine busy?")
    return bool(ratio <= MAX_CPU_RATIO and has_same_rate)


def measure_accuracy(folder: Path, mediamtx: str, options: argparse.Namespace) -> bool:
    """Compare a classifier's accuracy on H.264 frames with that on the same pictures as PNG files."""
    data = Path(os.environ.get("FOGLEARN_DATA", ""), "cifar10-subset")
    if not data.is_dir():
        print("  it needs $FOGLEARN_DATA/cifar10-subset")
        return False
    training, test = np.load(data / "cifar10-train-20000.npz"), np.load(data / "cifar10-test-5000.npz")
    images, labels = test["x"][: options.images], test["y"][: options.images]
    image_input = DeclaredImage((40, 32), fit="stretch", scale=(0, 1))
    classifier = trained_network(training["x"], training["y"], options.epochs)
    model = write_model(folder / "model.onnx", classifier, image_input.size)
    frames = (enlarged(image, number) for number, image in enumerate(images))
    clip = write_clip(folder / "clip.mp4", frames, fps=FPS, quality=options.crf)
    with (
        StandInCamera(mediamtx, folder, clip) as camera,
        serving_site(folder, {**camera.source, "rate": 1000}, model) as site,
    ):
        time.sleep(len(images) / FPS + 1)
    on_frames = {event.fields["frame"]: event.fields["predicted"] for event in site.events}
    session = runtime_session(model.read_bytes())
    on_files = []
    for number in on_frames:
        file = BytesIO()
        Image.fromarray(enlarged(images[number], number)).save(file, "PNG", compress_level=0)
        row = scaled_pixels(decode_image(file.getvalue(), image_input), image_input)
        on_files.append(session.run(None, {"image": row[None]})[1][0])
    predicted, truth = np.array(list(on_frames.values())), labels[list(on_frames)]
    frame_accuracy, file_accuracy = np.mean(predicted == truth), np.mean(on_files == truth)
    print(f"  {len(on_frames)} of {len(images)} pictures were answered, in H.264 with CRF {options.crf}")
    print(f"  accuracy on frames {frame_accuracy:.2%}, on files {file_accuracy:.2%} (limit 1 point apart)")
    print(f"  the same class for {np.mean(predicted == on_files):.2%}")
    return bool(abs(frame_accuracy - file_accuracy) <= 0.01)


def measure_recovery(folder: Path, mediamtx: str, options: argparse.Namespace) -> bool:
    """Measure the time from the end of each outage to the first event of a later frame, and count the lost events."""
    model = write_model(folder / "model.onnx", network(8), SIZE)
    clip = write_clip(folder / "clip.mp4", moving_scene(640, 360, 4 * FPS), fps=FPS)
    recovery_s = {}
    with StandInCamera(mediamtx, folder, clip) as camera, serving_site(folder, camera.source, model) as site:
        with camera.frozen():
            time.sleep(options.outage)
        recovery_s["a frozen camera"] = _seconds_to_next_event(site)

        camera.stop()
        time.sleep(options.outage)
        camera.start()
        recovery_s["a restarted camera"] = _seconds_to_next_event(site)

        site.stop_broker()
        time.sleep(options.outage)
        site.restart_broker()
        recovery_s["a restarted broker"] = _seconds_to_next_event(site)

        site.stop_broker()  # so that events wait on the disk when the agent is killed
        time.sleep(options.outage)
        killed_at = time.time()
        site.fleet.kill(NODE)
        site.restart_broker()
        site.fleet.start_agent(NODE)
        recovery_s["kill -9 of the agent"] = _seconds_to_next_event(site)
    for cause, seconds in recovery_s.items():
        print(f"  {seconds:5.1f} s after {cause} (limit {MAX_RECOVERY_S:.0f} s)")

    numbers_by_worker = defaultdict(set)
    for event in site.events:
        worker, _, number = event.fields["id"].rpartition("-")
        numbers_by_worker[worker].add(int(number))
    distinct = sum(map(len, numbers_by_worker.values()))
    lost = sum(max(numbers) for numbers in numbers_by_worker.values()) - distinct
    # Gaps in the ids cannot show a loss at the end of the killed worker's queue.
    uncovered_s = killed_at - max(taken for taken in map(_frame_time, site.events) if taken < killed_at)
    print(f"  {distinct} events, {lost} lost, {len(site.events) - distinct} repeated")
    print(
        f"  the killed worker's last event is for a frame {uncovered_s:.2f} s before the kill; one is due every 0.2 s"
    )
    return max(recovery_s.values()) <= MAX_RECOVERY_S and lost == 0 and uncovered_s < 0.5


def _seconds_to_next_event(site: Site) -> float:
    ended_at, end_time = time.monotonic(), time.time()
    seconds = site.wait_for(lambda event: _frame_time(event) > end_time).received_at - ended_at
    time.sleep(3)
    # A frozen server first sends the frames that it still had, so only an unbroken flow counts.
    latest = site.events[-1].received_at
    if time.monotonic() - latest > 1:
        return time.monotonic() - ended_at + _seconds_to_next_event(site)
    return seconds


def _frame_time(event: Event) -> float:
    return datetime.fromisoformat(event.fields["time"]).timestamp()


PARTS: Final = {"lag": measure_lag, "cpu": measure_cpu, "accuracy": measure_accuracy, "recovery": measure_recovery}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help=f"some of {', '.join(PARTS)}; by default all")
    parser.add_argument("--minutes", type=float, default=10, help="lag: how long to run")
    parser.add_argument("--seconds", type=float, default=60, help="cpu: how long to measure")
    parser.add_argument("--height", type=int, choices=(360, 720, 1080), default=1080, help="cpu: the camera's lines")
    parser.add_argument("--channels", type=int, default=32, help="cpu: the width of the model")
    parser.add_argument("--images", type=int, default=5000, help="accuracy: the number of test images")
    parser.add_argument("--epochs", type=int, default=5, help="accuracy: how long to train")
    parser.add_argument("--crf", type=int, default=23, help="accuracy: x264's quality, where lower is better")
    parser.add_argument("--outage", type=float, default=30, help="recovery: the seconds of each outage")
    options = parser.parse_args()
    if unknown := set(options.parts) - PARTS.keys():
        parser.error(f"there is no part {', '.join(sorted(unknown))}")
    mediamtx = find_mediamtx()
    if mediamtx is None:
        parser.error("mediamtx is missing; run `make bench-sources`, or set FOGLEARN_MEDIAMTX")
    missed = []
    for part in options.parts or PARTS:
        print(part, flush=True)
        with tempfile.TemporaryDirectory(prefix="foglearn-camera-") as folder:
            if not PARTS[part](Path(folder), mediamtx, options):
                missed.append(part)
    print(f"missed: {', '.join(missed)}" if missed else "all targets are met")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
