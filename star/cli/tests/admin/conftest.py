"""Fixtures for the tests of the admin port."""

from __future__ import annotations

from pathlib import Path
from typing import Iterator

import pytest
from deployment import Deployment, program
from playwright.sync_api import Browser, Page, expect, sync_playwright
from s3_site import Site
from times import TIMEOUT


def pytest_itemcollected(item: pytest.Item) -> None:
    """Most tests here need a browser or Prometheus, or start several servers."""
    item.add_marker(pytest.mark.extended)


@pytest.fixture
def star(tmp_path: Path) -> Iterator[Deployment]:
    with Deployment(tmp_path) as deployment:
        yield deployment


@pytest.fixture
def site(star: Deployment) -> Site:
    return Site(star)


@pytest.fixture
def open_server(star: Deployment) -> str:
    """Starts one server without keys, and returns its admin address."""
    star.configure("a", "[control]\nbootstrap_wait_ms = 0")
    star.start("a")
    star.await_ready("a")
    return star.admin["a"]


@pytest.fixture
def closed_server(star: Deployment) -> str:
    """Starts one server with the keys `root` and `shop`, and returns its admin address."""
    star.configure("a", "[control]\nbootstrap_wait_ms = 0")
    star.run("keys", "init")
    star.start("a")
    star.await_ready("a")
    star.run("keys", "add", "root", "--admin")
    star.run("keys", "add", "shop", "--write", "shop/", "--read", "img/")
    for key in ("shop/order", "img/logo", "payroll"):
        star.run("set", key, "value")
    return star.admin["a"]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    path = program("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
    expect.set_options(timeout=TIMEOUT * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=["--host-resolver-rules=MAP *.test 127.0.0.1"])


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A page on which no script may fail, and no `alert` may open."""
    problems: list[object] = []
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        page = context.new_page()
        page.on("pageerror", lambda error: problems.append(error))
        page.on("dialog", lambda dialog: problems.append((dialog.message, dialog.dismiss())))
        yield page
    assert problems == []
