"""`star apply`: webhooks, and the notifications of buckets."""

from __future__ import annotations

import json
import queue
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from applying import apply
from buckets import Bucket
from gateway import Gateway, single
from times import TIMEOUT

TOKEN = "the-first-token"
RULES = '[buckets.photos]\nnotifications = [{ webhook = "thumbs", prefix = "in/", suffix = ".jpg" }]\n'


class Receiver(ThreadingHTTPServer):
    """Records the authorization and the key of each notification."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.received: queue.Queue[tuple[str | None, str]] = queue.Queue()
        self.table = f'[webhooks.thumbs]\nurl = "http://127.0.0.1:{self.server_port}/events"\n'


class Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.received.put((self.headers["authorization"], message["Key"]))
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Gateway]:
    with single(tmp_path, "--data", "data") as gateway:
        yield gateway


def webhooks(site: Gateway) -> dict[str, bool]:
    """Returns whether each webhook has a token."""
    return {one["name"]: one["has_token"] for one in json.loads(site.star("webhook", "list", "--json"))["webhooks"]}


def test_a_file_sets_up_a_webhook_and_never_prints_its_token(site: Gateway, receiver: Receiver) -> None:
    (site.directory / "token").write_text(f"{TOKEN}\n")
    text = f'[buckets.star]\n{RULES}{receiver.table}token_file = "token"\n'
    shown = apply(site, text, "--dry-run", "--json").out + apply(site, text).out
    assert "+ webhook thumbs: token\n" in shown
    bucket = Bucket(site.client(), "photos")
    bucket.put("in/a.jpg")
    assert receiver.received.get(timeout=TIMEOUT) == (f"Bearer {TOKEN}", "photos/in/a.jpg")

    printed = site.star("apply", "--print")
    for same in (text, printed):
        apply(site, same, "--check", "--prune")
    changed = apply(site, f'{RULES}{receiver.table}token_env = "TOKEN"\n', TOKEN="the-second-token").out
    assert changed.startswith("~ webhook thumbs: token\n")
    assert "-token" not in shown + printed + changed + site.star("apply", "--print", "--json")
    apply(site, receiver.table + "token = false\n")
    assert webhooks(site) == {"thumbs": False}


def test_pruning_keeps_a_webhook_that_is_in_use(site: Gateway, receiver: Receiver) -> None:
    apply(site, RULES + receiver.table + receiver.table.replace("thumbs", "unused"))
    bucket = Bucket(site.client(), "photos")
    bucket.put("k")
    apply(site, RULES, "--check")
    assert "needs a table [webhooks.thumbs]" in apply(site, RULES, "--prune", code=2).err
    apply(site, "[buckets.other]\n", "--prune")
    assert webhooks(site) == {"thumbs": False}
    apply(site, "[buckets.photos]\nnotifications = false\n", "--prune")
    assert webhooks(site) == {} and "QueueConfigurations" not in bucket.get_bucket_notification_configuration()


def test_an_invalid_file_changes_nothing(site: Gateway, receiver: Receiver) -> None:
    for text, message in [
        (RULES, "line 2: the webhook thumbs needs a table"),
        (f'{receiver.table}token = "{TOKEN}"', "line 3: a token must not be in this file"),
        (f'{receiver.table}token_env = "{TOKEN}"', "line 3: token_env: that variable is not set"),
        ("[webhooks.thumbs]", "needs a url"),
        (f'[webhooks.thumbs]\nurl = "http://user:{TOKEN}@127.0.0.1/"', "without a user name"),
        (RULES.replace('webhook = "thumbs"', 'id = "a"') + receiver.table, "a rule needs the name of a webhook"),
        (RULES.replace("prefix", "events") + receiver.table, "does not send the event"),
    ]:
        error = apply(site, text, code=2).err
        assert message in error and TOKEN not in error, error
    assert webhooks(site) == {}
