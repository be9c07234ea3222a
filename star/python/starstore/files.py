"""An fsspec file system that exposes objects as files, for libraries such as pandas, pyarrow and dask.

    pandas.read_parquet("star://127.0.0.1:7000/frames/2026.parquet")

A folder is a prefix of keys that ends with `/`. It exists as long as a key has that prefix.
"""

from __future__ import annotations

import io
from typing import Any

from fsspec.spec import AbstractFileSystem

from .client import Client, connect


class StarFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The objects of a cluster as files. `address` is the `host:port` of any of its servers."""

    protocol = "star"
    root_marker = ""
    cachable = True
    # Other processes also write, so cached listings would go stale.
    use_listings_cache = False

    def __init__(self, address: str = "127.0.0.1:7000", timeout: float = 10.0, **options: Any) -> None:  # noqa: ANN401
        super().__init__(address=address, timeout=timeout, **options)
        self.client: Client = connect(address, timeout=timeout)

    @classmethod
    def _strip_protocol(cls, path: str | list[str]) -> Any:  # noqa: ANN401
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        if path.startswith("star://"):
            path = path[len("star://") :].partition("/")[2]
        return path.strip("/")

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, str]:
        address = path.removeprefix("star://").partition("/")[0] if path.startswith("star://") else ""
        return {"address": address} if address else {}

    def unstrip_protocol(self, name: str) -> str:
        """Returns the full URL of a file."""
        return f"star://{self.storage_options.get('address', '127.0.0.1:7000')}/{self._strip_protocol(name)}"

    def _file(self, key: str, size: int) -> dict[str, Any]:
        return {"name": key, "size": size, "type": "file"}

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:  # noqa: ANN401
        """Lists the files and folders in a folder."""
        path = self._strip_protocol(path)
        prefix = f"{path}/" if path else ""
        files, folders = [], set()
        for key in self.client.keys(prefix):
            name, slash, _ = key[len(prefix) :].partition("/")
            if slash:
                folders.add(prefix + name)
            else:
                files.append(key)
        if not files and not folders:
            files = [path] if path and path in self.client else []
            if not files and path:
                raise FileNotFoundError(path)
        if not detail:
            return sorted([*files, *folders])
        found = [{"name": name, "size": 0, "type": "directory"} for name in folders]
        for key in files:
            one = self.client.get(key)
            if one is not None:
                found.append(self._file(key, len(one)))
        return sorted(found, key=lambda one: str(one["name"]))

    def info(self, path: str, **options: Any) -> dict[str, Any]:  # noqa: ANN401
        """Returns the name, size and type of a file or folder."""
        path = self._strip_protocol(path)
        found = self.client.get(path) if path else None
        if found is not None:
            return self._file(path, len(found))
        if not path or next(self.client.keys(f"{path}/"), None) is not None:
            return {"name": path, "size": 0, "type": "directory"}
        raise FileNotFoundError(path)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **options: Any) -> bytes:  # noqa: ANN401
        """Returns the bytes of a file, or the range from `start` to `end`."""
        found = self.client.get(self._strip_protocol(path))
        if found is None:
            raise FileNotFoundError(path)
        return bytes(memoryview(found)[start:end])

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:  # noqa: ANN401
        """Writes a file."""
        self.client.set(self._strip_protocol(path), value, if_absent=mode == "create")

    def rm_file(self, path: str) -> None:
        """Removes a file."""
        if not self.client.delete(self._strip_protocol(path)):
            raise FileNotFoundError(path)

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes files, and with `recursive` also the contents of folders."""
        for one in self.expand_path(path, recursive=recursive, maxdepth=maxdepth):
            # A folder has no key: it disappears with its last file.
            if not self.client.delete(one) and not recursive:
                raise IsADirectoryError(f"{one!r} is a folder: use recursive=True")

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:  # noqa: ANN401
        """Copies a file."""
        found = self.client.get(self._strip_protocol(path1))
        if found is None:
            if not self.isdir(path1):
                raise FileNotFoundError(path1)
            return
        self.client.set(self._strip_protocol(path2), found)

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:  # noqa: ANN401
        """Does nothing: folders exist implicitly."""

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Does nothing: folders exist implicitly."""

    def rmdir(self, path: str) -> None:
        """Does nothing: folders exist implicitly."""

    def _open(self, path: str, mode: str = "rb", **options: Any) -> Any:  # noqa: ANN401
        key = self._strip_protocol(path)
        if mode == "rb":
            found = self.client.get(key)
            if found is None:
                raise FileNotFoundError(path)
            return ObjectFile(memoryview(found))
        if mode not in ("wb", "xb"):
            raise ValueError(f"unsupported mode {mode!r}: objects are read or written whole; use rb, wb or xb")
        return NewFile(self.client, key, is_new=mode == "xb")


class ObjectFile(io.RawIOBase):
    """A read-only file that is backed by an object's memory."""

    def __init__(self, view: memoryview) -> None:
        self.view = view
        self.at = 0
        self.size = len(view)

    def readable(self) -> bool:
        """Returns `True`."""
        return True

    def seekable(self) -> bool:
        """Returns `True`."""
        return True

    def tell(self) -> int:
        """Returns the current position."""
        return self.at

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Changes the position, and returns the new one."""
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self.at, io.SEEK_END: self.size}[whence]
        if start + offset < 0:
            raise ValueError("negative seek position")
        self.at = start + offset
        return self.at

    def readinto(self, target: Any) -> int:  # noqa: ANN401
        """Copies the next bytes into `target`, and returns their number."""
        part = self.view[self.at : self.at + len(target)]
        target[: len(part)] = part
        self.at += len(part)
        return len(part)


class NewFile(io.BytesIO):
    """A buffered file that is stored as an object when it is closed. An exception in a `with` block discards it."""

    def __init__(self, client: Client, key: str, *, is_new: bool) -> None:
        super().__init__()
        self.client, self.key, self.is_new = client, key, is_new

    def __exit__(self, *error: object) -> None:
        if error[0] is not None:
            super().close()
        self.close()

    def close(self) -> None:
        """Writes the object."""
        if not self.closed:
            try:
                self.client.set(self.key, self.getbuffer(), if_absent=self.is_new)
            finally:
                super().close()
