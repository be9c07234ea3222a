"""A seeded test that interleaves and interrupts changes at every call of the store, as if none of them had the lock."""

from __future__ import annotations

import random
import threading
import uuid
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path

import pytest
from test_cache import Server
from test_model_parts import add, weights
from test_revisions import server  # noqa: F401
from times import TIMEOUT

import starstore
from starstore import huggingface
from starstore.huggingface import change, history, manifest, upload

CALLS = ("get", "stat", "set", "delete", "delete_prefix", "page", "_scan_page", "writer", "_share_chunks")
WRITES = {"set", "delete", "delete_prefix", "writer", "_share_chunks"}
LONG = [pytest.mark.soak, pytest.mark.timeout(1800)]


class Killed(BaseException):
    """Ends a change, whose later calls all fail."""


class Actor:
    """One change in a thread, which makes one call of the store for each `step`."""

    def __init__(self, address: str, action: Callable[[starstore.Client], object]) -> None:
        self.next_call: str | None = None
        self.error: BaseException | None = None
        self._fault: str | None = None
        self._may_run = threading.Semaphore(0)
        self._has_paused = threading.Semaphore(0)
        store = starstore.connect(address, timeout=TIMEOUT)
        for call in CALLS:
            setattr(store, call, partial(self._call, call, getattr(store, call)))
        threading.Thread(target=self._run, args=(action, store), daemon=True).start()
        self._has_paused.acquire()

    def step(self, fault: str | None) -> None:
        self._fault = fault
        self._may_run.release()
        self._has_paused.acquire()

    def _call(self, call: str, method: Callable[..., object], *arguments: object, **options: object) -> object:
        if self._fault != "kill":
            self.next_call = call
            self._has_paused.release()
            self._may_run.acquire()
        if self._fault == "kill":
            raise Killed
        if self._fault == "lost request":
            raise starstore.UnavailableError
        result = method(*arguments, **options)
        if self._fault == "lost response":
            raise starstore.UnavailableError
        return result

    def _run(self, action: Callable[[starstore.Client], object], store: starstore.Client) -> None:
        try:
            with suppress(Killed, starstore.UnavailableError, starstore.ConflictError, KeyError):
                action(store)
        except BaseException as error:
            # A rollback finds that a concurrent change has dropped its files.
            if "were deleted or overwritten" not in str(error):
                self.error = error
        store.close()
        self.next_call = None
        self._has_paused.release()


class Simulation:
    def __init__(self, server: Server, folder: Path, seed: int) -> None:  # noqa: F811
        self.server = server
        self.store = server.writer
        self.random = random.Random(seed)
        self.name = f"races/{uuid.uuid4().hex}"
        # They have the same weights, which plain folders reuse.
        self.folders = [
            add(folder / str(number), {"config.json": b'{"number": %d}' % number, "model.safetensors": weights(1)})
            for number in range(5)
        ]

    def new_actor(self) -> Actor:
        folder = self.random.choice(self.folders[1:])
        keep = self.random.choice([None, 1, 2, 2, 3])
        push = partial(huggingface.push, source=folder, keep=keep, reduce_history=True)
        weighted: dict[Callable[..., object], int] = {
            push: 16,
            partial(push, all_files=True): 6,
            huggingface.rollback: 8,
            huggingface.delete: 2,
        }
        action = self.random.choices(list(weighted), list(weighted.values()))[0]
        return Actor(self.server.address, lambda store: action(store, self.name))

    def run(self, changes: int) -> None:
        actors: list[Actor] = []
        try:
            while changes or actors:
                if changes and (not actors or (len(actors) < 3 and self.random.random() < 0.7)):
                    actor = self.new_actor()
                    actors.append(actor)
                    changes -= 1
                else:
                    actor = self.random.choice(actors)
                self.take_turn(actor)
                if actor.next_call is None:
                    assert actor.error is None, repr(actor.error)
                    actors.remove(actor)
        finally:
            for actor in actors:
                if actor.next_call:
                    actor.step("kill")
        self.check_end()

    def take_turn(self, actor: Actor) -> None:
        """Runs a change to its end, or until it is suspended. Most races need one whole change within another."""
        suspension = self.random.choice([0, 0.15])
        while (call := actor.next_call) is not None:
            faults = [None, "kill", "lost request", "lost response"]
            actor.step(self.random.choices(faults, [50 if call in WRITES else 400, 1, 1, 1])[0])
            if call in WRITES:
                self.check_kept()
            if self.random.random() < (suspension if actor.next_call in WRITES | {"page"} else suspension / 8):
                return

    def check_kept(self) -> None:
        for one in history.read_state(self.store, self.name).kept:
            assert upload.is_intact(self.store, self.name, one), "a kept revision lacks files"

    def check_end(self) -> None:
        """Checks that the next push keeps the revisions, and deletes all other files."""
        before = [one.id for one in huggingface.revisions(self.store, self.name)]
        pushed = huggingface.push(self.store, self.name, self.folders[0], keep=3)
        after = [one.id for one in huggingface.revisions(self.store, self.name)]
        assert after == [pushed, *before[:2]]
        for revision in after:
            assert huggingface.get(self.store, self.name, revision).files["model.safetensors"]
        kept = history.read_state(self.store, self.name).kept
        used = {"manifest", "history", *(one.location(path) for one in kept for path in one.sizes)}
        assert set(self.store.keys(self.name)) == {manifest.key_of(self.name, location) for location in used}


def delete_after_reading(store: starstore.Client, name: str) -> None:
    state = history.read_state(store, name)
    change._delete_unused(store, name, list(store.keys(manifest.key_of(name, ""))), state)


@pytest.mark.filterwarnings("ignore:.*was rolled back")
@pytest.mark.parametrize(
    ("seeds", "has_planted_bug"),
    [(range(8), False), (range(200), True), pytest.param(range(8, 300), False, marks=LONG)],
)
def test_no_interleaving_loses_a_kept_revision(
    server: Server,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    seeds: range,
    has_planted_bug: bool,
) -> None:
    monkeypatch.setattr(huggingface.write, "locked", lambda *_: nullcontext())
    if has_planted_bug:
        monkeypatch.setattr(change, "delete_unused_files", delete_after_reading)
    with pytest.raises(AssertionError, match="lacks files") if has_planted_bug else nullcontext():
        for seed in seeds:
            print("seed", seed)
            Simulation(server, tmp_path, seed).run(changes=12)
