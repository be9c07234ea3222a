"""The web console in Chromium. With SCREENSHOTS=DIRECTORY, the tests save their pages there."""

from __future__ import annotations

import os
import re
import signal
import sys

from browsing import FOLDER, MARKUP, NAME, check_layouts, click, upload
from deployment import Deployment, eventually, request
from playwright.sync_api import Page, expect


def test_an_object_full_of_markup_stays_text(star: Deployment, open_server: str, page: Page) -> None:
    page.goto(f"http://{open_server}/#objects")
    page.get_by_label("Prefix").fill(FOLDER)
    expect(page.locator("#path")).to_contain_text("<svg onload=alert(2)>")
    upload(page, NAME, b"first")
    expect(page.locator("#entries td").first).to_have_text(NAME)
    upload(page, NAME, MARKUP)
    expect(page.locator("dialog")).to_contain_text(FOLDER + NAME)
    assert star.run("get", FOLDER + NAME) == b"first"
    click(page, "Replace")
    expect(page.locator("#uploads")).to_contain_text("Upload finished: 1 file")
    assert star.run("get", FOLDER + NAME) == MARKUP

    page.get_by_role("link", name="All objects").click()
    for part in FOLDER.split("/")[:-1]:
        page.get_by_role("link", name=f"{part}/", exact=True).click()
    page.reload()
    with page.expect_download() as download:
        click(page, "Download")
    assert download.value.path().read_bytes() == MARKUP
    check_layouts(page, "objects")
    click(page, NAME)
    expect(page.locator("dialog pre")).to_have_text(MARKUP.decode())
    assert page.locator("#injected, [onerror], [onload], body script").count() == 0
    check_layouts(page, "details")
    click(page, "Close")

    # Both clicks arrive before the dialog is open.
    page.get_by_role("button", name="Delete").evaluate("(button) => { button.click(); button.click(); }")
    expect(page.locator("dialog")).to_contain_text("cannot be undone")
    page.locator("dialog .primary").dispatch_event("click", {"detail": 2})
    expect(page.locator("dialog .primary")).to_be_enabled()
    assert star.run("get", FOLDER + NAME) == MARKUP
    click(page, "Delete", "dialog")
    expect(page.locator("dialog")).to_have_count(0)
    expect(page.locator("#no-objects")).to_be_visible()
    assert star.run("ls") == b""

    # No bucket can have this folder's name.
    for key in ("old-/a", "old-/b/c", "old-"):
        star.run("set", key, "v")
    page.get_by_role("link", name="All objects").click()
    click(page, "Delete folder")
    click(page, "Delete", "dialog")
    expect(page.locator("#entries tr")).to_have_count(1)
    assert star.run("ls") == b"old-\n"


def test_a_large_file_and_a_long_listing_arrive_whole(star: Deployment, open_server: str, page: Page) -> None:
    star.run("shell", stdin="".join(f"set k{number:03} v\n" for number in range(250)).encode())
    file = star.directory / "a größer.bin"
    file.write_bytes(os.urandom(70_000_000))
    page.goto(f"http://{open_server}/#objects")
    page.locator("#files").set_input_files(file)
    with page.expect_download() as download:
        click(page, "Download", "tr:has-text('größer')")
    assert download.value.suggested_filename == file.name
    assert download.value.path().read_bytes() == file.read_bytes()
    click(page, "Show more")
    expect(page.locator("#entries tr")).to_have_count(251)


def test_the_page_turns_red_and_names_the_cure_when_a_server_is_killed(star: Deployment, page: Page) -> None:
    star.configure("abc")
    ready = star.launch("up", "--set=admin.listen=127.0.0.1:0")
    page.goto(ready["console"])
    banner = page.get_by_role("status")
    expect(banner).to_contain_text("All is well: 3 servers are up")
    expect(page.locator(".zone > p")).to_have_text([f"Zone rack-{name}" for name in "abc"])
    expect(page.locator(".star")).to_have_count(8)
    star.run("set", "k", "v")
    expect(page.get_by_role("img", name="Write latency").locator(".series")).to_have_count(2)
    check_layouts(page, "healthy")

    os.kill(ready["servers"][0]["pid"], signal.SIGKILL)
    expect(banner).to_have_text(re.compile("Degraded: a is down.*restart it, or run star server remove a"))
    expect(banner).to_contain_text(re.compile("To start a, press Ctrl-C .* star up, and run .* discards the objects"))
    expect(banner).to_have_css("background-color", "rgb(198, 40, 40)")
    check_layouts(page, "degraded")
    os.kill(ready["servers"][1]["pid"], signal.SIGKILL)
    expect(banner).to_have_text(re.compile("Unavailable: .*start a or b"))
    check_layouts(page, "unavailable")


def test_keys_sign_in_and_are_added_and_revoked(star: Deployment, closed_server: str, page: Page) -> None:
    page.goto(f"http://{closed_server}/#objects")
    page.get_by_label("Access key ID").fill("unknown")
    page.get_by_label("Secret").fill("wrong")
    click(page, "Sign in")
    expect(page.get_by_role("alert")).to_contain_text("unknown or revoked")
    check_layouts(page, "sign-in")
    page.get_by_label("Key file").set_input_files(star.directory / "shop.key")
    expect(page.locator("#entries a")).to_have_text(["img/", "shop/"])
    expect(page.locator("#folders a")).to_have_text(["shop/"])
    upload(page, "outside", b"")
    expect(page.locator("#uploads")).to_contain_text("may not write")
    assert "payroll" not in page.content()
    page.get_by_role("link", name="Keys").click()
    expect(page.get_by_role("alert")).to_contain_text("only an admin key")
    click(page, "Sign out")
    expect(page.locator("#sign-in")).to_be_visible()
    assert "outside" not in page.content()

    page.get_by_label("Key file").set_input_files(star.directory / "root.key")
    click(page, "Add a key")
    page.get_by_label("Name").fill("viewer")
    markup = NAME.replace("*", "+")
    page.get_by_label("Prefixes to read").fill(f"img/\n\n{markup}\n")
    page.get_by_text("Rights by action").click()
    for label, prefix in (("Add:", "new/"), ("Put:", "cache/"), ("Delete objects", "old/")):
        page.get_by_label(label).fill(prefix)
    check_layouts(page, "add-key")
    with page.expect_download() as download:
        click(page, "Add and download")
    click(page, "Close")
    viewer = f"--key-file={download.value.path()}"
    assert star.run("ls", viewer) == b"img/logo\n"
    expect(page.locator("#keys-page")).to_contain_text(markup)
    expect(page.locator("tr:has-text('viewer')")).to_contain_text("add “new/”put “cache/”delete “old/”")
    for key, second_code in (("new/k", 1), ("cache/k", 0)):
        star.run("set", key, "first", viewer)
        star.run("set", key, "second", viewer, code=second_code)
        star.run("del", key, viewer, code=1)
        star.run("del", key)
    check_layouts(page, "keys")
    click(page, "Revoke", "tr:has-text('viewer')")
    click(page, "Revoke", "dialog")
    expect(page.locator("#keys-page tbody tr")).to_have_count(2)
    star.run("ls", viewer, code=1)

    star.kill("a")
    expect(page.get_by_role("status")).to_contain_text("No connection")
    page.get_by_role("link", name="Objects").click()
    expect(page.locator("#no-objects")).to_contain_text("could not be listed")
    star.start("a")
    expect(page.locator("#entries tr")).to_have_count(3)

    # Every other page recovers too.
    page.route(re.compile("/api/buckets"), lambda route: route.fulfill(status=503, body="no server responds"))
    page.get_by_role("link", name="Buckets").click()
    expect(page.locator("#error")).to_contain_text("no server responds")
    page.unroute_all()
    expect(page.locator("#buckets-page")).to_contain_text("No buckets yet")
    expect(page.locator("#error")).to_be_empty()


def test_the_key_of_the_gateway_signs_in(star: Deployment, page: Page) -> None:
    ready = star.launch("s3", "--single", "--listen=127.0.0.1:0", "--set=admin.listen=127.0.0.1:0")
    page.goto(ready["console"] + "/#objects")
    page.get_by_label("Access key ID").fill(ready["access_key"])
    page.get_by_label("Secret").fill(ready["secret_key"])
    click(page, "Sign in")
    page.get_by_role("link", name="star/").click()
    expect(page.locator("#path")).to_have_text("All objects / star")
    upload(page, "empty", b"")
    expect(page.locator("#entries")).to_contain_text("0 B")
    assert star.run("ls", "--config", ready["config"]) == b"star/empty\n"


def test_a_temporary_cluster_says_so(star: Deployment, page: Page) -> None:
    ready = star.launch("s3", "--single", "--listen=127.0.0.1:0", "--set=admin.listen=127.0.0.1:0")
    page.goto(ready["console"])
    expect(page.locator("#health")).to_contain_text("This cluster is temporary")


def test_other_pages_cannot_call_the_console(star: Deployment, open_server: str, page: Page) -> None:
    star.run("set", "k", "v")
    other = star.reserve()
    star.spawn(sys.executable, "-m", "http.server", "--bind", *other.split(":"))
    eventually(lambda: request(other, "/")[0], 200)
    page.goto(f"http://{other}/")
    fetch = "([url, options]) => fetch(url, options).then((response) => response.status, () => 'blocked')"
    delete, path = {"method": "DELETE", "headers": {"X-Star-Console": "1"}}, "/api/object?key=k&version=1"
    for options in (delete, {}, {"mode": "no-cors"}):
        assert page.evaluate(fetch, [f"http://{open_server}{path}", options]) == "blocked"
    # A foreign name that resolves to this machine.
    for target in ("/", "/metrics", path):
        assert page.goto(f"http://other.test:{open_server.split(':')[1]}{target}").status == 403
    assert star.run("ls") == b"k\n"
    page.goto(f"http://{open_server}/")
    assert page.evaluate(fetch, [path, delete]) == 200
    assert star.run("ls") == b""
