"""Tests of the models that earlier releases have stored."""

from __future__ import annotations

import json
import uuid
from pathlib import Path

import pytest
from test_huggingface import number_of, save, uploads
from test_model_parts import add, format_of, weights

import starstore
from starstore import huggingface
from starstore.huggingface import manifest

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

UPLOAD = "0123456789abcdef" * 2
KILLED_UPLOAD = "f" * 32
FIELDS_OF_0_2_0 = ("id", "upload", "sizes", "weights")


@pytest.fixture
def name() -> str:
    return f"old/{uuid.uuid4().hex}"


def write_manifest(store: starstore.Client, name: str, number: int, current: object, pending: str | None) -> None:
    fields = {"format": number, "current": current, "pending": pending}
    store[f"{name}/.revisions/manifest"] = json.dumps(fields).encode()


def test_a_revision_of_0_2_0_is_read_and_kept(store: starstore.Client, name: str, tmp_path: Path) -> None:
    files = {"config.json": b"{}", "model.safetensors": weights(1)}
    for path, content in files.items():
        store[f"{name}/.revisions/{UPLOAD}/{path}"] = content
    store[f"{name}/.revisions/{KILLED_UPLOAD}/config.json"] = b"{}"
    sizes = {path: len(content) for path, content in files.items()}
    current = {"id": "first", "upload": UPLOAD, "sizes": sizes, "weights": ["model.safetensors"]}
    write_manifest(store, name, 1, current, KILLED_UPLOAD)
    assert dict(huggingface.get(store, name).files) == files
    [first] = huggingface.revisions(store, name)
    assert first.id == "first" and first.time

    second = huggingface.push(store, name, save(tmp_path, 2), keep=2)
    assert [(one.id, one.time == first.time) for one in huggingface.revisions(store, name)] == [
        (second, False),
        ("first", True),
    ]
    assert format_of(store, name) == 3 and len(uploads(store, name)) == 2
    assert huggingface.rollback(store, name) == "first" and dict(huggingface.get(store, name).files) == files
    assert number_of(huggingface.get(store, name, second)) == 2
    assert huggingface.delete(store, name) and not list(store.keys(name))


def test_the_history_has_the_fields_that_0_2_0_dropped(store: starstore.Client, name: str, tmp_path: Path) -> None:
    huggingface.push(store, name, save(tmp_path, 1))
    current = manifest.read(store, name).current
    assert current and current.digests
    write_manifest(store, name, 1, {field: getattr(current, field) for field in FIELDS_OF_0_2_0}, None)
    assert manifest.read(store, name).current == current
    store[f"{name}/.revisions/history"] = b'{"format": 2}'
    assert number_of(huggingface.get(store, name)) == 1


@pytest.mark.parametrize("number", [1, 2])
def test_formats_1_and_2_of_0_3_0_keep_all_fields(
    store: starstore.Client, name: str, tmp_path: Path, number: int
) -> None:
    adapter = {"adapter_config.json": b"{}", "adapter_model.safetensors": weights(1)} if number == 2 else {}
    huggingface.push(store, name, add(save(tmp_path, 1), adapter))
    current = manifest.read(store, name).current
    assert current
    write_manifest(store, name, number, current._asdict(), None)
    assert manifest.read(store, name).current == current
