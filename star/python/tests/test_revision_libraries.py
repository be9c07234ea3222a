"""Tests that libraries which do not know Star load a revision from its path, on a machine without a server."""

from __future__ import annotations

import gc
import json
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import Cluster, mapped_file, running
from test_transformers import SMALL, assert_same, outputs, private_bytes
from times import TIMEOUT

import starstore
from starstore import huggingface

pytestmark = [pytest.mark.soak, pytest.mark.filterwarnings("error::RuntimeWarning")]

MINI_LM = "sentence-transformers/all-MiniLM-L6-v2"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    pytest.importorskip("transformers")
    with running(1) as cluster:
        yield cluster


@pytest.fixture
def store(cluster: Cluster) -> starstore.Client:
    return starstore.connect(*cluster.addresses, transport="tcp", timeout=TIMEOUT)


def test_peft_loads_an_adapter_onto_a_model_with_tied_weights(store: starstore.Client, tmp_path: Path) -> None:
    import peft
    import transformers

    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=100, tie_word_embeddings=True, **SMALL))
    base.save_pretrained(tmp_path / "base", max_shard_size="100kB")
    untuned = outputs(base.eval())
    tuned = peft.get_peft_model(base, peft.LoraConfig(target_modules=["q_proj", "v_proj"], init_lora_weights=False))
    tuned.save_pretrained(tmp_path / "adapter")
    for name in ("base", "adapter"):
        huggingface.push(store, name, tmp_path / name)
    model, adapter = (huggingface.get(store, name) for name in ("base", "adapter"))
    loaded = transformers.AutoModelForCausalLM.from_pretrained(model.path)
    assert outputs(loaded) == untuned and loaded.lm_head.weight is loaded.model.embed_tokens.weight
    assert outputs(peft.PeftModel.from_pretrained(loaded, adapter.path)) == outputs(tuned.eval()) != untuned

    huggingface.push(store, "verbatim", tmp_path / "base", all_files=True)
    assert_same(outputs(huggingface.load(store, "verbatim")), untuned)


def test_sentence_transformers_gives_its_own_embeddings(store: starstore.Client) -> None:
    from sentence_transformers import SentenceTransformer

    huggingface.push(store, MINI_LM)
    revision = huggingface.get(store, MINI_LM)
    texts = ["A star is born.", "Ein Stern ★"]
    found, wanted = (SentenceTransformer(source, device="cpu").encode(texts) for source in (revision.path, MINI_LM))
    assert found.tobytes() == wanted.tobytes()


def test_a_tokenizer_that_reads_its_files_again_can_be_pickled(store: starstore.Client, tmp_path: Path) -> None:
    import transformers
    from huggingface_hub import hf_hub_download

    sentencepiece = pytest.importorskip("sentencepiece")
    pieces = hf_hub_download("google-t5/t5-small", "spiece.model")
    words = sentencepiece.SentencePieceProcessor(model_file=pieces).encode("Good morning", out_type=str)
    vocabulary = tmp_path / "vocab.json"
    vocabulary.write_text(json.dumps({word: at for at, word in enumerate(["</s>", "<unk>", "<pad>", *words])}))
    original = transformers.MarianTokenizer(pieces, pieces, str(vocabulary))
    original.save_pretrained(tmp_path / "marian")
    huggingface.push(store, "marian", tmp_path / "marian")
    tokenizer = huggingface.get(store, "marian").tokenizer(transformers.MarianTokenizer)
    gc.collect()
    starstore.Cache().clear()
    program = "import pickle, sys; print(pickle.load(sys.stdin.buffer).encode('Good morning'))"
    printed = subprocess.check_output([sys.executable, "-c", program], input=pickle.dumps(tokenizer))
    assert json.loads(printed) == original.encode("Good morning")
    del tokenizer
    gc.collect()
    assert starstore.Cache().clear()["files"] == 0


def test_datasets_finds_its_cache_in_a_later_run(cluster: Cluster, store: starstore.Client, tmp_path: Path) -> None:
    import datasets

    datasets.Dataset.from_dict({"text": ["one", "two"]}).save_to_disk(tmp_path)
    huggingface.push(store, MINI_LM)
    program = f"""
import datasets, starstore.huggingface
tokenizer = starstore.huggingface.get(starstore.connect({cluster.addresses[0]!r}), {MINI_LM!r}).tokenizer()
print(datasets.load_from_disk({str(tmp_path)!r}).map(lambda row: tokenizer(row["text"])).cache_files)
"""
    first = subprocess.check_output([sys.executable, "-c", program])
    starstore.Cache().clear()
    assert subprocess.check_output([sys.executable, "-c", program]) == first
    assert len(list(tmp_path.glob("cache-*.arrow"))) == 1


def test_a_worker_maps_the_weights_from_its_cache(store: starstore.Client, tmp_path: Path) -> None:
    import transformers

    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=200_000, **SMALL)).save_pretrained(tmp_path)
    huggingface.push(store, "large", tmp_path)
    before = private_bytes()
    revision = huggingface.get(store, "large")
    model = revision.model()
    assert private_bytes() - before < len(revision.files["model.safetensors"]) / 2
    place = mapped_file(model.lm_head.weight.data_ptr())
    assert place and place[0] == Path(revision.path, "model.safetensors").stat().st_ino
