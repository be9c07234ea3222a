"""S3 buckets in the console, in the status and in the metrics."""

from __future__ import annotations

import http.client
import http.server
import json
import re
import struct
import threading
import time
import zlib
from datetime import datetime
from typing import Iterator
from urllib.parse import quote, urlencode, urlsplit

import pytest
from browsing import FOLDER, MARKUP, NAME, check_layouts, click, panel, upload
from deployment import Deployment, eventually, metric, request
from playwright.sync_api import Page, expect
from s3_site import Site

# It reports what it could do to the console, whose address follows the # in its own.
PROBE = b"""<script type="module">
const base = location.hash.slice(1);
const attempts = {
  session: () => sessionStorage.getItem("star-key"),
  local: () => localStorage.getItem("mark"),
  api: async () => (await fetch(`${base}api/overview`, { headers: { "X-Star-Console": "1" } })).ok,
  popup: async () => {
    const popup = open(base);
    await new Promise((resolve) => setTimeout(resolve, 500));
    try { return popup.sessionStorage.getItem("star-key"); } finally { popup.close(); }
  },
};
const reached = [];
for (const [name, attempt] of Object.entries(attempts)) try { if (await attempt()) reached.push(name); } catch {}
document.body.textContent = `reached: [${reached}]`;
</script><body>"""


def save(page: Page, title: str, confirm: str = "", button: str = "Save", outcome: str = "Saved") -> None:
    panel(page, title).get_by_role("button", name=button).click()
    if confirm:
        click(page, confirm, "dialog")
    expect(panel(page, title)).to_contain_text(outcome)


def add_tag(page: Page, name: str, value: str) -> None:
    click(page, "Add a tag", "section:visible")
    page.get_by_label("Tag name").last.fill(name)
    page.get_by_label("Tag value").last.fill(value)
    save(page, "Tags")


def png(width: int, height: int) -> bytes:
    def chunk(data: bytes) -> bytes:
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    rows = (b"\0" + b"".join(bytes((x % 256, y % 256, 200)) for x in range(width)) for y in range(height))
    chunks = (b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0), b"IDAT" + zlib.compress(b"".join(rows)))
    return b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, (*chunks, b"IEND")))


def test_a_bucket_is_created_configured_and_deleted(site: Site, page: Page) -> None:
    site.sign_in(page, "buckets")
    click(page, "Create a bucket")
    for name, error in (("Bad Name", "not a bucket name"), ("star", "exists")):
        page.get_by_label("Name", exact=True).fill(name)
        click(page, "Create", "dialog")
        expect(page.locator("dialog")).to_contain_text(error)
    page.get_by_label("Name", exact=True).fill("photos")
    click(page, "Create", "dialog")
    page.locator("tr:has-text('photos')").get_by_role("link", name="Settings").click()
    for key in ("a*/x", "ab/x"):
        site.s3.put_object(Bucket="photos", Key=key, Body=b"12345")

    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::photos/keep/*"}
    page.get_by_label("Policy in JSON").fill(json.dumps({"Statement": [{**deny, "Colour": "red"}]}))
    save(page, "Policy", outcome="Colour")
    page.get_by_label("Policy in JSON").fill(json.dumps({"Version": "2012-10-17", "Statement": [deny]}))
    save(page, "Policy")
    page.get_by_label("Readable without a key").select_option("some")
    for wrong in ("/album/", "album/*", "album/ ", "photos/album/"):
        page.get_by_label("Prefixes, one per line").fill(wrong)
        save(page, "Public access", outcome="Write “album/”")
    page.get_by_label("Prefixes, one per line").fill("a*/")
    save(page, "Public access", confirm="Make public")
    assert [site.fetch(f"/photos/{key}")[0] for key in ("a*/x", "ab/x")] == [200, 403]
    assert json.loads(site.s3.get_bucket_policy(Bucket="photos")["Policy"])["Statement"][0] == deny
    expect(page.get_by_label("Prefixes, one per line")).to_have_value("a*/")

    # The form does not drop a condition that it cannot show.
    plain = site.s3.get_bucket_policy(Bucket="photos")["Policy"]
    limited = json.loads(plain)
    limited["Statement"][1]["Condition"] = {"StringEquals": {"aws:Referer": "https://example.com/"}}
    site.s3.put_bucket_policy(Bucket="photos", Policy=json.dumps(limited))
    save(page, "Public access", outcome="that change was kept")
    assert site.fetch("/photos/a*/x")[0] == 403
    site.s3.put_bucket_policy(Bucket="photos", Policy=json.dumps(json.loads(plain), sort_keys=True))
    save(page, "Public access")

    page.get_by_label("Size limit").fill("0.5")
    page.get_by_label("Object limit").fill("2")
    save(page, "Usage and quota")
    expect(panel(page, "Usage and quota")).to_contain_text("10 B of 512 MiB, 2 of 2 objects")
    page.get_by_label("Size limit").fill("0.1")
    panel(page, "Usage and quota").get_by_label("Unit").select_option(label="GiB")
    save(page, "Usage and quota")
    expect(panel(page, "Usage and quota")).to_contain_text("10 B of 102 MiB")
    expect(page.get_by_label("Size limit")).to_have_value("0.1")
    panel(page, "Versioning").get_by_role("checkbox").check()
    save(page, "Versioning")
    page.get_by_label("Default retention").select_option("GOVERNANCE")
    save(page, "Object lock", confirm="Lock", button="Enable")
    rule = site.s3.get_object_lock_configuration(Bucket="photos")["ObjectLockConfiguration"]["Rule"]
    assert rule == {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 30}}
    add_tag(page, NAME, "<b>&amp;ü")
    assert site.s3.get_bucket_tagging(Bucket="photos")["TagSet"] == [{"Key": NAME, "Value": "<b>&amp;ü"}]
    click(page, "Insert an example")
    save(page, "CORS")
    assert site.s3.get_bucket_cors(Bucket="photos")["CORSRules"][0]["AllowedMethods"] == ["GET"]
    page.get_by_label("Enable ACLs").check()
    save(page, "ACLs")
    expect(panel(page, "Public access")).to_contain_text("public ACL")
    check_layouts(page, "bucket-settings")

    page.get_by_role("link", name="Browse").click()
    upload(page, "third", b"x")
    expect(page.locator("#uploads")).to_contain_text("has 2 of its 2 objects")
    page.get_by_role("link", name="Buckets").click()
    expect(page.locator("#buckets-page")).to_contain_text(re.compile("1 of 2 is public.*read photos/a.*0 B, 0 objects"))
    check_layouts(page, "buckets")

    page.locator("tr:has-text('photos')").get_by_role("link", name="Settings").click()
    for label in ("Ignore what the policy makes public", "Ignore public ACLs"):
        page.get_by_label(label).check()
    save(page, "Public access block")
    expect(panel(page, "Public access")).to_contain_text("Every request needs a key")
    assert site.fetch("/photos/a*/x")[0] == 403

    click(page, "Delete bucket")
    for name, error in (("star", "not the bucket's name"), ("photos", "has objects")):
        page.get_by_label("Type its name").fill(name)
        click(page, "Delete", "dialog")
        expect(page.locator("dialog")).to_contain_text(error)
    page.get_by_label("Also delete all its objects").check()
    click(page, "Delete", "dialog")
    expect(page.locator("#buckets-page tbody tr")).to_have_count(1)
    assert site.run("ls") == ""


def test_versions_are_restored_shared_and_locked(site: Site, page: Page) -> None:
    key = FOLDER + NAME
    site.s3.create_bucket(Bucket="docs", ObjectLockEnabledForBucket=True)
    site.s3.put_object(Bucket="docs", Key=key, Body=MARKUP, ContentType="text/html", Metadata={"note": "<i>x</i>"})
    site.sign_in(page, f"objects?{urlencode({'prefix': f'docs/{FOLDER}'})}")
    expect(page.locator("#entries")).to_contain_text(NAME)
    upload(page, NAME, b"second")
    expect(page.locator("dialog")).to_contain_text("you can undo this")
    click(page, "Replace")
    expect(page.locator("#entries")).to_contain_text("6 B")
    click(page, "Delete")
    expect(page.locator("dialog")).to_contain_text("you can undo this")
    click(page, "Delete", "dialog")
    expect(page.locator("#no-objects")).to_be_visible()
    page.get_by_label("Show deleted").check()
    expect(page.locator("#entries")).to_contain_text("deleted")
    # The versions of the first key fill more than two of S3's pages.
    site.s3.delete_objects(Bucket="docs", Delete={"Objects": [{"Key": f"{FOLDER}!"}] * 450})
    site.s3.put_object(Bucket="docs", Key=f"{FOLDER}!", Body=b"")
    assert len(site.s3.list_object_versions(Bucket="docs")["DeleteMarkers"]) == 451
    click(page, "Refresh")
    expect(page.locator("#entries td:first-child")).to_have_text(["!", f"{NAME} deleted"])
    check_layouts(page, "deleted")
    page.get_by_role("link", name="Versions").click()
    page.get_by_role("button", name="Restore").nth(1).click()
    click(page, "Restore", "dialog")
    expect(panel(page, "Preview").locator("pre")).to_have_text(MARKUP.decode())
    assert site.read("docs", key) == MARKUP

    add_tag(page, NAME, MARKUP.decode())
    assert site.s3.get_object_tagging(Bucket="docs", Key=key)["TagSet"] == [{"Key": NAME, "Value": MARKUP.decode()}]
    panel(page, "Object lock").get_by_role("combobox").select_option("COMPLIANCE")
    page.get_by_label("Until", exact=True).fill("2099-06-15T12:00")
    page.get_by_label("Legal hold").check()
    save(page, "Object lock", confirm="Lock")
    head = site.s3.head_object(Bucket="docs", Key=key)
    assert (head["ObjectLockRetainUntilDate"].year, head["ObjectLockLegalHoldStatus"]) == (2099, "ON")
    check_layouts(page, "object")
    assert page.locator("#injected, [onerror], [onload], body script, main i").count() == 0
    click(page, "Delete", "tr:has-text('current')")
    expect(page.locator("dialog")).to_contain_text("cannot be undone")
    click(page, "Delete", "dialog")
    expect(page.locator("dialog .error")).to_contain_text("legal hold")
    click(page, "Cancel", "dialog")

    panel(page, "Versions").locator("tr:has-text('6 B') a").click()
    expect(panel(page, "Preview")).to_contain_text("second")
    with page.expect_download() as download:
        click(page, "Download")
    assert download.value.path().read_bytes() == b"second"
    click(page, "Share")
    expect(page.get_by_label("Gateway address")).to_have_value(site.endpoint)
    page.get_by_label("Valid for").select_option("600")
    check_layouts(page, "share")
    page.get_by_label("Gateway address").fill(f"{site.endpoint}/path")
    click(page, "Create link")
    expect(page.locator("dialog")).to_contain_text("without a path")
    page.get_by_label("Gateway address").fill(site.endpoint)
    click(page, "Create link")
    link = page.get_by_role("textbox", name="Link").input_value()
    assert "X-Amz-Expires=600&" in link and site.fetch(link) == (200, "second")
    assert site.fetch(link.replace("Expires=600", "Expires=900"))[0] == 403


def test_folders_previews_and_large_files(site: Site, page: Page) -> None:
    svg = b'<svg xmlns="http://www.w3.org/2000/svg" onload="alert(5)"/>'
    objects = {"a.png": (png(256, 160), "image/png"), "b.svg": (svg, "image/svg+xml"), "c.png": (MARKUP, "image/png")}
    for name, (body, kind) in objects.items():
        site.s3.put_object(Bucket="star", Key=name, Body=body, ContentType=kind)
    site.sign_in(page, "object?key=star/a.png")
    expect(page.get_by_role("img", name="256 by 160 pixels")).to_be_visible()
    check_layouts(page, "image")
    click(page, "Delete")
    expect(page.locator("dialog")).to_contain_text("keeps no versions. This cannot be undone")
    click(page, "Cancel")
    for name in ("b.svg", "c.png"):
        page.goto(f"{site.console}/#object?key=star/{name}")
        expect(page.locator("#object-page pre")).to_have_text(objects[name][0].decode())

    # More than one page of versions, and keys that neither XML nor a URL's path can hold.
    site.run("shell", stdin="".join(f"set star/old/{number} v\n" for number in range(520)).encode())
    for key in ("old/\x01\r\n<&", "old/../a.png", "older"):
        site.run("set", f"star/{key}", "v")
    site.s3.put_bucket_versioning(Bucket="star", VersioningConfiguration={"Status": "Enabled"})
    site.s3.put_object(Bucket="star", Key="old/", Body=b"")
    page.goto(f"{site.console}/#objects?prefix=star/old/")
    expect(page.locator("#entries")).to_contain_text("100")
    expect(page.locator("#entries")).not_to_contain_text("old/")
    page.get_by_label("Show deleted").check()
    expect(page.locator("#entries tr:has-text('folder marker')")).to_contain_text("0 B")
    site.s3.put_object(Bucket="star", Key="old/", Body=b"content")
    page.get_by_label("Show deleted").uncheck()
    page.locator("#entries tr:has-text('7 B')").get_by_role("link", name="star/old/").click()
    expect(panel(page, "Preview")).to_contain_text("content")

    page.goto(f"{site.console}/#objects?prefix=star/")
    expect(page.locator("#entries")).to_contain_text("older")
    click(page, "Delete folder")
    expect(page.locator("dialog")).to_contain_text("you can undo this")
    check_layouts(page, "delete-folder")
    click(page, "Delete", "dialog")
    expect(page.locator("#entries td:first-child")).to_have_text([*objects, "older"])
    assert site.s3.list_object_versions(Bucket="star", Prefix="old/")["IsTruncated"]
    page.get_by_label("Show deleted").check()
    click(page, "Delete folder")
    page.get_by_label("Also delete all versions").check()
    expect(page.locator("dialog")).to_contain_text("cannot be undone")
    click(page, "Delete", "dialog")
    expect(page.locator("dialog")).to_have_count(0)
    left = site.s3.list_object_versions(Bucket="star")
    assert [version["Key"] for version in left["Versions"]] == [*objects, "older"] and "DeleteMarkers" not in left

    file = site.star.directory / "large.txt"
    file.write_bytes(b"0123456789" * 7_000_000)
    page.locator("#files").set_input_files(file)
    expect(page.locator("#entries")).to_contain_text("66.8 MiB")
    head = site.s3.head_object(Bucket="star", Key=file.name)
    assert head["ETag"].endswith('-2"') and head["ContentType"] == "text/plain"
    assert site.read("star", file.name) == file.read_bytes()


def test_a_limited_key_sees_and_does_only_what_s3_allows(site: Site, page: Page) -> None:
    for bucket in ("backups", "payroll"):
        site.s3.create_bucket(Bucket=bucket)
    for key in ("mine/a", "theirs/a"):
        site.s3.put_object(Bucket="backups", Key=key, Body=b"first")
    site.open_to_all("backups", "hidden-name/*")
    site.run("keys", "add", "limited", "--read", "backups/mine/", "--add", "backups/mine/")
    # The usage that the admin measured must not reach the tab's next key.
    site.sign_in(page, "buckets")
    expect(page.locator("tr:has-text('backups')")).to_contain_text("10 B, 2 objects")
    click(page, "Sign out")
    page.get_by_label("Key file").set_input_files(site.star.directory / "limited.key")
    expect(page.locator("#buckets-page tbody tr")).to_have_text([re.compile("^backupsnot shown")])
    expect(page.locator("#buckets-page .usage")).to_have_text("\N{EN DASH}")
    expect(page.locator("#error")).to_be_empty()
    page.get_by_role("link", name="Settings").click()
    expect(panel(page, "Policy")).to_contain_text("may not do s3:GetBucketPolicy")
    panel(page, "Versioning").get_by_role("checkbox").check()
    save(page, "Versioning", outcome="may not do s3:PutBucketVersioning")
    check_layouts(page, "limited")
    page.get_by_role("link", name="Browse").click()
    page.get_by_role("link", name="mine/").click()
    expect(page.locator("#path")).to_have_text("All objects / backups / mine")
    assert not re.search("payroll|theirs|hidden-name", page.content())
    upload(page, "b", b"new")
    expect(page.locator("#entries tr")).to_have_count(2)
    upload(page, "a", b"second")
    click(page, "Replace")
    expect(page.locator("#uploads")).to_contain_text("failed")
    page.get_by_role("link", name="backups", exact=True).click()
    click(page, "Delete folder")
    click(page, "Delete", "dialog")
    expect(page.locator("dialog")).to_contain_text("0 deleted, 2 refused: the key")
    click(page, "Cancel", "dialog")
    assert site.read("backups", "mine/a") == b"first"

    page.goto(f"{site.console}/#object?key=backups/mine/b")
    click(page, "Share")
    click(page, "Create link")
    link = page.get_by_role("textbox", name="Link").input_value()
    assert site.fetch(link) == (200, "new")
    site.run("keys", "revoke", "limited")
    eventually(lambda: site.fetch(link)[0], 403)
    click(page, "Close")
    click(page, "Download")
    expect(page.locator("#sign-in")).to_contain_text("unknown or revoked")
    assert "mine/b" not in page.locator("body").inner_text()
    check_layouts(page, "revoked")
    page.reload()
    expect(page.locator("#sign-in")).to_be_visible()


@pytest.fixture
def proxy(site: Site) -> Iterator[str]:
    """One origin, with the console under /console/ and the gateway elsewhere. `?unsafe` drops the sandbox."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def forward(self) -> None:
            path = self.path.removeprefix("/console")
            upstream = http.client.HTTPConnection(urlsplit(site.endpoint if path == self.path else site.console).netloc)
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            upstream.request(self.command, path.removesuffix("?unsafe"), body, dict(self.headers))
            response = upstream.getresponse()
            dropped = ["transfer-encoding"] + ["content-security-policy"] * path.endswith("?unsafe")
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                if name.lower() not in dropped:
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.read())
            upstream.close()

        do_GET = do_POST = do_OPTIONS = forward

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_a_public_or_shared_page_cannot_reach_the_console(site: Site, proxy: str, page: Page) -> None:
    site.s3.put_object(Bucket="star", Key="page.html", Body=PROBE, ContentType="text/html")
    site.s3.put_object(Bucket="star", Key="note", Body=b"text", ContentType="text/plain")
    site.open_to_all("star", "page.html")
    for console, gateway in ((site.console, site.endpoint), (f"{proxy}/console", proxy)):
        site.sign_in(page, "buckets", console)
        expect(page.locator("#buckets-page")).to_contain_text("public")
        page.evaluate("localStorage.setItem('mark', '1')")
        page.goto(f"{gateway}/star/page.html#{console}/")
        expect(page.locator("body")).to_have_text("reached: []")
    # Without the sandbox, the same page succeeds.
    page.goto(f"{proxy}/star/page.html?unsafe#{proxy}/console/")
    expect(page.locator("body")).to_contain_text("reached: [session,local,api")

    links = []
    for key in ("page.html", "note"):
        page.goto(f"{proxy}/console/#object?key=star/{quote(key)}")
        expect(page.locator("#object-page h2")).to_contain_text(key)
        click(page, "Share")
        page.get_by_label("Gateway address").fill(proxy)
        click(page, "Create link")
        links.append(page.get_by_role("textbox", name="Link").input_value())
        click(page, "Close")
    with page.expect_download() as download:
        page.evaluate("(url) => { location.href = url; }", links[0])
    assert download.value.path().read_bytes() == PROBE
    site.s3.put_object(Bucket="star", Key="note", Body=PROBE, ContentType="text/html")
    page.goto(links[1])
    assert page.evaluate("document.contentType") == "text/plain"


def test_the_status_and_the_metrics_list_public_buckets_and_quotas(site: Site) -> None:
    for bucket in ("open", "secret"):
        site.s3.create_bucket(Bucket=bucket)
    site.open_to_all("open", "img/*")
    site.s3.put_object(Bucket="star", Key="k", Body=bytes(1024))
    site.run("s3", "quota", "star", "--bytes=1MiB", "--objects=1")
    status = site.run("status")
    assert "public bucket open: anybody may read open/img/*\n" in status
    assert "quota of bucket star: 1.0 KiB of 1.0 MiB, 1 of 1 object. It is full" in status
    buckets = json.loads(site.run("status", "--json"))["buckets"]
    listed = [(bucket["name"], bucket["public"], bucket["usage"]) for bucket in buckets["listed"]]
    assert listed == [("open", ["read open/img/*"], None), ("star", [], {"bytes": 1024, "objects": 1})]

    admin = urlsplit(site.console).netloc
    names = ("public", "used_bytes", "used_objects", "quota_bytes", "quota_objects")
    assert [metric(admin, f"star_bucket_{name}", bucket="star") for name in names] == [0, 1024, 1, 1 << 20, 1]
    assert [metric(admin, name) for name in ("star_buckets", "star_buckets_public", "star_bucket_public")] == [3, 1, 1]
    assert not re.search("secret|img/", request(admin, "/metrics")[1])
    assert not re.search("secret|img/|open", request(admin, "/api/overview", headers={"X-Star-Console": "1"})[1])

    site.run("keys", "add", "limited", "--read", "star/")
    assert "quotas are not shown: that needs" in site.run("status", "--check", "--key-file=limited.key")
    assert json.loads(site.run("status", "--json", "--key-file=limited.key"))["buckets"] is None
    assert metric(admin, "star_refusals_total") == 0


def test_a_cluster_without_keys_or_gateway_has_buckets_also_when_degraded(star: Deployment, page: Page) -> None:
    star.configure("abc")
    star.start("abc")
    star.await_ready("abc")
    page.goto(f"http://{star.admin['a']}/#buckets")
    click(page, "Create a bucket")
    page.get_by_label("Name", exact=True).fill("web")
    click(page, "Create", "dialog")
    page.get_by_role("link", name="Settings").click()
    page.get_by_label("Readable without a key").select_option("all")
    save(page, "Public access", confirm="Make public")
    star.run("set", "web/k", "v")
    page.goto(f"http://{star.admin['a']}/#object?key=web/k")
    click(page, "Share")
    expect(page.locator("#error")).to_contain_text("this cluster has none")

    star.pause("c")
    eventually(lambda: b"public bucket web: anybody may read web/*" in star.run("status", "--timeout=1s"))
    star.kill("c")
    star.kill("b")
    eventually(lambda: star.attempt("status", "--check").returncode, 1)
    start = time.monotonic()
    assert json.loads(star.attempt("status", "--json", "--timeout=20s").stdout)["buckets"] is None
    assert time.monotonic() - start < 10


def test_a_rollback_shows_a_dry_run_obeys_rights_and_is_undone(site: Site, page: Page) -> None:
    site.s3.put_bucket_versioning(Bucket="star", VersioningConfiguration={"Status": "Enabled"})
    keys = [f"mine/{NAME}", "mine/lost", "read-only"]
    old = {key: site.s3.put_object(Bucket="star", Key=key, Body=b"old")["VersionId"] for key in keys}
    # The form takes whole seconds.
    then = int(time.time()) + 1
    time.sleep(then + 0.01 - time.time())
    for key in [*keys, "mine/created"]:
        site.s3.put_object(Bucket="star", Key=key, Body=b"new")
    site.s3.delete_object(Bucket="star", Key="mine/lost", VersionId=old["mine/lost"])

    def bodies() -> dict[str, bytes]:
        return {row["Key"]: site.read("star", row["Key"]) for row in site.s3.list_objects_v2(Bucket="star")["Contents"]}

    before = bodies()
    site.run("keys", "add", "user", "--read", "star/", "--write", "star/mine/")
    user = json.loads((site.star.directory / "user.key").read_text())
    site.ready.update(access_key=user["id"], secret_key=user["secret"])
    site.sign_in(page, "buckets")
    expect(page.locator("#buckets-page")).to_contain_text("6 objects")
    page.get_by_role("link", name="star", exact=True).click()
    dialog = page.locator("dialog[open]")
    click(page, "Roll back…")
    dialog.get_by_label("Time").fill("2999-01-01T00:00")
    click(page, "Dry run", "dialog")
    expect(dialog).to_contain_text("is in the future")
    dialog.get_by_label("Time").fill(datetime.fromtimestamp(then).isoformat().removesuffix(":00"))
    click(page, "Dry run", "dialog")
    planned = ["Lost mine/lost", "Would fail read-only", f"To restore mine/{NAME}", "To delete mine/created"]
    expect(dialog.locator("li")).to_contain_text(planned)
    check_layouts(page, "rollback")
    assert bodies() == before

    click(page, "Roll back", "dialog")
    expect(dialog).to_contain_text("Rolled back")
    assert bodies() == {f"mine/{NAME}": b"old", "mine/lost": b"new", "read-only": b"new"}
    for button in ("Undo…", "Dry run", "Roll back"):
        click(page, button, "dialog")
    expect(dialog).to_contain_text("Rolled back")
    assert bodies() == before
    click(page, "Close")
    page.get_by_role("link", name="Buckets").click()
    expect(page.locator("#buckets-page")).to_contain_text("9 objects")
