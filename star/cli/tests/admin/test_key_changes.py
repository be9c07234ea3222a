"""The console changes keys, and follows their secrets, expiry and policies."""

from __future__ import annotations

import base64
import json
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest
from browsing import NAME, check_layouts, click
from deployment import Deployment, eventually, request
from playwright.sync_api import Page, expect
from s3_site import Site

Key = dict[str, Any]


def call(addr: str, key: Key, what: str, body: object = None, /, **query: object) -> tuple[int, str]:
    method, path = what.split()
    login = base64.b64encode(f"{key['id']}:{key['secret']}".encode()).decode()
    content = None if body is None else json.dumps(body).encode()
    return request(
        addr, f"/api/{path}?{urlencode(query)}", method, content, {"X-Star-Console": "1", "X-Star-Key": login}
    )


def result(addr: str, key: Key, what: str, body: object = None, /, **query: object) -> Any:  # noqa: ANN401
    status, text = call(addr, key, what, body, **query)
    assert status == 200, text
    return json.loads(text)


def listed(addr: str, admin: Key, name: str) -> Key:
    keys: list[Key] = result(addr, admin, "GET keys")["keys"]
    return next(key for key in keys if key["name"] == name)


def version_of(addr: str, admin: Key, name: str) -> dict[str, str]:
    key = listed(addr, admin, name)
    return {"id": key["id"], "version": key["version"]}


def policy(*allowed: tuple[str, str]) -> str:
    statements = [{"Effect": "Allow", "Action": action, "Resource": f"arn:aws:s3:::{on}"} for action, on in allowed]
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def admin_of(site: Site) -> tuple[str, Key]:
    return urlsplit(site.console).netloc, {"id": site.ready["access_key"], "secret": site.ready["secret_key"]}


@pytest.mark.long
def test_an_admin_edits_and_rotates_a_key(star: Deployment, closed_server: str, page: Page) -> None:
    root = json.loads((star.directory / "root.key").read_text())
    rights = {"read": ["img/", "team*", "two\nlines/"], "write": ["shop/"], "admin": False, "add": [""]}
    page.goto(f"http://{closed_server}/#keys")
    page.get_by_label("Key file").set_input_files(star.directory / "root.key")
    shop = "tr:has(b bdi:text-is('shop'))"
    dialog = page.locator("dialog")

    click(page, "Edit", shop)
    result(closed_server, root, "PUT keys", {"rights": rights}, **version_of(closed_server, root, "shop"))
    click(page, "Save")
    expect(dialog.get_by_role("alert")).to_contain_text("was changed since")
    click(page, "Cancel")
    expect(page.locator(shop)).to_contain_text("add everything")

    click(page, "Edit", shop)
    page.get_by_label("Prefixes to write").fill("orders/")
    page.get_by_label("Expires").fill("2001-01-01T00:00")
    click(page, "Save")
    expect(dialog.get_by_role("alert")).to_contain_text("in the past")
    page.get_by_label("Expires").fill("2099-01-02T03:04")
    check_layouts(page, "edit-key")
    click(page, "Save")
    expect(page.locator(shop)).to_contain_text("2099")
    assert listed(closed_server, root, "shop")["rights"] == rights | {"write": ["orders/"]}
    star.run("set", "orders/1", "v", "--key-file=shop.key")

    click(page, "New secret", shop)
    with page.expect_download() as download:
        click(page, "Create and download")
    new = f"--key-file={download.value.path()}"
    secret = json.loads(download.value.path().read_text())["secret"]
    expect(dialog).to_contain_text(secret)
    for key_file in ("--key-file=shop.key", new):
        star.run("get", "orders/1", key_file)
    eventually(lambda: [bool(it["used_ms"]) for it in listed(closed_server, root, "shop")["secrets"]], [True, True])
    click(page, "Close")

    click(page, "Add a key")
    page.get_by_label("Name").fill("reports")
    page.get_by_role("combobox", name="Rights").select_option("S3 policies")
    page.get_by_label("Policy 1").fill("{")
    click(page, "Add and download")
    expect(dialog.get_by_role("alert")).to_contain_text("policy 1")
    page.get_by_label("Policy 1").fill(policy(("s3:GetObject", f"reports/{NAME}")))
    click(page, "Add and download")
    click(page, "Close")
    page.locator("#keys-page summary").click()
    expect(page.locator("#keys-page pre")).to_contain_text(NAME)
    assert secret not in page.content()
    check_layouts(page, "changed-keys")

    click(page, "Revoke old secret", shop)
    click(page, "Revoke", "dialog")
    expect(page.locator(shop)).to_contain_text("New secret")
    star.run("get", "orders/1", "--key-file=shop.key", code=1)
    star.run("get", "orders/1", new)

    click(page, "Edit", "tr:has-text('signed in')")
    page.get_by_role("combobox", name="Rights").select_option("Read everything")
    expect(dialog.locator(".warning")).to_contain_text("You are signed in with this key")
    click(page, "Save")
    expect(page.locator("#error")).to_contain_text("only an admin key")


def test_links_and_downloads_end_with_their_secret(site: Site) -> None:
    addr, admin = admin_of(site)
    site.s3.create_bucket(Bucket="docs")
    site.s3.put_object(Bucket="docs", Key="k", Body=b"value")
    target = {"bucket": "docs", "key": "k"}

    def link(key: Key) -> str:
        return str(result(addr, key, "POST links", endpoint=site.endpoint, seconds=600, **target)["url"])

    old = result(addr, admin, "POST keys", {"name": "app", "rights": {"read": ["docs/"]}})
    loaded = version_of(addr, admin, "app")
    new = result(addr, admin, "POST secrets", **loaded)
    for what in ("PUT keys", "DELETE secrets"):
        assert call(addr, admin, what, {"rights": {"admin": True}}, **loaded)[0] == 409
    links = [link(old), link(new)]
    eventually(lambda: [bool(it["used_ms"]) for it in listed(addr, admin, "app")["secrets"]], [True, True])
    ticket = result(addr, old, "POST downloads", **target)["url"]
    eventually(lambda: [site.fetch(url)[0] for url in links], [200, 200])
    for what in ("PUT keys", "POST secrets", "DELETE secrets"):
        assert call(addr, new, what, {"rights": {"admin": True}}, **version_of(addr, admin, "app"))[0] == 403

    result(addr, admin, "DELETE secrets", **version_of(addr, admin, "app"))
    eventually(lambda: [site.fetch(url)[0] for url in links], [403, 200])
    eventually(lambda: call(addr, old, "GET folders")[0], 401)
    assert request(addr, f"/{ticket}")[0] == 401

    newest = result(addr, admin, "POST secrets", old_seconds=0, **version_of(addr, admin, "app"))
    eventually(lambda: [call(addr, key, "GET folders")[0] for key in (new, newest)], [401, 200])
    eventually(lambda: site.fetch(links[1])[0], 403)
    assert call(addr, newest, "GET s3", **target) == (200, "value")
    result(addr, admin, "PUT keys", {"rights": {"read": ["other/"]}}, **version_of(addr, admin, "app"))
    eventually(lambda: call(addr, newest, "GET s3", **target)[0], 403)


@pytest.mark.planted
def test_the_planted_console_accepts_an_expired_secret(star: Deployment) -> None:
    star.environment["STAR_PLANTED_BUG"] = "console-ignores-expiry"
    addr, admin = admin_of(Site(star))
    old = result(addr, admin, "POST keys", {"name": "app", "rights": {"read": ["docs/"]}})
    new = result(addr, admin, "POST secrets", old_seconds=0, **version_of(addr, admin, "app"))
    eventually(lambda: [call(addr, key, "GET folders")[0] for key in (new, old)], [200, 200])


def test_a_key_with_a_policy_gets_no_more_than_through_s3(site: Site, page: Page) -> None:
    addr, admin = admin_of(site)
    for bucket in ("docs", "payroll"):
        site.s3.create_bucket(Bucket=bucket)
        site.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        for name in ("open/k", "closed"):
            site.s3.put_object(Bucket=bucket, Key=name, Body=b"value")
    text = policy(("s3:ListBucket", "docs"), ("s3:GetObject", "docs/open/*"))
    key = result(addr, admin, "POST keys", {"name": "app", "rights": {}, "policies": [text]})

    page.goto(f"{site.console}/#objects")
    page.get_by_label("Access key ID").fill(key["id"])
    page.get_by_label("Secret").fill(key["secret"])
    click(page, "Sign in")
    for name in ("docs/", "open/"):
        page.locator("#entries").get_by_role("link", name=name).click()
    with page.expect_download() as download:
        click(page, "Download")
    assert download.value.path().read_bytes() == b"value"

    through_s3 = site.client_of(key["id"], key["secret"])
    names = [bucket["Name"] for bucket in through_s3.list_buckets()["Buckets"]]
    assert result(addr, key, "GET folders")["buckets"] == names == ["docs"]
    shown = [(it["name"], it["is_versioned"], it["public"], it["usage"]) for it in result(addr, key, "GET buckets")]
    assert shown == [(name, False, None, None) for name in names]
    for what in ("GET s3", "GET s3/head", "POST downloads", "POST links", "DELETE s3"):
        for bucket, name in (("docs", "closed"), ("payroll", "open/k")):
            assert call(addr, key, what, bucket=bucket, key=name, seconds=60)[0] == 403, (what, bucket)
    for what in ("GET objects", "GET object", "DELETE object", "DELETE folders", "POST downloads", "GET keys"):
        assert call(addr, key, what, key="docs/closed", prefix="docs/", version=1)[0] == 403, what
    assert result(addr, key, "GET usage", bucket="docs")["status"] == 403
    status, why = call(addr, key, "POST rollback", bucket="docs", prefix="", to_ms=1, dry_run="false")
    assert status == 400 and "ListBucketVersions" in why, why


def test_a_client_key_with_its_id_ends_the_admin_key_of_the_gateway(site: Site) -> None:
    addr, admin = admin_of(site)
    result(addr, admin, "GET keys")
    site.run("keys", "add", "former", "--read=docs/", "--credentials=-", "--output=-", stdin=json.dumps(admin).encode())
    eventually(lambda: call(addr, admin, "GET keys")[0], 403)
    site.run("keys", "revoke", "former")
    assert call(addr, admin, "GET keys")[0] == 401


def test_a_right_is_what_it_looks_like(site: Site) -> None:
    addr, admin = admin_of(site)
    status, text = call(addr, admin, "POST keys", {"name": "app", "rights": {"read": ["photos/*"]}})
    assert status == 400 and "Write" in text
    result(addr, admin, "POST keys", {"name": "app", "rights": {"read": ["photos", "team*"], "manage": ["www"]}})
    rights = listed(addr, admin, "app")["rights"]
    assert (rights["read"], rights["manage"]) == (["photos/", "team*"], ["www/"])
    result(addr, admin, "PUT keys", {"rights": {"read": ["team"]}}, **version_of(addr, admin, "app"))
    assert listed(addr, admin, "app")["rights"]["read"] == ["team/"]
