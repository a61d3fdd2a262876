"""Drives the web page of `fogctl ui` in Debian's Chromium, for tests that use it as a person would."""

import shutil
from contextlib import contextmanager
from urllib.parse import unquote

from playwright.sync_api import expect, sync_playwright

CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")
"""The shell costs less, because it builds no browser window for each test."""
TIMEOUT_MS = 120_000


@contextmanager
def chromium():
    """Start a browser that resolves no host names, so that its requests stay on loopback."""
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=CHROMIUM,
            args=["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
        )
        yield browser
        browser.close()


class BrowserUser:
    """One browser tab, opened at `link`, with shortcuts for the page's cards, tiles, buttons and dialogs."""

    def __init__(self, browser, link, width=1440, height=900, **options):
        self.origin = link.partition("#")[0]
        self.errors = []
        """The console errors, uncaught exceptions, alert boxes and requests to other origins so far."""
        self.context = browser.new_context(viewport={"width": width, "height": height}, locale="en-GB", **options)
        self.context.set_default_timeout(TIMEOUT_MS)

        def on_console(message):
            # Chromium logs every refusal. The page expects this one from a job that stops during a poll.
            is_expected = "/rollout.status?" in message.location["url"] and "status of 403" in message.text
            if message.type == "error" and not is_expected:
                self.errors.append(message.text)

        def on_dialog(dialog):
            self.errors.append(dialog.message)
            dialog.dismiss()

        def on_request(request):
            if not request.url.removeprefix("blob:").startswith(self.origin):
                self.errors.append(request.url)

        self.context.on("console", on_console)
        self.context.on("weberror", lambda error: self.errors.append(str(error.error)))
        self.context.on("dialog", on_dialog)
        self.context.on("request", on_request)
        self.page = self.context.new_page()
        self.page.goto(link)
        expect(self.page.locator("h1")).to_be_visible()

    def open(self, path):
        """Go to a part of the page, such as `jobs` or `jobs/NAME`, and wait until it has loaded."""
        self.page.goto(f"{self.origin}#/{path}")
        expect(self.page).to_have_title(f"{unquote(path.partition('/')[2]) or path.capitalize() or 'Fleet'} · foglearn")
        expect(self.page.locator(".loading")).to_have_count(0)

    def card(self, name):
        return self.page.get_by_role("region", name=name, exact=True)

    def row(self, card, text):
        return self.card(card).get_by_role("row").filter(has=self.page.get_by_text(text, exact=True))

    def tile(self, name):
        return self.page.locator(f'.tiles dt:text-is("{name}") + dd')

    def button(self, name, within=None):
        return (within or self.page).get_by_role("button", name=name, exact=True)

    def run_action(self, name, within=None, **fields):
        """Press a button, fill in its dialog by the fields' labels, and confirm.

        Return the equivalent fogctl command that the dialog showed.
        """
        self.button(name, within).click()
        dialog = self.page.get_by_role("dialog")
        for label, value in fields.items():
            dialog.get_by_label(label).fill(value)
        line = dialog.locator(".command").inner_text()
        self.button(name, dialog).click()
        expect(dialog.filter(has_not=self.page.get_by_role("alert"))).to_have_count(0)
        errors = dialog.get_by_role("alert").all_inner_texts()
        assert not errors, errors
        return line

    def expect_state(self, state):
        expect(self.page.locator(".heading .badge")).to_have_text(state)

    def plan(self, text):
        """Enter a job file in the form for submitting jobs, and press Plan."""
        self.open("submit")
        self.page.get_by_label("YAML").fill(text)
        self.button("Plan").click()
