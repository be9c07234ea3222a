"""The usage in the console's list of buckets, and the form for lifecycle rules."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any

from browsing import FOLDER, NAME, check_layouts, click, panel, upload
from playwright.sync_api import Page, Route, expect
from s3_site import Site

SCAN = re.compile(r"/api/usage\?bucket=(\w+)")


def test_the_list_scans_two_buckets_at_a_time_and_reuses_the_results(site: Site, page: Page) -> None:
    for bucket in ("aaa", "bbb", "ccc"):
        site.s3.create_bucket(Bucket=bucket)
    site.s3.put_object(Bucket="aaa", Key="k", Body=b"12345")
    site.run("s3", "quota", "star", "--objects=9")
    scanned: list[str] = []
    held: list[Route] = []
    page.on("request", lambda request: scanned.extend(SCAN.findall(request.url)))
    page.route(SCAN, lambda route: held.append(route))
    page.clock.install()
    usage = page.locator("#buckets-page .usage")

    def return_to_list() -> None:
        page.get_by_role("link", name="Overview").click()
        expect(page.locator("#buckets-page")).to_be_hidden()
        page.get_by_role("link", name="Buckets").click()

    site.sign_in(page, "buckets")
    expect(usage).to_have_text(["Measuring…", "Measuring…", "Waiting…", "0 B, 0 of 9 objects"])
    with page.expect_event("requestfailed", lambda request: "bucket=bbb" in request.url):
        page.get_by_role("link", name="Overview").click()
    page.unroute(SCAN)
    assert scanned == ["aaa", "bbb"]

    scanned.clear()
    page.get_by_role("link", name="Buckets").click()
    expect(usage).to_contain_text(["5 B, 1 objectMeasured just now", "Measured just now", "Measured just now"])
    page.clock.fast_forward("02:00")
    expect(usage.first).to_contain_text("Measured 2 min ago")
    check_layouts(page, "usage")
    page.reload()
    expect(usage).to_contain_text(["5 B, 1 objectMeasured 2 min ago", "2 min ago", "2 min ago"])
    assert scanned == ["aaa", "bbb", "ccc"]

    page.get_by_role("link", name="bbb").click()
    upload(page, "new", b"123")
    expect(page.locator("#entries")).to_contain_text("3 B")
    return_to_list()
    expect(usage.nth(1)).to_contain_text("3 B, 1 objectMeasured just now")
    site.s3.delete_object(Bucket="aaa", Key="k")
    click(page, "Measure", "tr:has-text('aaa')")
    expect(usage.first).to_contain_text("0 B, 0 objectsMeasured just now")
    assert scanned[3:] == ["bbb", "aaa"]

    # A new bucket does not get the size of a deleted one with its name.
    page.locator("tr:has-text('bbb')").get_by_role("link", name="Settings").click()
    expect(panel(page, "Usage and quota")).to_contain_text("3 B")
    site.s3.delete_object(Bucket="bbb", Key="new")
    click(page, "Delete bucket")
    page.get_by_label("Type its name").fill("bbb")
    click(page, "Delete", "dialog")
    click(page, "Create a bucket")
    page.get_by_label("Name", exact=True).fill("bbb")
    click(page, "Create", "dialog")
    expect(page.locator("tr:has-text('bbb')")).to_contain_text("0 B, 0 objects")
    assert scanned[5:] == ["bbb"]

    page.clock.set_system_time(datetime(2999, 1, 1, tzinfo=UTC))
    return_to_list()
    expect(usage).to_contain_text(["Measured just now"] * 3)
    assert scanned[6:] == ["aaa", "bbb", "ccc"]


def test_the_lifecycle_form_changes_only_what_the_user_changed(site: Site, page: Page) -> None:
    # A browser's XML parser rejects this prefix, and a text field would drop its line break.
    conditions = {"Prefix": "\x01\n", "Tags": [{"Key": NAME, "Value": "&amp;"}], "ObjectSizeGreaterThan": 1024}
    date = {"Date": datetime(2099, 1, 1, tzinfo=UTC)}
    first: dict[str, Any] = {"ID": NAME, "Status": "Enabled", "Filter": {"And": conditions}, "Expiration": date}
    tag = {"Key": "temporary", "Value": "yes"}
    second: dict[str, Any] = {"ID": "tagged", "Status": "Enabled", "Filter": {"Tag": tag}, "Expiration": {"Days": 7}}

    def put(*rules: dict[str, Any]) -> None:
        site.s3.put_bucket_lifecycle_configuration(Bucket="star", LifecycleConfiguration={"Rules": rules})

    def act(rule: str, button: str) -> None:
        page.get_by_role("group", name=rule, exact=True).get_by_role("button", name=button).click()

    def confirm(button: str) -> list[dict[str, Any]]:
        click(page, button, "dialog")
        expect(dialog).to_have_count(0)
        return list(site.s3.get_bucket_lifecycle_configuration(Bucket="star")["Rules"])

    put(first, second)
    dialog = page.locator("dialog")
    site.sign_in(page, "bucket?name=star")
    expect(panel(page, "Lifecycle")).to_contain_text(f"the tag {NAME} = &amp; and more than 1 KiB")
    act(NAME, "Edit")
    page.get_by_label("Newest old versions to keep").fill("3")
    expect(dialog).to_contain_text("old versions of any age, except the newest 3 of each object")
    click(page, "Save", "dialog")
    click(page, "Delete old versions", "dialog")
    act("tagged", "Edit")
    dialog.get_by_label("Prefix").fill("tmp/")
    click(page, "Save", "dialog")
    act("tagged", "Disable")
    expect(panel(page, "Lifecycle")).to_contain_text("disabled")
    # Without its control character, boto3 can read the configuration.
    click(page, "Edit as XML")
    source = dialog.get_by_role("textbox")
    assert "<Prefix>&#1;&#10;</Prefix>" in source.input_value()
    source.fill(source.input_value().replace("&#1;", ""))
    conditions["Prefix"] = "\n"
    first["NoncurrentVersionExpiration"] = {"NewerNoncurrentVersions": 3}
    second.update(Status="Disabled", Filter={"And": {"Prefix": "tmp/", "Tags": [tag]}})
    click(page, "Save", "dialog")
    assert confirm("Delete old versions") == [first, second]

    click(page, "Add a rule")
    click(page, "Save", "dialog")
    expect(dialog).to_contain_text("the rule deletes nothing")
    page.get_by_label("Rule name").fill("new, ü")
    for what, days in (("objects", "30"), ("old versions", "5"), ("unfinished uploads", "1")):
        page.get_by_label(f"Days until {what} expire").fill(days)
    page.get_by_label("Remove expired delete markers").check()
    check_layouts(page, "lifecycle-rule")
    click(page, "Save", "dialog")
    question = page.get_by_role("dialog", name="Expire every object in star?")
    expect(question).to_contain_text(re.compile("Delete objects 30 days after.*cannot be undone"))
    question.get_by_role("button", name="Cancel").click()
    expect(dialog.get_by_role("alert").first).to_contain_text("nothing was saved")
    dialog.get_by_label("Prefix").fill(FOLDER)
    third = {
        "ID": "new, ü",
        "Status": "Enabled",
        "Filter": {"Prefix": FOLDER},
        "Expiration": {"Days": 30, "ExpiredObjectDeleteMarker": True},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 5},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1},
    }
    click(page, "Save", "dialog")
    assert confirm("Delete old versions") == [first, second, third]
    check_layouts(page, "lifecycle")
    assert page.locator("[onerror], [onload], body script").count() == 0
    act("tagged", "Enable")
    assert confirm("Enable") == [first, {**second, "Status": "Enabled"}, third]
    act("tagged", "Remove")
    assert confirm("Remove") == [first, third]

    click(page, "Edit as XML")
    rule = "<ID>all, ü</ID><Status>Enabled</Status><!-- <Prefix>a</Prefix> --><Filter/>"
    expiration = "<Expiration><Date>2099-06-15T00:00:00Z</Date></Expiration>"
    source.fill(f"<LifecycleConfiguration><Rule>{rule}{expiration}</Rule></LifecycleConfiguration>")
    click(page, "Save", "dialog")
    (whole,) = confirm("Expire all objects")
    put(whole, second)
    act("all, ü", "Disable")
    expect(page.locator("#error")).to_contain_text("that change was kept")

    site.s3.put_object(Bucket="star", Key="k", Body=b"v")
    page.goto(f"{site.console}/#object?key=star/k")
    expect(page.locator("#object-page dl")).to_contain_text(re.compile("Expires on Jun 1[45], 2099.*rule all, ü"))


def test_notifications_are_listed_added_and_removed(site: Site, page: Page) -> None:
    def stored() -> list[dict[str, Any]]:
        expect(dialog).to_have_count(0)
        return list(site.s3.get_bucket_notification_configuration(Bucket="star").get("QueueConfigurations", []))

    dialog = page.locator("dialog")
    card = panel(page, "Notifications")
    site.sign_in(page, "bucket?name=star")
    click(page, "Add a notification")
    expect(page.locator("#error")).to_contain_text("star webhook add NAME URL")

    # The bucket has no objects, so nothing is sent.
    url = f"http://{site.star.reserve()}/hidden-path"
    for name in ("audit", "thumbs"):
        site.run("webhook", "add", name, url)
    first = {"Id": NAME, "QueueArn": "arn:minio:sqs::audit:webhook", "Events": ["s3:ObjectRemoved:Delete"]}
    site.s3.put_bucket_notification_configuration(
        Bucket="star", NotificationConfiguration={"QueueConfigurations": [first]}
    )
    page.reload()
    expect(card).to_contain_text(f"audit {NAME}")
    with page.expect_response(re.compile("/api/webhooks")) as listed:
        click(page, "Add a notification")
    assert "hidden-path" not in listed.value.text()
    dialog.get_by_label("Webhook").select_option(label="thumbs")
    dialog.get_by_label("Deleted objects").uncheck()
    dialog.get_by_label("Prefix").fill(NAME)
    click(page, "Save", "dialog")
    second = {
        "QueueArn": "arn:minio:sqs::thumbs:webhook",
        "Events": ["s3:ObjectCreated:*"],
        "Filter": {"Key": {"FilterRules": [{"Name": "prefix", "Value": NAME}]}},
    }
    assert stored() == [first, second]
    expect(card.get_by_role("group", name="thumbs")).to_contain_text(NAME)
    check_layouts(page, "notifications")
    for name, left in [("audit", [second]), ("thumbs", [])]:
        card.get_by_role("group", name=name).get_by_role("button", name="Remove").click()
        click(page, "Remove", "dialog")
        assert stored() == left
    expect(card).to_contain_text("No notifications")
