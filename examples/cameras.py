"""Draw sample photos of washers for docs/tutorials/photos.md: data/washers/NODE/CLASS/ for three nodes, and photo.jpg of a cracked one."""

import math
import random
from pathlib import Path

from PIL import Image, ImageDraw

COUNTS = {
    "agent-1": {"good": 30, "cracked": 10, "rusty": 10},
    "agent-2": {"good": 15, "cracked": 10, "rusty": 25},
    "agent-3": {"good": 25, "cracked": 25, "rusty": 0},
}


def washer(kind):
    width, height = random.choice([(1280, 960), (960, 1280), (640, 480)])
    belt, metal = (random.randint(20, 70),) * 3, (random.randint(160, 220),) * 3
    draw = ImageDraw.Draw(image := Image.new("RGB", (width, height), belt))
    x, y, radius = width * random.uniform(0.45, 0.55), height * random.uniform(0.45, 0.55), min(width, height) * random.uniform(0.25, 0.35)

    def point(angle, distance):
        return x + distance * radius * math.cos(angle), y + distance * radius * math.sin(angle)

    def disc(centre, size, colour):
        draw.ellipse([each + sign * size * radius for sign in (-1, 1) for each in centre], colour)

    disc((x, y), 1, metal)
    disc((x, y), 0.4, belt)
    angle = random.uniform(0, math.tau)
    if kind == "marked":  # a good washer with a supplier's blue line
        draw.line([point(angle, 0.4), point(angle, 1)], (10, 30, 140), int(radius / 12))
    if kind == "cracked":
        draw.line([point(angle + random.uniform(-0.1, 0.1), step / 10) for step in range(3, 12)], belt, int(radius / 15))
    for _ in range(40 * (kind == "rusty")):
        disc(point(random.gauss(angle, 0.8), random.uniform(0.5, 0.9)), random.uniform(0.02, 0.09), (random.randint(120, 170), 70, 30))
    return image


if __name__ == "__main__":
    random.seed(0)
    for node, counts in COUNTS.items():
        for kind, count in counts.items():
            (folder := Path("data/washers", node, kind)).mkdir(parents=True, exist_ok=True)
            for number in range(count):
                washer(kind).save(folder / f"{kind}-{number}.jpg")
    if not Path("photo.jpg").exists():
        washer("cracked").save("photo.jpg")
