"""Chooses and applies a model's adapter, which `from_pretrained` does only if it is given a path."""

from __future__ import annotations

import importlib
import posixpath
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..errors import ModelError
from .caller import warn
from .selection import ADAPTER_CONFIG, ADAPTER_WEIGHTS, read_json

if TYPE_CHECKING:
    from transformers import PreTrainedModel

#: The `adapter_kwargs` that do not change which files are loaded.
DOWNLOAD_OPTIONS = {"token", "cache_dir", "proxies", "force_download", "local_files_only"}
#: The parameters that DoRA adds to LoRA.
MAGNITUDE = "lora_magnitude_vector"


def choose(name: str, paths: Collection[str], options: dict[str, Any]) -> str | None:
    """Returns the folder of the adapter to apply, which is empty for the top, or `None` for no adapter."""
    arguments = options.get("adapter_kwargs") or {}
    if refused := {key for key in arguments if arguments[key] is not None} - DOWNLOAD_OPTIONS - {"subfolder"}:
        raise TypeError(f"{min(refused)} in adapter_kwargs has no effect on a stored model: push the adapter's files")
    folder = posixpath.normpath(arguments.get("subfolder") or ".")
    folder = "" if folder == "." else folder
    if posixpath.join(folder, ADAPTER_CONFIG) not in paths:
        if not folder and options.get("adapter_name") in (None, "default"):
            return None
        stored = sorted(posixpath.dirname(path) for path in paths if posixpath.basename(path) == ADAPTER_CONFIG)
        hint = f"pass adapter_kwargs={{'subfolder': ...}} with one of {stored}" if stored else "push it with the model"
        raise ModelError(f"{name!r} has no adapter {f'in {folder!r}' if folder else 'at its top'}: {hint}")
    if posixpath.join(folder, ADAPTER_WEIGHTS) not in paths:
        if not folder:
            raise ModelError(f"{name!r} was stored without its adapter: push the model again")
        raise ModelError(f"{name!r} lacks {folder}/{ADAPTER_WEIGHTS}: save the adapter as safetensors, and push again")
    try:
        importlib.import_module("peft")
    except ModuleNotFoundError as error:
        raise ImportError(f"{name!r} has an adapter, which needs peft: pip install peft") from error
    return folder


def apply(model: PreTrainedModel, folder: Path, name: str, adapter: str) -> None:
    """Loads the adapter in `folder` under the name `adapter`."""
    state = None
    if read_json(repr(name), ADAPTER_CONFIG, lambda path: (folder / path).read_bytes()).get("use_dora"):
        # transformers does not find these tensors by the names that peft has saved them under.
        saved = importlib.import_module("safetensors.torch").load_file(folder / ADAPTER_WEIGHTS)
        state = {f"{key}.weight" if key.endswith(MAGNITUDE) else key: one for key, one in saved.items()}
    loaded = model.load_adapter(str(folder), adapter_name=adapter, adapter_state_dict=state)
    # transformers only logs these, and the model then computes as if it had not been tuned.
    if missing := set(getattr(loaded, "missing_keys", ())):
        message = (
            f"the adapter of {name!r} has no weights for {min(missing)!r} and {len(missing) - 1} more parameters. "
            f"If it was not trained with {type(model).__name__}, pass its class. Otherwise write the files with "
            "Revision.save(), and load them with peft's PeftModel.from_pretrained()"
        )
        is_empty = missing >= {key for key, _ in model.named_parameters() if adapter in key.split(".")}
        if is_empty or any(MAGNITUDE in key for key in missing):
            raise ModelError(message)
        warn(message)
