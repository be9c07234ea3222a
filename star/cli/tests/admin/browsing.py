"""Steps that the console's tests share. With SCREENSHOTS=DIRECTORY, `check_layouts` saves the page there."""

from __future__ import annotations

import itertools
import os

from deployment import eventually
from playwright.sync_api import Locator, Page

FOLDER = '<script>alert(1)</script>"><svg onload=alert(2)>&amp;#?%2F+`ü/'
NAME = "<img src=x onerror=alert(3)> '{{7*7}}'.html"
MARKUP = b"<h1 id=injected>x</h1><script>alert(4)</script>"


def click(page: Page, name: str, within: str = "body") -> None:
    page.locator(within).get_by_role("button", name=name, exact=True).click()


def panel(page: Page, title: str) -> Locator:
    return page.get_by_role("form", name=title, exact=True)


def upload(page: Page, name: str, content: bytes) -> None:
    with page.expect_file_chooser() as chooser:
        click(page, "Upload")
    chooser.value.set_files({"name": name, "mimeType": "text/html", "buffer": content})


def check_layouts(page: Page, name: str) -> None:
    for scheme, width in itertools.product(("dark", "light"), (360, 1280)):
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 800})
        eventually(lambda: page.evaluate("document.documentElement.scrollWidth"), width)
        if directory := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=f"{directory}/{name}-{scheme}-{width}.png", full_page=True)
