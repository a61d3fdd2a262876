"""The fixtures and checks that the tests of the web page's screens share.

A test module imports the fixture `browser` and names it in `__all__`. With PAGE_SCREENSHOTS=FOLDER, `check_screen`
also saves what it sees there.
"""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.broker import require_program
from support.browser import CHROMIUM, BrowserUser, chromium
from support.cli import data_of

FOGCTL = str(Path(sys.executable).with_name("fogctl"))
MARKUP = "<img src=x onerror=alert(1)>"
"""A name for everything that users can name. A page that takes it for HTML fails `check_screen`."""
DESKTOP = {"width": 1440, "height": 900}
PHONE = {"width": 390, "height": 800}
_BEYOND_THE_EDGE = """all => all
    .filter(each => each.getBoundingClientRect().right > document.documentElement.clientWidth + 0.5)
    .filter(each => !each.parentElement.closest('.scroll:not(.rows)'))
    .map(each => each.outerHTML.slice(0, 200))"""


@pytest.fixture(scope="module")
def browser():
    require_program("chromium", CHROMIUM)
    with chromium() as browser:
        yield browser


@contextmanager
def started(*words):
    """The data of a command that prints it and keeps running."""
    with subprocess.Popen(
        [FOGCTL, *map(str, words), "--json"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            yield data_of(process.stdout.readline())
        finally:
            process.terminate()
        more, notes = process.communicate()
    assert (process.returncode, more) == (0, "") and "Traceback" not in notes, notes


@contextmanager
def signed_in(browser, link, **options):
    """A tab that has followed a login link. At the end, the page must have logged no error.

    The link is `ui_link` of `started("ui", ...)`, or `server.link` of `support.web.web_server`.
    """
    visitor = BrowserUser(browser, link, **options)
    try:
        yield visitor
    finally:
        visitor.context.close()
    assert not visitor.errors, visitor.errors


def answer_with(visitor, operation, data):
    """Stand in for one operation of the API. `data` is its answer, or a function of Playwright's request."""

    def answer(route):
        body = data(route.request) if callable(data) else data
        route.fulfill(json={"schema_version": 1, "status": "ok", "data": body})

    visitor.context.route(f"**/api/v1/{operation}?*", answer)


def beyond_the_edge(page):
    """The elements that reach beyond the window's right edge, apart from those in a drawing that scrolls."""
    return page.locator("body *").evaluate_all(_BEYOND_THE_EDGE)


def check_screen(visitor, name):
    """Assert that the open screen has taken no name for HTML, and that all of it is in view on a phone."""
    page = visitor.page
    assert page.locator("img[src=x], [onerror]").count() == 0
    for device, size in (("phone", PHONE), ("desktop", DESKTOP)):
        page.set_viewport_size(size)
        page.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")  # curves resize
        if folder := os.environ.get("PAGE_SCREENSHOTS"):
            for theme in ("dark", "light"):
                page.emulate_media(color_scheme=theme)
                page.locator(f"html[data-theme={theme}]").wait_for()
                page.screenshot(path=Path(folder, f"{name}-{device}-{theme}.png"), full_page=True)
        if size is PHONE:
            assert beyond_the_edge(page) == [], name
