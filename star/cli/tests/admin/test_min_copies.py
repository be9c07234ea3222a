"""A write is acknowledged only with the minimum number of copies."""

from __future__ import annotations

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from deployment import Deployment, eventually, program
from times import LONG_LEASE_MS, TIMEOUT

ON_DISK = '[service]\ndirectory = "data"'


def status(star: Deployment) -> Any:  # noqa: ANN401
    return json.loads(star.attempt("status", "--json").stdout)


def kinds(star: Deployment, part: str) -> list[str]:
    return [one["kind"] for one in status(star)["health"].get(part, [])]


def ask(star: Deployment, name: str, **message: object) -> Any:  # noqa: ANN401
    return json.loads(star.ask(name, message))


def start(
    star: Deployment, names: str, settings: str, on_redis: bool = False, lease_ms: int = LONG_LEASE_MS, shards: int = 1
) -> None:
    """Starts a cluster. With Redis, its control plane outlasts any number of servers."""
    if on_redis:
        host, port = star.reserve().split(":")
        star.spawn(program("redis-server"), "--bind", host, "--port", port, "--save", "", "--logfile", "redis.log")
        settings += f'\n[control]\nbackend = "redis"\nredis_url = "redis://{host}:{port}/0"'
    star.configure(names, f"stars = {shards}\n{settings}\n{ON_DISK}", lease_ms)
    star.start(names)
    star.run("status", "--check", "--wait", f"{TIMEOUT}s")
    star.run("set", "early", "all have it")


def stop(star: Deployment, name: str) -> None:
    star.servers[name].terminate()
    assert star.servers[name].wait(TIMEOUT) == 0


def destroy(star: Deployment, name: str) -> None:
    """Kills a server, and deletes its journal and its store."""
    star.kill(name)
    shutil.rmtree(star.directory / "data/journal/star" / name)
    for path in Path(star.environment["STAR_STORE__DIRECTORY"], "star").glob(f"{name}*"):
        path.unlink()


def remove(star: Deployment, name: str) -> str:
    """Removes a dead server, and returns what the command prints."""
    attempts = []

    def succeeds() -> bool:
        attempts.append(star.attempt("server", "remove", name, "--lose-objects"))
        return attempts[-1].returncode == 0

    eventually(succeeds)
    return attempts[-1].stdout.decode()


def is_scanning(star: Deployment, name: str) -> bool:
    """Returns whether a server has applied some parts of a scan of the first shard, but not all."""
    try:
        shards = ask(star, name, type="STATUS").get("server", {}).get("stars", [])
    except ConnectionError:
        return False
    return bool(shards and shards[0]["objects_scanned"])


def test_writes_fail_below_the_minimum_and_continue_with_the_copy_on_redis(star: Deployment) -> None:
    start(star, "abc", "", on_redis=True)
    assert status(star)["health"]["servers_may_fail"] == 1
    stop(star, "c")
    star.run("set", "two", "copies")
    stop(star, "b")

    refusal = ask(star, "a", type="SET", key="late", value="v")
    assert (refusal["code"], refusal["retry"]) == ("NOT_SERVING", True)
    assert "a write needs 2 copies" in str(refusal)
    assert b"a write needs 2 copies" in star.attempt("set", "late", "v", "--timeout", "2s").stderr
    assert ask(star, "a", type="GET", key="two")["value"] == "copies"
    assert ask(star, "a", type="GET", key="late")["status"] == "NOT_FOUND"
    assert "below the minimum of 2 copies, so writes fail" in status(star)["health"]["summary"]
    assert "start or repair b and c" in status(star)["health"]["summary"]

    star.run("server", "settings", "--min-copies", "4", code=2)
    star.run("server", "settings", "--min-copies", "1")
    star.run("set", "late", "one copy")
    assert "one_copy" in kinds(star, "advice")
    star.run("server", "settings", "--min-copies", "2")
    eventually(lambda: "below_min_copies" in kinds(star, "problems"))
    star.start("c")
    star.run("set", "late", "two copies", "--timeout", f"{TIMEOUT}s")


@pytest.mark.timed
def test_a_stopped_server_has_every_acknowledged_write_on_redis(star: Deployment) -> None:
    start(star, "abc", "", on_redis=True, lease_ms=1500)
    stop(star, "c")
    acknowledged: list[str] = []

    def write(writer: int) -> None:
        while star.servers["b"].poll() is None or not acknowledged:
            key = f"{writer}-{len(acknowledged)}"
            if ask(star, "a", type="SET", key=key, value="v")["status"] == "OK":
                acknowledged.append(key)

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write, writer) for writer in range(4)]
        try:
            eventually(lambda: len(acknowledged) > 50)
        finally:
            stop(star, "b")
        for writer in writers:
            writer.result()
    destroy(star, "a")

    star.start("b")
    remove(star, "a")
    star.run("get", "early", "--timeout", f"{TIMEOUT}s")
    assert [key for key in acknowledged if ask(star, "b", type="GET", key=key)["status"] != "OK"] == []


@pytest.mark.timed
def test_the_only_holder_is_lost_during_the_catch_up_of_the_second_copy_on_redis(star: Deployment) -> None:
    # The source remembers so few changes that the learner must scan, and the rate delays each part by seconds.
    settings = '[replication]\nsessions_max = 2\ncopy_bytes_per_second = "64 KiB"'
    start(star, "abc", settings, on_redis=True, lease_ms=3000)
    stop(star, "c")
    holder = status(star)["stars"][0]["leader"]
    second = "b" if holder == "a" else "a"
    acknowledged = {f"key-{number}": f"value {number}" for number in range(50)}
    for key, value in acknowledged.items():
        assert ask(star, holder, type="SET", key=key, value=value)["status"] == "OK"
    star.kill(second)
    with ThreadPoolExecutor(6) as pool:
        unacknowledged = pool.map(lambda key: ask(star, holder, type="SET", key=key, value="v" * 500_000), "012345")
        assert "OK" not in [response["status"] for response in unacknowledged]

    star.start(second)
    eventually(lambda: is_scanning(star, second))
    destroy(star, holder)
    printed = remove(star, holder)

    star.run("get", "early", "--timeout", f"{TIMEOUT}s")
    assert {key: ask(star, second, type="GET", key=key).get("value") for key in acknowledged} == acknowledged
    assert "are lost" not in printed


@pytest.mark.timed
def test_a_removal_after_a_full_stop_waits_only_for_the_second_copy_on_redis(star: Deployment) -> None:
    start(star, "abc", "", on_redis=True, lease_ms=1500, shards=4)
    stop(star, "c")
    star.run("set", "early", "two have it")
    stop(star, "b")
    destroy(star, "a")

    star.start("c")
    printed = remove(star, "a")
    assert "wait for b" in printed
    assert "are lost" not in printed
    star.start("b")
    assert star.run("get", "early", "--timeout", f"{TIMEOUT}s") == b"two have it"
    # Three of the shards never had a write.
    for number in range(20):
        star.run("set", f"late-{number}", "v", "--timeout", f"{TIMEOUT}s")


def test_an_orderly_stop_waits_for_a_spare_to_copy(star: Deployment) -> None:
    start(star, "abcde", "replicas = 3")
    first, second, third = status(star)["stars"][0]["members"]
    stop(star, third)
    stop(star, second)
    view = status(star)["stars"][0]
    holders = set(view["members"]) - set(view.get("joining", []))
    assert first in holders
    assert len(holders - {second}) >= 2
    star.run("set", "late", "two copies")


def test_an_explicit_minimum_holds_at_every_origin_and_objects_still_expire(star: Deployment) -> None:
    start(star, "abc", "[replication]\nmin_copies = 3")
    star.run("put", "brief", "v", "--ttl", "2s")
    stop(star, "c")
    for name in "ab":
        assert "a write needs 3 copies" in str(ask(star, name, type="SET", key="late", value="v"))
    eventually(lambda: [ask(star, name, type="GET", key="brief")["status"] for name in "ab"], ["NOT_FOUND"] * 2)
    star.start("c")
    star.run("set", "late", "three copies", "--timeout", f"{TIMEOUT}s")
