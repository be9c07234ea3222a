"""Uploads in the console: folders, their destination, failures, and unfinished uploads."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from browsing import NAME, check_layouts, click, panel, upload
from playwright.sync_api import Locator, Page, Route, expect
from s3_site import Site


def write_files(directory: Path, contents: dict[str, bytes]) -> None:
    for name, content in contents.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def stored(site: Site, bucket: str, prefix: str = "") -> dict[str, bytes]:
    rows = site.s3.list_objects_v2(Bucket=bucket, Prefix=prefix).get("Contents", [])
    return {row["Key"].removeprefix(prefix): site.read(bucket, row["Key"]) for row in rows}


def drag(target: Locator, kinds: tuple[str, ...], *paths: Path) -> None:
    """Sends the input events of a drag from the desktop. A script's events cannot carry folders."""
    # The banner moves the page when it loads.
    expect(target.page.locator("#health")).to_contain_text("All is well")
    expect(target).to_be_visible()
    box = target.bounding_box()
    assert box
    session = target.page.context.new_cdp_session(target.page)
    data: dict[str, Any] = {"items": [], "files": list(map(str, paths)), "dragOperationsMask": 1}
    for kind in ("dragEnter", "dragOver", *kinds):
        session.send("Input.dispatchDragEvent", {"type": kind, "x": box["x"] + 5, "y": box["y"] + 5, "data": data})


def choose_folder(page: Page, directory: Path) -> None:
    with page.expect_file_chooser() as chooser:
        click(page, "Upload a folder")
    chooser.value.set_files(directory)


def test_a_folder_with_subfolders_arrives_in_a_versioned_bucket(site: Site, page: Page, tmp_path: Path) -> None:
    site.s3.create_bucket(Bucket="photos")
    site.s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    # Chromium returns a dropped folder's entries 100 at a time.
    many = {f"trip/many/{number}": str(number).encode() for number in range(101)}
    few = {f"trip/few/{name}": os.urandom(300_000) for name in (NAME, "größer/a %2F+#?.jpg", "größer/deep/.hidden")}
    contents = many | few | {"trip/empty": b"", "beside.txt": b"beside"}
    local = tmp_path / "local"
    write_files(local, contents)
    cards = page.locator("#uploads")

    site.sign_in(page, "buckets")
    bucket = page.get_by_role("link", name="photos", exact=True)
    drag(bucket, (), local / "trip")
    expect(page.locator("#drop-hint")).to_have_text("Drop to upload to photos/")
    check_layouts(page, "drag")
    drag(bucket, ("drop",), local / "trip", local / "beside.txt")
    expect(cards).to_contain_text("Upload finished: 106 files uploaded to photos/")
    expect(page.locator("tr:has-text('photos')")).to_contain_text("106 objects")
    assert stored(site, "photos") == contents

    # One question covers all existing objects, and the new file does not wait for it.
    changed = {name: b"changed" for name in few} | {"trip/few/new": b"new"}
    write_files(local, changed)
    bucket.click()
    drag(page.get_by_role("link", name="trip/"), ("drop",), local / "trip/few")
    expect(page.get_by_role("dialog", name="Replace 3 objects?")).to_contain_text(NAME)
    assert site.read("photos", "trip/few/new") == b"new"
    check_layouts(page, "replace-all")
    click(page, "Skip all")
    expect(cards).to_contain_text("1 of 4 files uploaded to photos/trip/, 3 skipped")
    assert {name: site.read("photos", name) for name in few} == few
    page.get_by_role("link", name="trip/").click()
    expect(page.locator("#path")).to_contain_text("trip")
    choose_folder(page, local / "trip/few")
    click(page, "Replace all")
    expect(cards).to_contain_text("Upload finished: 4 files uploaded to photos/trip/")
    assert stored(site, "photos", "trip/few/") == {name.removeprefix("trip/few/"): changed[name] for name in changed}
    assert len(site.s3.list_object_versions(Bucket="photos", Prefix="trip/few/")["Versions"]) == 8
    check_layouts(page, "uploaded")
    assert page.locator("[onerror], [onload], body script").count() == 0

    # The prefix field continues the open folder, and a search hides no upload.
    page.locator("#path").get_by_role("link", name="photos").click()
    expect(page.locator("#entries")).to_contain_text("beside.txt")
    page.get_by_label("Prefix").fill("holiday/search")
    upload(page, "sea", b"blue")
    expect(page.locator("#entries td:first-child")).to_have_text(["sea"])
    assert stored(site, "photos", "holiday/") == {"sea": b"blue"}
    expect(page.locator("#folders")).to_be_empty()
    (local / "nothing").mkdir()
    drag(page.locator("#path"), ("drop",), local / "nothing")
    expect(cards).to_contain_text("there is no file to upload")
    page.get_by_role("link", name="All objects").click()
    expect(page.locator("#entries")).to_contain_text("photos/")
    page.get_by_label("Prefix").fill("holiday/")
    expect(page.locator("#folders")).to_contain_text("This folder is outside all buckets")
    check_layouts(page, "outside")


def test_a_failed_upload_is_reported_on_any_page_and_retried(site: Site, page: Page, tmp_path: Path) -> None:
    site.run("s3", "quota", "star", "--objects=2")
    contents = {f"payroll/{name}": b"v" for name in (NAME, *"abcde")}
    write_files(tmp_path, contents)
    cards = page.locator("#uploads")
    held: list[Route] = []
    network = "stalled"

    def transmit(route: Route) -> None:
        if network == "stalled":
            held.append(route)
        elif network == "broken":
            route.abort()
        else:
            route.continue_()

    site.sign_in(page, "objects?prefix=star/")
    page.route(re.compile(r"/api/s3\?.*key="), transmit)
    choose_folder(page, tmp_path / "payroll")
    page.get_by_role("link", name="Overview").click()
    expect(cards).to_contain_text("Uploading 6 files to star/")
    check_layouts(page, "uploading")
    network = "working"
    for route in held:
        route.continue_()
    expect(cards).to_contain_text("Upload failed: 2 of 6 files uploaded to star/")
    expect(cards.locator("li")).to_have_count(4)
    expect(cards).to_contain_text("has 2 of its 2 objects")
    check_layouts(page, "upload-failed")
    page.locator("footer").scroll_into_view_if_needed()
    expect(cards).to_be_in_viewport(ratio=0.9)

    # After a failed connection, the files that are left can be sent again.
    site.run("s3", "quota", "star", "--objects=9")
    network = "broken"
    click(page, "Retry")
    expect(cards).to_contain_text(re.compile("0 of 4 files uploaded.*the connection to .* failed"))
    network = "working"
    click(page, "Retry")
    expect(cards).to_contain_text("Upload finished: 4 files")
    assert stored(site, "star") == contents

    page.goto(f"{site.console}/#objects?prefix=star/")
    network = "stalled"
    upload(page, "payroll-cancelled", b"v")
    click(page, "Cancel")
    expect(cards).to_contain_text("Upload cancelled: 0 of 1 file")
    upload(page, "payroll-running", b"v")
    expect(cards).to_contain_text("payroll-running")
    click(page, "Sign out")
    click(page, "Sign out", "dialog")
    expect(page.locator("#sign-in")).to_be_visible()
    expect(cards).to_be_empty()
    assert "payroll" not in page.content()


def test_unfinished_uploads_are_listed_and_discarded(site: Site, page: Page) -> None:
    keys = [NAME, *["large"] * 10]
    ids = [site.s3.create_multipart_upload(Bucket="star", Key=key)["UploadId"] for key in keys]
    site.sign_in(page, "bucket?name=star")
    rows = panel(page, "Unfinished uploads").locator("td:first-child")
    click(page, "Show more")
    expect(rows).to_have_text(keys)
    page.get_by_role("button", name="Discard").first.click()
    click(page, "Discard", "dialog")
    expect(rows).to_have_text(keys[1:])
    assert {row["UploadId"] for row in site.s3.list_multipart_uploads(Bucket="star")["Uploads"]} == set(ids[1:])
    check_layouts(page, "unfinished-uploads")
