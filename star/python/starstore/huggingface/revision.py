"""One revision of a model: its files in the store, and the transformers objects that are made from them."""

from __future__ import annotations

import errno
import os
import posixpath
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NoReturn

from .. import tensors
from ..buffers import aligned_view
from ..errors import ModelError
from . import adapters, loading
from .caller import warn
from .selection import CONFIG, OTHER_FILE_BYTES_MAX, WEIGHT_FILE

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedModel

    from .._native import Object

#: A model that shares less than this part of its weights gets a warning, unless the rest is small.
SHARED_PART_MIN = 0.9
PRIVATE_BYTES_IGNORED = 1 << 20


class Revision:
    """All files of one revision. They stay valid, and keep their space in the store, even after it is replaced."""

    def __init__(
        self,
        name: str,
        revision_id: str,
        prefix: str,
        files: dict[str, Object],
        weights: list[str],
        is_current: Callable[[], bool],
        repository: str | None = None,
    ) -> None:
        self.name = name
        #: The commit for a model from the hub, and otherwise a hash.
        self.id = revision_id
        #: What the keys of the files begin with.
        self.prefix = prefix
        #: The files by their paths, such as `config.json`.
        self.files: Mapping[str, Object] = MappingProxyType(files)
        self._weights = weights
        self._is_current = is_current
        self._repository = repository

    def __repr__(self) -> str:
        return f"<starstore.huggingface.Revision {self.id} of {self.name!r}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a pickled revision would be a copy of the weights: pass the store and the model's name")

    def is_current(self) -> bool:
        """Returns whether `get` would still return this revision."""
        return self._is_current()

    def model(
        self,
        model_class: type[Any] | None = None,
        *,
        trust_remote_code: bool = False,
        **options: Any,  # noqa: ANN401
    ) -> PreTrainedModel:
        """Returns a transformers model whose weights are in shared memory. Changes to them stay in this process.

        `model_class`, such as `AutoModel`, is by default the architecture that the configuration names. `options` are
        those of `from_pretrained`. Code among the model's files runs only with `trust_remote_code`. An adapter
        among them is applied, which needs peft.
        """
        loading.require("torch", "transformers")
        adapter = adapters.choose(self.name, self.files, options)
        state, shared = self._state_dict()
        with self._folder(large_weights_in=("", adapter or "")) as folder:
            model = loading.build_model(folder, self.name, state, model_class, trust_remote_code, options)
            self._warn_if_private(model, state, shared)
            if adapter is not None:
                adapters.apply(model, folder / adapter, self.name, options.get("adapter_name") or "default")
        return model

    def tokenizer(self, kind: type[Any] | None = None, *, trust_remote_code: bool = False, **options: Any) -> Any:  # noqa: ANN401
        """Returns the result of `from_pretrained` of the class `kind`, by default `AutoTokenizer`."""
        with self._folder() as folder:
            hub_name = self._repository or self.name
            return loading.build_tokenizer(
                kind or "AutoTokenizer", folder, self.name, hub_name, trust_remote_code, options
            )

    def processor(self, kind: type[Any] | None = None, *, trust_remote_code: bool = False, **options: Any) -> Any:  # noqa: ANN401
        """Returns the result of `from_pretrained` of the class `kind`, by default `AutoProcessor`."""
        with self._folder() as folder:
            processor = loading.build(kind or "AutoProcessor", folder, self.name, trust_remote_code, options)
        if hasattr(processor, "tokenizer") and loading.name_selects_tokenizer(self._repository or self.name):
            warn(
                f"transformers chooses the tokenizer of {self.name!r} by its name on the hub, which processors "
                "do not get from the store. Its tokens may differ: use tokenizer() for text"
            )
        return processor

    def save(self, folder: str | os.PathLike[str]) -> None:
        """Writes all files into a folder, for programs that need a path. Raises `FileExistsError` if it has any."""
        target = Path(folder).expanduser()
        if target.is_dir() and any(target.iterdir()):
            raise FileExistsError(errno.EEXIST, "The folder is not empty: choose a new one", os.fspath(folder))
        # Without its configuration, an interrupted copy is no model.
        self._write(target, sorted(self.files, key=lambda path: path == CONFIG))

    def _write(self, folder: Path, paths: list[str]) -> None:
        for path in paths:
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_bytes(memoryview(self.files[path]))

    @contextmanager
    def _folder(self, large_weights_in: tuple[str, ...] = ()) -> Iterator[Path]:
        """Writes all files but the main weights into a temporary folder: transformers reads them only by path."""
        with tempfile.TemporaryDirectory(prefix="starstore-model-") as temporary:
            # transformers names the module of custom code after the folder.
            folder = Path(temporary, f"starstore_{self.id}" if self.id.isalnum() else "starstore")
            large = [path for path, file in self.files.items() if len(file) > OTHER_FILE_BYTES_MAX]
            unused = [
                path for path in large if WEIGHT_FILE.search(path) and posixpath.dirname(path) not in large_weights_in
            ]
            self._write(folder, [path for path in self.files if path not in self._weights and path not in unused])
            yield folder

    def _state_dict(self) -> tuple[dict[str, torch.Tensor], set[int]]:
        """Returns all tensors, and the addresses of those that are in shared memory."""
        state: dict[str, torch.Tensor] = {}
        shared = set()
        for path in self._weights:
            key = self.prefix + path
            view = aligned_view(self.files[path], writable=True)
            entries, tied = tensors.describe(view, key)
            found = tensors.torch_tensors(view, entries, tied, key)
            if twice := found.keys() & state.keys():
                raise ModelError(f"two files of {self.name!r} hold the tensor {min(twice)!r}: save the model again")
            # Without a type in the configuration, transformers takes that of the first tensor by name.
            state |= sorted(found.items())
            if self.files[path].in_place:
                shared |= {found[entry.name].data_ptr() for entry in entries if tensors.is_aligned(entry)}
        return state, shared

    def _warn_if_private(self, model: PreTrainedModel, state: dict[str, torch.Tensor], shared: set[int]) -> None:
        parameters = [parameter for parameter in model.parameters() if parameter.device.type == "cpu"]
        total = sum(parameter.nbytes for parameter in parameters)
        private = sum(one.nbytes for one in parameters if one.untyped_storage().data_ptr() not in shared)
        if private <= max(PRIVATE_BYTES_IGNORED, (1 - SHARED_PART_MIN) * total):
            return
        if not all(self.files[path].in_place for path in self._weights):
            reason = (
                "it could not read them in shared memory. That needs a server on this machine, access to its store, "
                "space in it, a key that may read everything, and another transport than tcp"
            )
        elif any(tensor.nbytes and tensor.data_ptr() not in shared for tensor in state.values()):
            reason = "the files are not aligned. To share them, call push(store, NEW_NAME, get(store, name))"
        else:
            reason = "transformers converted or initialized them. Save the model as it is used, and push that"
        warn(f"this process has its own copy of {private:,} of the {total:,} bytes of {self.name!r}, because {reason}")
