"""Drives the console in headless Chromium, and records script errors and requests to other origins."""

import os
import shutil

from playwright.sync_api import expect

from cluster import require
from console_cluster import PASSWORD

PAGES = "overview charts tables ranges hot placement whatif transactions statements jobs backups events settings".split()
DESKTOP = {"width": 1280, "height": 800}
PHONE = {"width": 375, "height": 700}
TAB_PRESSES_MAX = 40


def launch(playwright):
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    require(program, "chromium is not on PATH; `make e2e-console` installs it")
    # Chromium's sandbox does not work for root.
    arguments = ["--disable-background-networking", "--no-proxy-server"]
    return playwright.chromium.launch(executable_path=program, args=arguments, chromium_sandbox=os.geteuid() != 0)


class Tab:
    """The console of one server, with its own cookies. On exit, it fails if the browser has reported a problem."""

    def __init__(self, chromium, server, screenshots, viewport=DESKTOP, **options):
        self.origin, self.screenshots, self.problems = f"https://{server.http}", screenshots, []
        # The rejections that lead to the login form appear in the browser's console.
        self.expected_errors = ["status of 401", "status of 403"]
        self.page = chromium.new_page(ignore_https_errors=True, viewport=viewport, **options)
        self.page.on("pageerror", lambda error: self.problems.append(error.stack))
        self.page.on("console", self._on_message)
        self.page.on("request", self._on_request)

    def __enter__(self):
        self.page.goto(self.origin)
        return self

    def __exit__(self, error, *_):
        if error:
            self.screenshot("failure")
        self.page.close()
        require(not self.problems, f"the browser reported: {self.problems}")

    def _on_message(self, message):
        if message.type == "error" and not any(expected in message.text for expected in self.expected_errors):
            self.problems.append(message.text)

    def _on_request(self, request):
        if not request.url.startswith(f"{self.origin}/"):
            self.problems.append(f"a request for {request.url}")

    def submit_login(self, user, password=PASSWORD):
        self.page.get_by_label("User").fill(user)
        self.page.get_by_label("Password").fill(password)
        self.page.keyboard.press("Enter")

    def log_in(self, user):
        self.submit_login(user)
        self.shows(f"Logged in as {user}", within="aside")

    def open(self, target):
        """Opens a page, such as "ranges?node=1"."""
        self.page.goto(f"{self.origin}/#/{target}")
        expect(self.page.locator(f".page[data-key={target.split('?')[0]}]")).to_be_visible()

    def shows(self, *texts, within="main"):
        """Waits until the element `within` contains each string or pattern."""
        for text in texts:
            expect(self.page.locator(within)).to_contain_text(text)

    def wait_for_refresh(self):
        updated = self.page.locator(".updated")
        expect(updated).not_to_have_text(updated.inner_text())

    def tab_to(self, locator, key="Tab"):
        for _ in range(TAB_PRESSES_MAX):
            if locator.evaluate("element => element === document.activeElement"):
                break
            self.page.keyboard.press(key)
        expect(locator).to_be_focused()

    def check_width(self):
        width = self.page.evaluate("document.documentElement.scrollWidth")
        require(width <= self.page.viewport_size["width"], f"{self.page.url} is {width} pixels wide")

    def screenshot(self, name):
        if self.screenshots:
            # Hiding the caret would need an inline style, which the console's policy forbids.
            self.page.screenshot(path=f"{self.screenshots}/{name}.png", full_page=True, caret="initial")
