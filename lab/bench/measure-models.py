#!/usr/bin/env python3
"""Measures how long workers take to load a model, and their memory: from Star, and from a folder in the page cache.

It downloads 800 MB, and needs 12 GiB of memory and:

    python3 -m venv V && V/bin/pip install starstore-*.whl torch transformers
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Barrier
from pathlib import Path
from statistics import median
from typing import NamedTuple

import starstore
import torch
import transformers
from huggingface_hub import snapshot_download
from starstore import huggingface

ROUNDS = 5
WORKERS = (1, 8)
#: Workers are forked after the imports, so that those count in neither time nor memory.
CONTEXT = multiprocessing.get_context("fork")


class Sample(NamedTuple):
    """What loading has added to a worker, or to all."""

    seconds: float
    private_bytes: int
    mapped_bytes: int


def resident() -> tuple[int, int]:
    """Returns this process's private bytes, and those that it maps of files and shared memory."""
    fields = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    private, files, shared = (int(fields[name].split()[0]) << 10 for name in ("RssAnon", "RssFile", "RssShmem"))
    return private, files + shared


def work(load: Callable[[], transformers.PreTrainedModel], barrier: Barrier, results: Queue[Sample]) -> None:
    """Loads a model, and reads each page of its weights once."""
    private, mapped = resident()
    barrier.wait()
    began = time.perf_counter()
    model = load()
    for parameter in model.parameters():
        parameter.detach().view(-1)[:: 4096 // parameter.element_size()].sum()
    seconds = time.perf_counter() - began
    results.put(Sample(seconds, resident()[0] - private, resident()[1] - mapped))
    barrier.wait()


def measure(load: Callable[[], transformers.PreTrainedModel], count: int) -> Sample:
    """Returns the time of the slowest worker, the sum of private memory, and the mapped memory once."""
    barrier = CONTEXT.Barrier(count)
    results: Queue[Sample] = CONTEXT.Queue()
    workers = [CONTEXT.Process(target=work, args=(load, barrier, results)) for _ in range(count)]
    for worker in workers:
        worker.start()
    seconds, private, mapped = zip(*(results.get(timeout=600) for _ in workers))
    for worker in workers:
        worker.join()
    return Sample(max(seconds), sum(private), max(mapped))


def save_llama(folder: str) -> None:
    """Saves a Llama of 1.1 billion random parameters in three files."""
    config = transformers.LlamaConfig(
        hidden_size=2048, intermediate_size=5632, num_hidden_layers=22, num_attention_heads=32, num_key_value_heads=4
    )
    transformers.AutoModelForCausalLM.from_config(config, dtype="bfloat16").save_pretrained(
        folder, max_shard_size="1GB"
    )


def main() -> None:
    """Prints the table."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    download = partial(snapshot_download, allow_patterns=["*.json", "model.safetensors"])
    print("| Model | Workers | Star: time | folder: time | Star: memory | folder: memory |")
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    with tempfile.TemporaryDirectory() as llama, starstore.serve() as store:
        saver = CONTEXT.Process(target=save_llama, args=(llama,))
        saver.start()
        saver.join()
        for name, folder, model_class in [
            ("bert-base-uncased", download("google-bert/bert-base-uncased"), transformers.BertForMaskedLM),
            ("distilgpt2", download("distilbert/distilgpt2"), transformers.GPT2LMHeadModel),
            ("llama-1.1b", llama, transformers.LlamaForCausalLM),
        ]:
            huggingface.push(store, name, folder)
            loads = [partial(huggingface.load, store, name), partial(model_class.from_pretrained, folder)]
            for count in WORKERS:
                samples: dict[int, list[Sample]] = defaultdict(list)
                for _ in range(ROUNDS):
                    for number, load in enumerate(loads):
                        samples[number].append(measure(load, count))
                times = [f"{median(one.seconds for one in found):.2f} s" for found in samples.values()]
                sizes = [median(one.private_bytes + one.mapped_bytes for one in found) for found in samples.values()]
                cells = [name, str(count), *times, *(f"{size / (1 << 20):,.0f} MiB" for size in sizes)]
                print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
