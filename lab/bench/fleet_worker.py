"""A process on a machine of fleet.py. It reads calls as lines of JSON, and writes their results."""

from __future__ import annotations

import hashlib
import json
import mmap
import os
import random
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path
from typing import Any

import starstore
from starstore import huggingface

NAME = "team/model"
POLL_SECONDS = 0.25


class Worker:
    """The functions that need no PyTorch."""

    def connect(self, *addresses: str) -> None:
        self.store = starstore.connect(*addresses, cache=True)

    def push(self, folder: str) -> None:
        huggingface.push(self.store, NAME, folder)

    def get(self) -> None:
        self.revision = huggingface.get(self.store, NAME)

    def hash_tensors(self, paths: list[str]) -> dict[str, str]:
        """Reads every page of the revision. Returns the hashes of some files without their headers."""
        views = {path: memoryview(file) for path, file in self.revision.files.items()}
        for view in views.values():
            view[:: mmap.PAGESIZE].tobytes()
        starts = {path: 8 + int.from_bytes(views[path][:8], "little") for path in paths}
        return {path: hashlib.sha256(views[path][start:]).hexdigest() for path, start in starts.items()}

    def poll(self) -> None:
        """Asks for the current revision, as `follow` does, until the process ends."""

        def repeat() -> None:
            time.sleep(random.uniform(0, POLL_SECONDS))
            while True:
                self.revision.is_current()
                time.sleep(POLL_SECONDS)

        threading.Thread(target=repeat, daemon=True).start()

    def put_large(self, key: str, mebibytes: int) -> str:
        """Writes an object in which no two MiB are equal, and returns its hash."""
        digest = hashlib.sha256()
        filler = os.urandom((1 << 20) - 8)
        with self.store.writer(key) as writer:
            for number in range(mebibytes):
                block = number.to_bytes(8, "little") + filler
                digest.update(block)
                writer.write(block)
        return digest.hexdigest()

    def size_of(self, key: str) -> int:
        return len(self.store[key])

    def hash_of(self, key: str) -> str:
        return hashlib.sha256(memoryview(self.store[key])).hexdigest()

    def run(self, *words: str) -> None:
        subprocess.run(["setpriv", "--pdeathsig", "KILL", *words], check=True, stdout=sys.stderr)


class TorchWorker(Worker):
    """Trains or serves a Llama, which has one file for each layer."""

    def import_torch(self) -> None:
        import torch
        import transformers

        torch.set_num_threads(1)
        torch.set_grad_enabled(False)
        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()
        self.torch = torch
        self.llama = transformers.LlamaForCausalLM
        self.models: dict[str, Any] = {}

    def forward(self, system: str) -> list[float]:
        """Returns the logits after a prompt, from the model that was last loaded from a system."""
        logits: list[float] = self.models[system](self.torch.arange(4)[None]).logits[0, -1].tolist()
        return logits

    def create(self, folder: str, size: int, layers: int) -> None:
        """Creates random weights of about `size` bytes."""
        per_layer = size // 4 // layers
        hidden = 64 * max(1, round((per_layer / 15) ** 0.5 / 64))
        config = self.llama.config_class(
            architectures=[self.llama.__name__],
            vocab_size=64,
            hidden_size=hidden,
            intermediate_size=max(64, (per_layer // hidden - 4 * hidden) // 3 // 64 * 64),
            num_hidden_layers=layers,
            num_attention_heads=hidden // 64,
        )
        config.save_pretrained(folder)
        self.models["trainer"] = self.llama(config).eval()
        self.paths = [f"model-{layer + 1:05}-of-{layers:05}.safetensors" for layer in range(layers)]
        self.weight_map = {
            name: self.paths[int(name.split(".")[2]) if name.startswith("model.layers.") else 0]
            for name in self.models["trainer"].state_dict()
        }
        index = {"metadata": {}, "weight_map": self.weight_map}
        Path(folder, "model.safetensors.index.json").write_text(json.dumps(index))

    def train(self, folder: str, files: int) -> list[float]:
        """Changes all weights in the last `files` files, and writes only those. Returns the new output."""
        from safetensors.torch import save_file

        state = self.models["trainer"].state_dict()
        for path in self.paths[-files:]:
            tensors = {name: tensor for name, tensor in state.items() if self.weight_map[name] == path}
            for tensor in tensors.values():
                tensor.add_(self.torch.randn(tensor.shape[-1]), alpha=0.005)
            save_file(tensors, os.path.join(folder, path), {"format": "pt"})
        return self.forward("trainer")

    def serve_current(self) -> list[float]:
        self.models["Star"] = huggingface.load(self.store, NAME)
        return self.forward("Star")

    def follow(self) -> None:
        """Takes the current revision from `follow`, so that `serve_next` waits for a newer one."""
        self.revisions = huggingface.follow(self.store, NAME)
        next(self.revisions)

    def serve_next(self) -> list[float]:
        self.models["Star"] = next(self.revisions).model()
        return self.forward("Star")

    def serve_folder(self, folder: str, *sync: str) -> list[float]:
        """Runs the command `sync`, if there is one, and loads the folder."""
        if sync:
            self.run(*sync)
        self.models["MinIO"] = self.llama.from_pretrained(folder)
        return self.forward("MinIO")


def main() -> None:
    worker = TorchWorker()
    results = sys.stdout
    sys.stdout = sys.stderr
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        try:
            message = {"result": getattr(worker, function)(*arguments)}
        except Exception:
            message = {"error": traceback.format_exc()}
        print(json.dumps(message), file=results, flush=True)


if __name__ == "__main__":
    main()
