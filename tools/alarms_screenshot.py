"""`make screenshot`: run the sensor demo, clog a pump, and save the web page's alarms as the README's picture."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from paho.mqtt.publish import single
from playwright.sync_api import sync_playwright

from tools import DOCS

PICTURE: Final = DOCS / "alarms.png"
CLOG_S: Final = 30
"""How long the fault lasts before the picture is taken, so that it fills a good part of the curve."""


def read_until_ready(demo: subprocess.Popen[str]) -> tuple[str, int]:
    """Return the page's link and the port of the plant's broker, once the demo has told its story."""
    assert demo.stdout is not None
    printed = ""
    for line in demo.stdout:
        printed += line
        if ready := re.search(r"web page: (\S+).*export PLANT_PORT=(\d+)", printed, re.DOTALL):
            return ready[1], int(ready[2])
    raise SystemExit(f"the demo has ended early:\n{printed}")


def save_alarms(chromium: str, link: str) -> None:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=chromium,
            args=["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
        )
        page = browser.new_page(viewport={"width": 1100, "height": 800}, locale="en-GB")
        page.goto(link)
        page.locator("h1").wait_for()
        page.goto(f"{link.partition('#')[0]}#/alarms")
        page.get_by_role("button", name="Normal").first.wait_for()
        page.wait_for_load_state("networkidle")
        page.screenshot(path=PICTURE)
        browser.close()


def main() -> None:
    if (chromium := shutil.which("chromium")) is None:
        raise SystemExit("this needs Chromium: apt install chromium")
    command = [str(Path(sys.executable).with_name("fogctl")), "demo", "--sensor", "--ui", "--write"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
        try:
            link, plant_port = read_until_ready(demo)
            single("hall/pump-2/set", "fault", hostname="127.0.0.1", port=plant_port)
            time.sleep(CLOG_S)
            save_alarms(chromium, link)
        finally:
            demo.send_signal(signal.SIGINT)
            demo.communicate()


if __name__ == "__main__":
    main()
