"""Tests that stored models give the results of transformers, in workers that share one copy of the weights."""

from __future__ import annotations

import gc
import json
import os
import re
import subprocess
import sys
import warnings
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from conftest import Cluster, mapped_file, running

import starstore
from starstore import huggingface
from starstore.huggingface import manifest

if TYPE_CHECKING:
    from transformers import PreTrainedModel

pytestmark = pytest.mark.soak

LLAMA = "llama-in-several-files"
#: The class of each model.
MODELS = {
    "distilbert/distilgpt2": "GPT2LMHeadModel",
    "google-bert/bert-base-uncased": "BertForMaskedLM",
    "google-t5/t5-small": "T5ForConditionalGeneration",
    "google/vit-base-patch16-224": "ViTForImageClassification",
    "openai/whisper-tiny": "WhisperForConditionalGeneration",
    LLAMA: "LlamaForCausalLM",
}
SMALL = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
WORKERS = 4


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    pytest.importorskip("transformers")
    with running(1) as cluster:
        yield cluster


def outputs(model: PreTrainedModel) -> tuple[bytes, list[int]]:
    """Returns the logits for a fixed input, and the tokens that the model generates from it."""
    import torch

    torch.set_num_threads(1)
    generator = torch.Generator().manual_seed(1)
    tokens = torch.tensor([[1, 5, 7, 9, 11]])
    shape = {"pixel_values": (1, 3, 224, 224), "input_features": (1, 80, 3000)}.get(model.main_input_name)
    inputs = {model.main_input_name: tokens if shape is None else torch.randn(shape, generator=generator)}
    with torch.no_grad():
        logits = model(**inputs, **({"decoder_input_ids": tokens} if model.config.is_encoder_decoder else {})).logits
        generated = model.generate(**inputs, max_new_tokens=4, do_sample=False) if model.can_generate() else tokens
    return logits.float().numpy().tobytes(), generated[0].tolist()


def assert_same(found: tuple[bytes, list[int]], wanted: tuple[bytes, list[int]]) -> None:
    import numpy as np

    np.testing.assert_allclose(np.frombuffer(found[0], "f4"), np.frombuffer(wanted[0], "f4"), rtol=1e-5, atol=1e-5)
    assert found[1] == wanted[1]


def private_bytes() -> int:
    gc.collect()
    return int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0]) << 10


def work(store: starstore.Client, name: str) -> dict[str, Any]:
    """Loads and runs a model. The growth of memory counts from after the imports until all weights were read."""
    import transformers

    getattr(transformers, MODELS[name])
    warnings.filterwarnings("error", category=RuntimeWarning)
    before = private_bytes()
    model = huggingface.load(store, name)
    for parameter in model.parameters():
        parameter.detach().max()
    return {
        "growth": private_bytes() - before,
        "class": type(model).__name__,
        "places": {one: mapped_file(parameter.data_ptr()) for one, parameter in model.named_parameters()},
        "outputs": outputs(model),
        "generation": model.generation_config.to_diff_dict() if model.can_generate() else None,
    }


@pytest.mark.parametrize("name", MODELS)
def test_four_workers_share_a_model(store: starstore.Client, name: str, tmp_path: Path) -> None:
    import transformers

    source = name
    if name == LLAMA:
        source = str(tmp_path)
        config = transformers.LlamaConfig(
            hidden_size=768, intermediate_size=2048, num_hidden_layers=6, num_attention_heads=12
        )
        transformers.LlamaForCausalLM(config).save_pretrained(source, max_shard_size="100MB")
        assert len(list(tmp_path.glob("*.safetensors"))) > 2
    huggingface.push(store, name, source)
    original = getattr(transformers, MODELS[name]).from_pretrained(source)
    with ProcessPoolExecutor(WORKERS, get_context("spawn"), max_tasks_per_child=1) as workers:
        results = list(workers.map(work, [store] * WORKERS, [name] * WORKERS))
    wanted = outputs(original)
    weights = sum(parameter.nbytes for parameter in original.parameters())
    print(f"\n{name}: {weights >> 20} MiB of weights; growth in MiB: {[one['growth'] >> 20 for one in results]}")
    for found in results:
        assert_same(found["outputs"], wanted)
        assert found["class"] == MODELS[name]
        assert found["places"] == results[0]["places"]
        # transformers copies the bias of a tied output layer, as BERT has.
        copied = [one for one, place in found["places"].items() if place is None]
        assert copied in ([], ["cls.predictions.bias"])
        assert found["growth"] < max(weights / 10, 40 << 20)
        assert found["generation"] == (original.generation_config.to_diff_dict() if original.can_generate() else None)


@pytest.mark.parametrize("family", ["Bert", "Llama"])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_buffers_that_no_file_holds_are_right(store: starstore.Client, tmp_path: Path, family: str, dtype: str) -> None:
    import transformers

    config = getattr(transformers, f"{family}Config")(is_decoder=True, vocab_size=100, **SMALL)
    transformers.AutoModelForCausalLM.from_config(config, dtype=dtype).save_pretrained(tmp_path)
    huggingface.push(store, "small", tmp_path)
    model = huggingface.load(store, "small", transformers.AutoModelForCausalLM)
    assert list(model.buffers()) and not any(buffer.is_meta for buffer in model.buffers())
    assert_same(outputs(model), outputs(transformers.AutoModelForCausalLM.from_pretrained(tmp_path)))
    with pytest.raises(starstore.ModelError, match="has no tokenizer"):
        huggingface.get(store, "small").tokenizer()


def test_a_class_loads_its_part_of_a_composite_model(store: starstore.Client, tmp_path: Path) -> None:
    import transformers

    transformers.CLIPModel(transformers.CLIPConfig(text_config=SMALL, vision_config=SMALL)).save_pretrained(tmp_path)
    huggingface.push(store, "clip", tmp_path)
    for kind in (transformers.CLIPVisionModel, transformers.CLIPTextModel, transformers.CLIPModel):
        found, wanted = huggingface.load(store, "clip", kind).state_dict(), kind.from_pretrained(tmp_path).state_dict()
        assert found.keys() == wanted.keys() and all(found[name].equal(wanted[name]) for name in wanted)


def test_options_tokenizers_and_private_changes(store: starstore.Client) -> None:
    import torch
    import transformers

    name = "google-bert/bert-base-uncased"
    commit = huggingface.push(store, name)
    assert re.fullmatch("[0-9a-f]{40}", commit) and huggingface.push(store, name, revision=commit) == commit
    revision = huggingface.get(store, name)
    assert revision.tokenizer()("Ein Stern ★") == transformers.AutoTokenizer.from_pretrained(name)("Ein Stern ★")
    options: dict[str, Any] = {"num_labels": 3, "attn_implementation": "eager"}
    model = revision.model(transformers.AutoModelForSequenceClassification, **options)
    assert (model.classifier.out_features, model.config._attn_implementation, model.name_or_path) == (3, "eager", name)
    with torch.no_grad():
        model.bert.pooler.dense.weight.zero_()
    assert revision.model(transformers.AutoModel).pooler.dense.weight.any()
    with pytest.warns(RuntimeWarning, match="own copy.*converted"):
        assert revision.model(dtype=torch.bfloat16).dtype == torch.bfloat16

    huggingface.push(store, "openai/whisper-tiny")
    whisper = huggingface.get(store, "openai/whisper-tiny")
    assert isinstance(whisper.processor(), transformers.WhisperProcessor)
    assert isinstance(whisper.processor(transformers.AutoFeatureExtractor), transformers.WhisperFeatureExtractor)
    with pytest.raises(starstore.ModelError, match="hub"):
        huggingface.push(store, "bad name!")


def test_the_cache_serves_a_push_without_the_hub(cluster: Cluster, store: starstore.Client) -> None:
    commit = huggingface.push(store, "google-t5/t5-small")
    program = f"""
import starstore.huggingface
print(starstore.huggingface.push(starstore.connect({cluster.addresses[0]!r}), "offline", "google-t5/t5-small"))
"""
    found = subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | {"HF_HUB_OFFLINE": "1"}, text=True
    )
    assert found.strip() == commit
    assert dict(huggingface.get(store, "offline").files) == dict(huggingface.get(store, "google-t5/t5-small").files)


def test_copied_files_that_are_not_aligned_load_with_a_remedy(store: starstore.Client) -> None:
    from huggingface_hub import hf_hub_download

    for path in ("config.json", "model.safetensors"):
        store[f"copied/{path}"] = Path(hf_hub_download("distilbert/distilgpt2", path)).read_bytes()
    with pytest.warns(RuntimeWarning, match="not aligned"):
        wanted = outputs(huggingface.load(store, "copied"))
    huggingface.push(store, "aligned", huggingface.get(store, "copied"))
    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        assert_same(outputs(huggingface.load(store, "aligned")), wanted)


CUSTOM_CODE = """
import pathlib
from transformers import LlamaConfig, LlamaForCausalLM
pathlib.Path({mark!r}).touch()
class OwnConfig(LlamaConfig):
    model_type = "own"
class OwnModel(LlamaForCausalLM):
    config_class = OwnConfig
"""


@pytest.mark.parametrize("model_type", ["own", "llama"])
def test_custom_code_runs_only_on_request(store: starstore.Client, tmp_path: Path, model_type: str) -> None:
    import transformers

    folder, mark = tmp_path / "model", tmp_path / "has-run"
    original = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=100, **SMALL)).eval()
    original.save_pretrained(folder)
    (folder / "own.py").write_text(CUSTOM_CODE.format(mark=str(mark)))
    tokenizer = {"auto_map": {"AutoTokenizer": ["own.OwnTokenizer", None]}, "tokenizer_class": "OwnTokenizer"}
    (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer))
    config = json.loads((folder / "config.json").read_text())
    config["auto_map"] = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnModel"}
    (folder / "config.json").write_text(json.dumps(config | {"model_type": model_type, "architectures": ["OwnModel"]}))
    huggingface.push(store, "custom", folder)
    with pytest.raises(starstore.ModelError, match="trust_remote_code"):
        huggingface.load(store, "custom")
    with pytest.raises(starstore.ModelError):
        huggingface.get(store, "custom").tokenizer()
    assert not mark.exists()
    for model_class in (None, transformers.AutoModelForCausalLM):
        model = huggingface.load(store, "custom", model_class, trust_remote_code=True)
        assert mark.exists() and type(model).__name__ == "OwnModel"
        assert_same(outputs(model), outputs(original))


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_an_adapter_is_applied(
    store: starstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dtype: str
) -> None:
    import peft
    import transformers

    base = transformers.AutoModelForCausalLM.from_config(transformers.LlamaConfig(vocab_size=100, **SMALL), dtype=dtype)
    base.save_pretrained(tmp_path)
    seen = [outputs(base.eval())]
    tuned = peft.get_peft_model(base, peft.LoraConfig(target_modules=["q_proj", "v_proj"], modules_to_save=["lm_head"]))
    for _ in range(2):
        for parameter in tuned.parameters():
            if parameter.requires_grad:
                parameter.data.normal_()
        tuned.save_pretrained(tmp_path)
        huggingface.push(store, "tuned", tmp_path)
        model = huggingface.load(store, "tuned")
        assert outputs(model) not in seen and not model.training
        seen.append(outputs(model))
        assert_same(seen[-1], outputs(transformers.AutoModelForCausalLM.from_pretrained(tmp_path)))
        assert mapped_file(model.model.layers[0].self_attn.q_proj.base_layer.weight.data_ptr())

    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(ImportError, match="pip install peft"):
        huggingface.load(store, "tuned")
    current = manifest.read(store, "tuned")
    assert current.current is not None
    del current.current.sizes["adapter_model.safetensors"]
    manifest.replace(store, "tuned", current, current.current, None)
    with pytest.raises(starstore.ModelError, match="without its adapter"):
        huggingface.load(store, "tuned")


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("use_dora", [False, True])
def test_an_adapter_in_a_subfolder_gives_the_trained_results(
    store: starstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, use_dora: bool
) -> None:
    import peft
    import transformers

    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=100, **SMALL))
    base.save_pretrained(tmp_path)
    config = peft.LoraConfig(target_modules=["q_proj", "v_proj"], use_dora=use_dora)
    tuned = peft.get_peft_model(base, config, adapter_name="fr").eval()
    for parameter in tuned.parameters():
        if parameter.requires_grad:
            parameter.data.normal_()
    tuned.save_pretrained(tmp_path)
    huggingface.push(store, "french", tmp_path)
    monkeypatch.setattr("starstore.huggingface.revision.OTHER_FILE_BYTES_MAX", 1000)
    for name in ("default", "other"):
        model = huggingface.load(store, "french", adapter_kwargs={"subfolder": "fr"}, adapter_name=name)
        assert_same(outputs(model), outputs(tuned))
    with pytest.raises(starstore.ModelError, match=r"no adapter in 'de'.*'fr'"):
        huggingface.load(store, "french", adapter_kwargs={"subfolder": "de"})
    with pytest.raises(starstore.ModelError, match="no adapter at its top"):
        huggingface.load(store, "french", adapter_name="fr")
    with pytest.raises(TypeError, match="revision in adapter_kwargs"):
        huggingface.load(store, "french", adapter_kwargs={"subfolder": "fr", "revision": "old"})


def test_options_reach_the_settings_of_generate(store: starstore.Client, tmp_path: Path) -> None:
    import transformers

    original = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=100, **SMALL))
    original.generation_config.repetition_penalty = 1.5
    original.save_pretrained(tmp_path)
    huggingface.push(store, "settings", tmp_path)
    options: dict[str, Any] = {"eos_token_id": 7, "generation_config": None}
    found = huggingface.load(store, "settings", **options).generation_config
    wanted = transformers.LlamaForCausalLM.from_pretrained(tmp_path, **options).generation_config
    assert (
        (found.eos_token_id, found.repetition_penalty) == (wanted.eos_token_id, wanted.repetition_penalty) == (7, 1.5)
    )


def test_custom_code_replaces_a_built_in_architecture(store: starstore.Client, tmp_path: Path) -> None:
    import transformers

    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=100, **SMALL)).save_pretrained(tmp_path)
    (tmp_path / "mine.py").write_text("import transformers\nclass Mine(transformers.LlamaForCausalLM): pass\n")
    config = json.loads((tmp_path / "config.json").read_text())

    def push(auto: str) -> None:
        (tmp_path / "config.json").write_text(json.dumps(config | {"auto_map": {auto: "mine.Mine"}}))
        huggingface.push(store, "mine", tmp_path)

    push("AutoModelForCausalLM")
    assert type(huggingface.load(store, "mine", trust_remote_code=True)).__name__ == "Mine"
    assert type(huggingface.load(store, "mine")) is transformers.LlamaForCausalLM
    push("AutoModelForSequenceClassification")
    with pytest.warns(RuntimeWarning, match="pass the class AutoModelForSequenceClassification"):
        huggingface.load(store, "mine", trust_remote_code=True)


def test_an_adapter_that_does_not_fit_is_refused(store: starstore.Client, tmp_path: Path) -> None:
    import peft
    import transformers

    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=100, **SMALL))
    base.save_pretrained(tmp_path)
    peft.get_peft_model(base, peft.LoraConfig(target_modules=["q_proj"])).save_pretrained(tmp_path)
    config = tmp_path / "adapter_config.json"
    config.write_text(config.read_text().replace("q_proj", "k_proj"))
    huggingface.push(store, "misfit", tmp_path)
    with pytest.raises(starstore.ModelError, match="has no weights for"):
        huggingface.load(store, "misfit")


def test_the_type_and_a_configuration_by_path_are_those_of_transformers(
    store: starstore.Client, tmp_path: Path
) -> None:
    import torch
    import transformers

    config = transformers.LlamaConfig(vocab_size=100, **SMALL)
    original = transformers.AutoModelForCausalLM.from_config(config, dtype="bfloat16")
    original.model.norm.float()
    original.save_pretrained(tmp_path)
    fields = json.loads((tmp_path / "config.json").read_text())
    del fields["dtype"]
    (tmp_path / "config.json").write_text(json.dumps(fields))
    huggingface.push(store, "mixed", tmp_path)
    wanted = transformers.AutoModelForCausalLM.from_pretrained(tmp_path).dtype
    assert huggingface.load(store, "mixed").dtype == wanted == torch.bfloat16
    (tmp_path / "config.json").write_text(json.dumps(fields | {"rms_norm_eps": 0.5}))
    assert huggingface.load(store, "mixed", config=str(tmp_path)).config.rms_norm_eps == 0.5


def test_the_name_on_the_hub_selects_the_tokenizer(store: starstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    import transformers

    name = "distilbert/distilgpt2"
    usual = type(transformers.AutoTokenizer.from_pretrained(name))
    monkeypatch.setattr("transformers.models.auto.tokenization_auto.MODEL_IDS_TO_TOKENIZERS_BACKEND", [name])
    huggingface.push(store, "renamed", name)
    found = huggingface.get(store, "renamed").tokenizer()
    assert type(found) is type(transformers.AutoTokenizer.from_pretrained(name)) is not usual


def test_missing_weights_are_random_only_for_a_named_class(cluster: Cluster, tmp_path: Path) -> None:
    from safetensors.torch import load_file, save_file
    from transformers import BertConfig, BertModel

    BertModel(BertConfig(vocab_size=16, **SMALL)).save_pretrained(tmp_path)
    weights = load_file(tmp_path / "model.safetensors")
    del weights["pooler.dense.weight"]
    save_file(weights, tmp_path / "model.safetensors", {"format": "pt"})
    store = cluster.connect()
    huggingface.push(store, "incomplete", tmp_path)
    with pytest.raises(starstore.ModelError, match=r"pooler\.dense\.weight"):
        huggingface.load(store, "incomplete")
    assert huggingface.get(store, "incomplete").model(BertModel).pooler is not None
