"""Tests that no outage of the hub and no race takes a model back. The hub's client talks to a local server."""

from __future__ import annotations

import hashlib
import json
import shutil
import threading
import uuid
import warnings
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from test_huggingface import SHARDS, number_of, save
from test_model_parts import add, weights

import starstore
from starstore import huggingface
from starstore.huggingface import write
from starstore.huggingface.manifest import Manifest
from starstore.huggingface.sources import Source

OLD, NEW = "a" * 40, "b" * 40


class Hub(ThreadingHTTPServer):
    """Serves two commits under every name. Their numbers are 1 and 2."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.commits = {OLD: save(folder / OLD, 1), NEW: save(folder / NEW, 2)}
        self.main = OLD
        #: Requests whose paths begin with this fail.
        self.broken: str | None = None
        #: The download of this file is forbidden.
        self.forbidden: str | None = None


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        commit = next((one for one in self.server.commits if one in path), self.server.main)
        folder = self.server.commits[commit]
        if self.server.broken is not None and path.startswith(self.server.broken):
            # The client would retry most other codes for many seconds.
            self.send_error(501)
            return
        if path.endswith(f"/{self.server.forbidden}"):
            self.send_error(403)
            return
        if path.startswith("/api/"):
            files = filter(Path.is_file, folder.rglob("*"))
            siblings = [{"rfilename": str(file.relative_to(folder)), "size": file.stat().st_size} for file in files]
            body = json.dumps({"id": "any/model", "sha": commit, "siblings": siblings}).encode()
        else:
            body = (folder / path.partition(f"/{commit}/")[2]).read_bytes()
        self.send_response(200)
        self.send_header("X-Repo-Commit", commit)
        self.send_header("ETag", f'"{hashlib.sha1(body).hexdigest()}"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    constants = pytest.importorskip("huggingface_hub.constants")
    with Hub(tmp_path) as server:
        endpoint = f"http://127.0.0.1:{server.server_port}"
        settings = {
            "ENDPOINT": endpoint,
            "HUGGINGFACE_CO_URL_TEMPLATE": endpoint + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HUB_CACHE": str(tmp_path / "cache"),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_ETAG_TIMEOUT": constants.DEFAULT_ETAG_TIMEOUT,
            "HF_HUB_DISABLE_TELEMETRY": True,
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
        }
        for setting, value in settings.items():
            monkeypatch.setattr(constants, setting, value)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def name() -> str:
    return f"team/m{uuid.uuid4().hex}"


def cache_old_commit(store: starstore.Client, hub: Hub, name: str) -> None:
    """Fills this machine's cache while the old commit is the newest, and then moves the hub on."""
    assert huggingface.push(store, f"{name}-elsewhere", name) == OLD
    hub.main = NEW


def before_the_lock(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Runs `action` once, when the next push has chosen its source."""
    original = write._store

    def interrupt(
        store: starstore.Client, name: str, files: Source, before: Manifest | None, request: write.Request
    ) -> str | None:
        monkeypatch.setattr(write, "_store", original)
        action()
        return original(store, name, files, before, request)

    monkeypatch.setattr(write, "_store", interrupt)


@pytest.mark.parametrize("outage", ["down", "offline", "no downloads"])
def test_the_stored_revision_stays_without_the_hub(
    store: starstore.Client, hub: Hub, name: str, monkeypatch: pytest.MonkeyPatch, outage: str
) -> None:
    cache_old_commit(store, hub, name)
    stored = huggingface.push(store, name, hub.commits[NEW])
    hub.broken = {"down": "/", "no downloads": "/team/"}.get(outage)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", outage == "offline")
    with pytest.warns(RuntimeWarning, match="keeps its revision") as caught:
        assert huggingface.push(store, name) == stored
    assert caught[0].filename == __file__ and number_of(huggingface.get(store, name)) == 2


@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize("typo", ["trianed", "output/trianed"])
def test_a_mistyped_folder_is_an_error_without_the_hub(
    store: starstore.Client,
    hub: Hub,
    name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    typo: str,
    is_copied: bool,
) -> None:
    (tmp_path / "output").mkdir()
    monkeypatch.chdir(tmp_path)
    if is_copied:
        store.set_many({f"{name}/{file.name}": file.read_bytes() for file in hub.commits[NEW].iterdir()})
    else:
        huggingface.push(store, name, hub.commits[NEW])
    huggingface.push(store, f"{name}-elsewhere", "ownerless")
    hub.broken = "/"
    with pytest.raises(starstore.ModelError, match=f"was not replaced.*'{typo}' is not a folder"):
        huggingface.push(store, name, typo)
    for on_the_hub in ("team/model", "ownerless"):
        with pytest.warns(RuntimeWarning, match="keeps its"):
            huggingface.push(store, name, on_the_hub)
    assert number_of(huggingface.get(store, name)) == 2


def test_another_model_is_an_error_without_the_hub(store: starstore.Client, hub: Hub, name: str) -> None:
    huggingface.push(store, name, "team/small")
    hub.broken = "/"
    with pytest.raises(starstore.ModelError, match="was not replaced"):
        huggingface.push(store, name, "team/large")
    with pytest.warns(RuntimeWarning, match="keeps its revision"):
        assert huggingface.push(store, name, "team/small") == OLD


def test_copied_files_stay_without_the_hub(store: starstore.Client, hub: Hub, name: str) -> None:
    cache_old_commit(store, hub, name)
    store.set_many({f"{name}/{file.name}": file.read_bytes() for file in hub.commits[NEW].iterdir()})
    hub.broken = "/"
    with pytest.warns(RuntimeWarning, match="keeps its copied files"):
        huggingface.push(store, name)
    assert number_of(huggingface.get(store, name)) == 2


def test_the_cache_fills_an_empty_store_with_its_newest_commit(store: starstore.Client, hub: Hub, name: str) -> None:
    cache_old_commit(store, hub, name)
    huggingface.push(store, f"{name}-elsewhere", name)
    hub.broken = "/"
    with pytest.warns(RuntimeWarning, match="from the hub's cache"):
        assert huggingface.push(store, name) == NEW
    with pytest.raises(starstore.ModelError, match="request to the hub failed"):
        huggingface.push(store, f"{name}-never-downloaded")


def test_only_a_named_commit_replaces_a_revision_without_the_hub(
    store: starstore.Client, hub: Hub, name: str, tmp_path: Path
) -> None:
    cache_old_commit(store, hub, name)
    huggingface.push(store, name)
    hub.broken = "/"
    assert huggingface.push(store, name, revision=NEW) == NEW
    with pytest.raises(starstore.ModelError, match="request to the hub failed"):
        huggingface.push(store, name, revision="c" * 40)
    with pytest.warns(RuntimeWarning, match="from the hub's cache"):
        assert huggingface.push(store, name, revision=OLD) == OLD
    next(tmp_path.glob(f"cache/*/snapshots/{NEW}/tokenizer.json")).unlink()
    with pytest.raises(starstore.ModelError, match="cache lacks"):
        huggingface.push(store, name, revision=NEW)
    assert number_of(huggingface.get(store, name)) == 1


@pytest.mark.parametrize("path", ["2_Dense/model.safetensors", "head.pt", "labels.csv"])
def test_a_partial_cache_replaces_no_whole_revision(
    store: starstore.Client, hub: Hub, name: str, tmp_path: Path, path: str
) -> None:
    for folder in hub.commits.values():
        add(folder, {path: weights(1)})
    huggingface.push(store, f"{name}-elsewhere", name, revision=NEW)
    huggingface.push(store, name)
    next(tmp_path.glob(f"cache/*/snapshots/{NEW}/{path}")).unlink()
    hub.broken = "/"
    with pytest.raises(starstore.ModelError, match=f"cache lacks its '{path}'"):
        huggingface.push(store, name, revision=NEW)
    assert huggingface.get(store, name).id == OLD


@pytest.mark.parametrize("has_the_rest", [False, True])
def test_a_forbidden_download_is_named(
    store: starstore.Client, hub: Hub, name: str, tmp_path: Path, has_the_rest: bool
) -> None:
    if has_the_rest:
        huggingface.push(store, f"{name}-elsewhere", name)
        next(tmp_path.glob(f"cache/*/snapshots/{OLD}/tokenizer.json")).unlink()
    hub.forbidden = "tokenizer.json"
    with pytest.raises(starstore.ModelError, match=r"(?s)^cannot download tokenizer\.json.*403 Forbidden"):
        huggingface.push(store, name, revision=OLD)


def test_a_folder_that_shadows_the_hub_gives_a_warning(
    store: starstore.Client, hub: Hub, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.main = NEW
    huggingface.push(store, name)
    shutil.copytree(hub.commits[OLD], tmp_path / name)
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        with pytest.raises(RuntimeWarning, match=f"local folder.*replaces commit {NEW}"):
            huggingface.push(store, name)
        assert huggingface.get(store, name).id == NEW
        huggingface.push(store, name, f"./{name}")
    assert number_of(huggingface.get(store, name)) == 1


def test_only_its_own_commit_repairs_a_revision_without_the_hub(store: starstore.Client, hub: Hub, name: str) -> None:
    cache_old_commit(store, hub, name)
    huggingface.push(store, name, revision=NEW)
    del store[huggingface.get(store, name).prefix + SHARDS[0]]
    hub.broken = "/"
    with pytest.warns(RuntimeWarning, match="from the hub's cache"):
        huggingface.push(store, name)
    assert number_of(huggingface.get(store, name)) == 2


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("has_planted_bug", [False, True])
@pytest.mark.parametrize("is_down", [False, True])
def test_a_slow_push_does_not_replace_a_newer_one(
    store: starstore.Client, hub: Hub, name: str, monkeypatch: pytest.MonkeyPatch, is_down: bool, has_planted_bug: bool
) -> None:
    def overtake() -> None:
        hub.main, hub.broken = NEW, None
        huggingface.push(store, name)

    huggingface.push(store, f"{name}-elsewhere", name)
    hub.broken = "/" if is_down else None
    if has_planted_bug:
        conditional = write._store
        monkeypatch.setattr(write, "_store", lambda *all: conditional(all[0], all[1], all[2], None, all[4]))
    before_the_lock(monkeypatch, overtake)
    assert huggingface.push(store, name) == huggingface.get(store, name).id == (OLD if has_planted_bug else NEW)


def test_an_adapter_from_the_hub_is_stored_whole(store: starstore.Client, hub: Hub, name: str, tmp_path: Path) -> None:
    files = {"adapter_config.json": b"{}", "adapter_model.safetensors": weights(1), "a/notes.md": b"text"}
    hub.commits[OLD] = add(tmp_path / "adapter", files | {".gitattributes": b""})
    assert huggingface.push(store, name) == OLD and dict(huggingface.get(store, name).files) == files
    hub.broken = "/"
    with pytest.warns(RuntimeWarning, match="from the hub's cache"):
        assert huggingface.push(store, f"{name}-offline", name) == OLD
    assert dict(huggingface.get(store, f"{name}-offline").files) == files
