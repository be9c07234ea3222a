"""Where a push reads a model: a local folder, the Hugging Face hub, or a revision in a store."""

from __future__ import annotations

import hashlib
import os
from abc import ABC, abstractmethod
from pathlib import Path
from typing import IO

from ..errors import ModelError
from .revision import Revision
from .selection import CONFIG, LOADED_FILE, Selection, select


class Source(ABC):
    """The files of one revision of a model."""

    #: Names the source in messages.
    origin: str
    #: The same id means the same files.
    id: str
    sizes: dict[str, int]
    selection: Selection

    @abstractmethod
    def read(self, path: str, start: int, length: int) -> bytes | memoryview:
        """Returns a range of a file, or less at its end."""

    def size(self, path: str) -> int:
        """Returns the size of a file."""
        return self.sizes[path]

    def check_unchanged(self) -> None:  # noqa: B027
        """Raises `ModelError` if a file has changed since the source was opened."""

    def read_whole(self, path: str) -> bytes:
        """Returns all bytes of a file."""
        return bytes(self.read(path, 0, self.size(path)))

    def _select(self) -> Selection:
        return select(self.origin, self.sizes, self.read_whole)


def read_file(path: Path, start: int, length: int) -> bytes:
    """Returns a range of a local file."""
    with path.open("rb") as file:
        file.seek(start)
        return file.read(length)


def digest(file: IO[bytes]) -> bytes:
    """Returns the SHA-256 of a file."""
    state = hashlib.sha256()
    while block := file.read(1 << 20):
        state.update(block)
    return state.digest()


class Folder(Source):
    """A local folder. Its id is a hash of the chosen files."""

    def __init__(self, folder: Path, known_id: str | None = None) -> None:
        self.folder = folder
        self.origin = f"the folder {str(folder)!r}"
        for path in folder.glob("[!.]*"):
            if LOADED_FILE.search(path.name) and not path.exists():
                raise ModelError(f"{path.name} in {self.origin} is a link to nothing: restore its target, or delete it")
        files = [path for pattern in ("[!.]*", "[!.]*/*") for path in folder.glob(pattern) if path.is_file()]
        self._states = {path.relative_to(folder).as_posix(): self._state(path) for path in files}
        self.sizes = {path: state[0] for path, state in self._states.items() if state}
        self.selection = self._select()
        self.id = known_id or self._hash()

    @staticmethod
    def _state(path: Path) -> tuple[int, ...]:
        try:
            found = path.stat()
        except FileNotFoundError:
            return ()
        return found.st_size, found.st_ino, found.st_mtime_ns

    def _hash(self) -> str:
        state = hashlib.sha256()
        for path in self.selection.paths:
            with (self.folder / path).open("rb") as file:
                state.update(os.fsencode(path) + b"\0" + digest(file))
        return state.hexdigest()[:40]

    def read(self, path: str, start: int, length: int) -> bytes:
        """Returns a range of a file."""
        return read_file(self.folder / path, start, length)

    def check_unchanged(self) -> None:
        """Raises `ModelError` if a file has another size, inode or modification time."""
        for path in self.selection.paths:
            if self._state(self.folder / path) != self._states[path]:
                raise ModelError(f"{path} in {self.origin} changed during the push: push it again when it is complete")


class Hub(Source):
    """One commit of a repository on the hub. A file is downloaded into the hub's cache when it is first read."""

    def __init__(self, repository: str, commit: str, sizes: dict[str, int], token: str | bool | None) -> None:
        self.repository = repository
        self.origin = f"{repository!r} on the hub"
        self.id = commit
        self.sizes = sizes
        self._token = token
        self._downloads: dict[str, Path] = {}
        self.selection = self._select()

    def read(self, path: str, start: int, length: int) -> bytes:
        """Returns a range of a file."""
        return read_file(self._download(path), start, length)

    def size(self, path: str) -> int:
        """Returns the size of the downloaded file. Some mirrors list no sizes."""
        return self._download(path).stat().st_size

    def _download(self, path: str) -> Path:
        from huggingface_hub import hf_hub_download

        if path not in self._downloads:
            try:
                file = hf_hub_download(self.repository, path, revision=self.id, token=self._token)
            except Exception as error:
                raise ModelError(f"cannot download {path} of {self.origin}: {error}") from error
            self._downloads[path] = Path(file)
        return self._downloads[path]


class Stored(Source):
    """A revision that `get` has returned."""

    def __init__(self, revision: Revision) -> None:
        self.files = revision.files
        self.origin = repr(revision.name)
        self.id = revision.id
        self.sizes = {path: len(file) for path, file in self.files.items()}
        self.selection = self._select()

    def read(self, path: str, start: int, length: int) -> memoryview:
        """Returns a range of a file."""
        return memoryview(self.files[path])[start : start + length]


def open_source(source: str | os.PathLike[str] | Revision, revision: str | None, token: str | bool | None) -> Source:
    """Opens a source. As in transformers, a folder that exists takes precedence over a name on the hub."""
    if not isinstance(source, str | os.PathLike | Revision):
        raise TypeError(f"cannot push a {type(source).__name__}: call its save_pretrained(folder), and push the folder")
    if isinstance(source, Revision) or (folder := Path(source).expanduser()).is_dir():
        if revision is not None:
            raise ValueError("revision names a branch, tag or commit on the hub: omit it for other sources")
        return Stored(source) if isinstance(source, Revision) else Folder(folder)
    if not isinstance(source, str) or folder.exists() or source.startswith((".", "/", "~")) or source.count("/") > 1:
        raise ModelError(f"{os.fspath(source)!r} is not a folder: name the one that holds {CONFIG} and the weights")
    return open_hub(source, revision, token)


def open_hub(repository: str, revision: str | None, token: str | bool | None) -> Source:
    """Opens a repository on the hub, or its copy in the cache if the hub is not reachable."""
    try:
        from huggingface_hub import HfApi, errors, try_to_load_from_cache
    except ImportError as error:
        raise ImportError(
            f"{repository!r} is not a folder, and a download from the hub needs: pip install huggingface_hub"
        ) from error
    try:
        info = HfApi().model_info(repository, revision=revision, files_metadata=True, token=token)
    except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError, errors.HFValidationError) as error:
        raise ModelError(
            f"{repository!r} is not a folder, and the hub has no such model or revision. "
            "Check the name; a private or gated model needs `hf auth login` or a token"
        ) from error
    except Exception as error:
        # The exceptions of the hub's HTTP library have no stable base class.
        cached = try_to_load_from_cache(repository, CONFIG, revision=revision)
        if not isinstance(cached, str):
            raise ModelError(f"{repository!r} is not a folder, and the request to the hub failed: {error}") from error
        snapshot = Path(cached).parent
        return Folder(snapshot, known_id=snapshot.name)
    return Hub(repository, info.sha, {file.rfilename: file.size or 0 for file in info.siblings}, token)
