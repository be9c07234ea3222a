"""Reads a model from the Hugging Face hub, or from the hub's cache on this machine."""

from __future__ import annotations

import errno
import logging
import re
import uuid
from pathlib import Path

from ..errors import ModelError
from .plain import PIPELINE
from .selection import ADAPTER_CONFIG, CONFIG, is_safe_path
from .sources import Folder, Source, read_file

COMMIT = re.compile(r"[0-9a-f]{40}")
#: Failures of a download that are not the hub's.
LOCAL_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EACCES, errno.EROFS)

_log = logging.getLogger("starstore")


class HubUnavailableError(ModelError):
    """The hub gave no answer, or this process is offline."""

    #: The commit and the path of a file whose download has failed.
    file: tuple[str, str] | None = None


class Hub(Source):
    """One commit of a repository on the hub. A file is downloaded into the hub's cache when it is first read."""

    def __init__(
        self, repository: str, commit: str, sizes: dict[str, int], token: str | bool | None, all_files: bool
    ) -> None:
        self.all_files = all_files
        self.repository = repository
        self.origin = f"{repository!r} on the hub"
        self.id = commit
        self.sizes = sizes
        self._token = token
        self._downloads: dict[str, Path] = {}
        self.selection = self._select(self._is_plain())

    def read(self, path: str, start: int, length: int) -> bytes:
        """Returns a range of a file."""
        return read_file(self._download(path), start, length)

    def size(self, path: str) -> int:
        """Returns the size of the downloaded file. Some mirrors list no sizes."""
        return self._download(path).stat().st_size

    def record_in_cache(self, revision: str) -> None:
        """Points a branch or tag in the cache to this commit, if its files are there. A download by commit does not."""
        is_downloaded = self._downloads.keys() >= set(self.selection.paths)
        if not is_downloaded or self.id.startswith(revision) or not is_safe_path(revision):
            return
        path = self.selection.paths[0]
        repository = self._download(path).parents[2 + path.count("/")]
        reference, temporary = repository / "refs" / revision, repository / f".{uuid.uuid4().hex}"
        try:
            reference.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_text(self.id)
            temporary.replace(reference)
        except OSError as error:
            _log.warning("cannot record the newest commit of %r in the hub's cache: %s", self.repository, error)

    def _download(self, path: str) -> Path:
        from huggingface_hub import hf_hub_download

        if path not in self._downloads:
            try:
                file = hf_hub_download(self.repository, path, revision=self.id, token=self._token)
            except Exception as error:
                status = getattr(getattr(error, "response", None), "status_code", None)
                is_lasting = status in (401, 403, 404) or getattr(error, "errno", None) in LOCAL_ERRORS
                # The hub's client reports some refusals as a missing connection, with the answer as the cause.
                cause = f" The cause: {error.__cause__}" if error.__cause__ else ""
                message = f"cannot download {path} of {self.origin}: {error}{cause}"
                if is_lasting:
                    raise ModelError(message) from error
                outage = HubUnavailableError(message)
                outage.file = self.id, path
                raise outage from error
            self._downloads[path] = Path(file)
        return self._downloads[path]


def open_hub(repository: str, revision: str | None, token: str | bool | None, all_files: bool) -> Hub:
    """Asks the hub which commit a revision is now."""
    try:
        from huggingface_hub import HfApi, errors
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
        raise HubUnavailableError(
            f"{repository!r} is not a folder, and the request to the hub failed: {error}"
        ) from error
    return Hub(repository, info.sha, {file.rfilename: file.size or 0 for file in info.siblings}, token, all_files)


def cached_snapshot(repository: str, revision: str | None) -> Path | None:
    """Returns the folder of a revision in the hub's cache on this machine."""
    from huggingface_hub import try_to_load_from_cache

    found = (try_to_load_from_cache(repository, path, revision=revision) for path in (CONFIG, ADAPTER_CONFIG, PIPELINE))
    return next((Path(one).parent for one in found if isinstance(one, str)), None)


def open_cache(repository: str, revision: str | None, all_files: bool) -> Source | None:
    """Opens the files that this machine has downloaded. They may be only some, and those of a branch may be old."""
    snapshot = cached_snapshot(repository, revision)
    if snapshot is None:
        return None
    files = Folder(snapshot, all_files, known_id=snapshot.name)
    files.repository = repository
    return files
