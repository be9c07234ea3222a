"""Two of three servers start from older copies. Once the third has proved that, no server serves."""

from __future__ import annotations

import json
import os
import shutil

import pytest
from deployment import Deployment, eventually
from times import TIMEOUT


def stop(star: Deployment, names: str) -> None:
    for name in names:
        star.servers[name].terminate()
    for name in names:
        star.servers[name].wait(TIMEOUT)


def read(star: Deployment, name: str) -> object:
    try:
        return json.loads(star.ask(name, {"type": "GET", "key": "day"})).get("value")
    except OSError:
        return None


def await_healthy(star: Deployment) -> None:
    eventually(lambda: star.attempt("status").stdout.startswith(b"All is well"))


def start_older_majority(
    star: Deployment, restarts: bool = False, keeps_running: bool = False, changes_views: bool = False
) -> None:
    """Leaves a and b serving "yesterday". Server c has "today", and is killed, or paused if it `keeps_running`.

    With `restarts` or `changes_views` after the copy, the control plane is older too, and not only the logs.
    """
    star.configure("abc", 'stars = 2\n[service]\ndirectory = "data"')
    star.start("abc")
    await_healthy(star)
    star.run("put", "day", "yesterday")
    for name in "abc":
        star.pause(name)
        os.waitpid(star.servers[name].pid, os.WUNTRACED)
    shutil.copytree(star.directory / "data", star.directory / "copy")
    for name in "abc":
        star.resume(name)
    if restarts:
        stop(star, "abc")
        star.start("abc")
    if changes_views:
        stop(star, "b")
        star.start("b")
    await_healthy(star)
    star.run("put", "day", "today")
    star.run("put", "day", "today")  # A journal records a commit with the next write.
    (star.pause if keeps_running else star.kill)("c")
    for name in "ab":
        star.kill(name)
    for path in (f"{kind}/star/{name}" for kind in ("journal", "control") for name in "ab"):
        shutil.rmtree(star.directory / "data" / path)
        shutil.copytree(star.directory / "copy" / path, star.directory / "data" / path)
    star.start("ab")
    eventually(lambda: [read(star, name) for name in "ab"], ["yesterday"] * 2)


def await_proof(star: Deployment) -> None:
    eventually(lambda: b"did not start from an older copy" in star.attempt("status").stdout.partition(b"\n")[0])
    eventually(lambda: [read(star, name) for name in "abc"], [None] * 3)
    star.run("status", "--check", code=1)
    # This client tries the mapped store first.
    star.run("get", "day", "--timeout", "2s", code=1)
    assert json.loads(star.ask("a", {"type": "SET", "key": "other", "value": "v"}))["status"] == "ERROR"


@pytest.mark.parametrize("keeps_running", [False, True])
def test_a_proof_stops_all_servers_until_the_newer_data_is_recovered(star: Deployment, keeps_running: bool) -> None:
    start_older_majority(star, restarts=True, keeps_running=keeps_running)
    (star.resume if keeps_running else star.start)("c")
    await_proof(star)
    stop(star, "abc")
    star.run("server", "recover", "--name", "c", "--others-stopped")
    star.start("c")
    eventually(lambda: read(star, "c"), "today")


@pytest.mark.parametrize("changes_views", [False, True])
def test_a_running_server_refuses_older_servers_that_have_passed_its_epochs(
    star: Deployment, changes_views: bool
) -> None:
    start_older_majority(star, keeps_running=True, changes_views=changes_views)
    # These changes take the revision and the epochs beyond all that c has seen.
    star.run("server", "settings", "--min-copies", "1")
    for _ in range(3):
        star.run("server", "drain", "b", "--no-wait")
        eventually(lambda: read(star, "b"), None)
        star.run("server", "drain", "b", "--undo")
        eventually(lambda: read(star, "b"), "yesterday")
    star.resume("c")
    await_proof(star)


def test_a_proof_outlasts_its_server_and_a_restart_until_the_loss_is_accepted(star: Deployment) -> None:
    start_older_majority(star)
    star.start("c")
    await_proof(star)
    stop(star, "abc")
    star.start("ab")
    await_proof(star)
    star.start("c", "--lose-objects")
    eventually(lambda: [read(star, name) for name in "abc"], ["yesterday"] * 3)


@pytest.mark.planted
def test_without_the_proof_the_older_value_is_still_served(star: Deployment) -> None:
    star.environment["STAR_PLANTED_BUG"] = "rollback-ignored"
    start_older_majority(star)
    star.start("c")
    assert star.servers["c"].wait(TIMEOUT) == 1
    eventually(lambda: read(star, "a"), "yesterday")
