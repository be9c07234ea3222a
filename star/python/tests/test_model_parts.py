"""Tests that a push stores all parts of a model, or names what it leaves out."""

from __future__ import annotations

import json
import uuid
from pathlib import Path

import numpy as np
import pytest
from test_huggingface import INDEX, SHARDS, save

import starstore
from starstore import huggingface, tensorfile, tensors
from starstore.huggingface import manifest, selection

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


@pytest.fixture
def name() -> str:
    return f"parts/{uuid.uuid4().hex}"


def weights(number: int) -> bytes:
    return b"".join(tensors.file_parts({"w": np.full(500, number)}))


def add(folder: Path, files: dict[str, bytes]) -> Path:
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)
    return folder


def format_of(store: starstore.Client, name: str) -> object:
    return json.loads(bytes(store[manifest.key_of(name, "manifest")]))["format"]


def test_each_adapter_makes_a_revision(store: starstore.Client, name: str, tmp_path: Path) -> None:
    ids = {huggingface.push(store, name, save(tmp_path, 1))}
    for number in (1, 2):
        add(tmp_path, {"adapter_config.json": b"{}", "adapter_model.safetensors": weights(number)})
        ids.add(huggingface.push(store, name, tmp_path))
        assert huggingface.get(store, name).files["adapter_model.safetensors"] == weights(number)
    assert len(ids) == 3 and format_of(store, name) == 3
    with pytest.raises(starstore.ModelError, match="not a valid safetensors file"):
        huggingface.push(store, name, add(tmp_path, {"adapter_model.safetensors": weights(3)[:-1]}))


@pytest.mark.parametrize("is_copied", [False, True])
def test_further_weights_are_stored(
    store: starstore.Client, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_copied: bool
) -> None:
    monkeypatch.setattr(selection, "OTHER_FILE_BYTES_MAX", 1000)
    modules = [{"path": path, "type": f"models.{path[2:]}"} for path in ("", "2_Dense", "3_Router", "4_Normalize")]
    parts = {
        "modules.json": json.dumps(modules).encode(),
        "2_Dense/config.json": b"{}",
        "2_Dense/model.safetensors": weights(2),
        "3_Router/query/pytorch_model.bin": weights(3),
        "french/adapter_config.json": b"{}",
        "french/adapter_model.safetensors": weights(4),
        "runs/adapter_config.json": b"{}",
        "runs/adapter_model.safetensors": b"small",
        "codec/model.safetensors": b"small",
        "sparse_linear.pt": b"small",
        "model.head.safetensors": b"small",
    }
    unused = {"2_Dense/pytorch_model.bin": b"", "checkpoint-1/adapter_config.json": b"{}", "onnx/model.onnx": b""}
    unused |= {"runs/checkpoint-1/adapter_config.json": b"{}", "runs/state.json": b"{}"}
    add(save(tmp_path, 1), parts | unused)
    if is_copied:
        files = [file for file in tmp_path.rglob("*") if file.is_file()]
        store.set_many({f"{name}/{file.relative_to(tmp_path)}": file.read_bytes() for file in files})
    else:
        huggingface.push(store, name, tmp_path)
    revision = huggingface.get(store, name)
    assert set(revision.files) == {"config.json", "tokenizer.json", INDEX, *SHARDS, *parts}
    assert all(revision.files[path] == content for path, content in parts.items())
    huggingface.push(store, f"{name}-copy", revision)
    assert huggingface.get(store, f"{name}-copy").files.keys() == revision.files.keys()


@pytest.mark.parametrize(
    ("path", "content", "message"),
    [
        ("head.safetensors", bytes(1001), "left out.*head.safetensors"),
        ("vocabulary.txt", bytes(1001), "left out.*vocabulary.txt"),
        ("codec/model.safetensors", bytes(1001), "left out.*codec/model.safetensors"),
        ("a/b/c/d/e.json", b"{}", "left out.*a/b/c/d/e.json"),
        ("logs/adapter_model.safetensors", bytes(1001), "left out.*logs/adapter_model"),
        ("runs/first/adapter_config.json", b"{}", "left out.*runs/first/adapter_config"),
        ("voices/anna.npy", b"", "left out.*voices/anna.npy"),
        ("modules.json", b'[{"path": "2_Dense"}]', "lacks the folder '2_Dense'"),
        (SHARDS[0], weights(1), "no file holds"),
    ],
    ids=lambda value: "bytes" if isinstance(value, bytes) else None,
)
def test_what_the_model_may_lack_is_named(
    store: starstore.Client,
    name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    content: bytes,
    message: str,
) -> None:
    monkeypatch.setattr(selection, "OTHER_FILE_BYTES_MAX", 1000)
    with pytest.warns(RuntimeWarning, match=message):
        huggingface.push(store, name, add(save(tmp_path, 1), {path: content}))


def test_links_in_subfolders_are_followed_and_checked(store: starstore.Client, name: str, tmp_path: Path) -> None:
    (save(tmp_path, 1) / "codec").mkdir()
    (tmp_path / "codec/cycle").symlink_to(tmp_path)
    (tmp_path / "codec/model.safetensors").symlink_to("gone")
    with pytest.raises(starstore.ModelError, match="link to nothing"):
        huggingface.push(store, name, tmp_path)


def test_the_metadata_of_weights_is_kept(store: starstore.Client, name: str, tmp_path: Path) -> None:
    header, _ = tensorfile.aligned_header([tensorfile.Entry("w", "U8", [1], 0, 1)], {}, {"scale": "2"})
    huggingface.push(store, name, add(tmp_path, {"config.json": b"{}", "model.safetensors": header + b"1"}))
    assert b'"scale":"2"' in bytes(huggingface.get(store, name).files["model.safetensors"])
