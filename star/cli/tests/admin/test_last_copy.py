"""No command removes the last intact copy of an object, and a removal stays."""

from __future__ import annotations

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from deployment import STAR, Deployment, eventually
from times import TIMEOUT

# More than the store holds, so that some values are only on disk.
VALUES = {f"key{number}": f"{number:04}" * 30_000 for number in range(60)}
SMALL_STORE = 'stars = 2\n[store]\ncapacity_bytes = "4 MiB"\n[limits]\nvalue_bytes_max = "1 MiB"'


def summary(star: Deployment) -> str:
    return star.attempt("status").stdout.decode().partition("\n")[0]


def await_healthy(star: Deployment) -> None:
    eventually(lambda: summary(star).startswith("All is well"))


def refusal(star: Deployment, *arguments: str) -> str:
    done = star.attempt("server", *arguments)
    assert done.returncode == 1, done
    return done.stderr.decode()


def servers(star: Deployment) -> dict[str, Any]:
    return {server["name"]: server for server in json.loads(star.run("server", "list", "--json"))["servers"]}


def stop(star: Deployment, name: str) -> None:
    star.servers[name].terminate()
    star.servers[name].wait(TIMEOUT)


def make_witness(star: Deployment, name: str) -> None:
    config = star.directory / "config.toml"
    config.write_text(config.read_text().replace(f'name = "{name}",', f'name = "{name}", witness = true,'))


def start_on_disk(star: Deployment, name: str) -> None:
    (star.directory / f"disk-{name}").mkdir(exist_ok=True)
    star.start(name, f'--set=journal.data_directories=["{star.directory}/disk-{name}"]')


def start_two_copies(star: Deployment, witnesses: str = "w") -> None:
    """Starts a and b with `VALUES` on their data disks."""
    star.configure("ab" + witnesses, SMALL_STORE)
    for name in witnesses:
        make_witness(star, name)
    star.start(witnesses)
    for name in "ab":
        start_on_disk(star, name)
    await_healthy(star)
    for key, value in VALUES.items():
        eventually(lambda: b'"OK"' in star.ask("a", {"type": "PUT", "key": key, "value": value}))  # noqa: B023


def rot(star: Deployment) -> None:
    """Damages every value on the disk of a, which has the only local copy of the evicted ones."""
    for path in filter(Path.is_file, star.directory.glob("disk-a/**/*")):
        content = path.read_bytes()
        with path.open("r+b") as file:
            for at in (content.find(value[:4000].encode()) for value in VALUES.values()):
                if at >= 0:
                    file.seek(at + 2000)
                    file.write(b"rot")


def read(star: Deployment, name: str, key: str) -> dict[str, Any]:
    return dict(json.loads(star.ask(name, {"type": "GET", "key": key})))


def find_rot_while_b_is_down(star: Deployment) -> None:
    stop(star, "b")
    rot(star)
    eventually(lambda: any("damaged on the disk of a" in str(read(star, "a", key)) for key in VALUES))
    eventually(lambda: summary(star).startswith("Degraded: b is down with what may be the last intact copy"))


def await_repair(star: Deployment, names: str) -> None:
    def is_intact(key: str) -> bool:
        try:
            return any(read(star, name, key).get("value") == VALUES[key] for name in names)
        except ConnectionRefusedError:  # The returning server does not listen yet.
            return False

    eventually(lambda: all(map(is_intact, VALUES)))


@pytest.mark.parametrize("replicas", ["0", "1"])
def test_the_last_intact_copy_is_not_given_up(star: Deployment, replicas: str) -> None:
    start_two_copies(star)
    find_rot_while_b_is_down(star)
    assert b"server remove" not in star.run("status")
    assert "last intact copy" in refusal(star, "drain", "b")
    assert "star server remove b --lose-objects" in refusal(star, "remove", "b")
    assert servers(star)["b"]["standing"] != "draining"
    # With one replica, b is no member any more, and must still keep and supply its values.
    star.run("server", "settings", "--replicas", replicas)
    start_on_disk(star, "b")
    eventually(lambda: servers(star)["b"]["lease"])
    await_repair(star, "ab")


def test_a_drained_server_with_the_last_intact_copy_becomes_no_witness(star: Deployment) -> None:
    start_two_copies(star, "wx")
    star.run("server", "drain", "b")
    find_rot_while_b_is_down(star)
    assert "last intact copy" in refusal(star, "remove", "b")
    make_witness(star, "b")
    star.start("b")
    assert star.servers["b"].wait(TIMEOUT) == 1
    assert not servers(star)["b"]["witness"]


def test_a_drain_repairs_damage_that_no_read_has_found(star: Deployment) -> None:
    start_two_copies(star)
    rot(star)
    star.run("server", "drain", "b")
    star.kill("b")
    shutil.rmtree(star.directory / "disk-b")
    await_repair(star, "a")


@pytest.mark.parametrize("command", ["remove", "drain"])
def test_a_stopped_server_is_not_given_up_over_damage_that_no_read_has_found(star: Deployment, command: str) -> None:
    start_two_copies(star)
    stop(star, "b")
    rot(star)
    assert "last intact copy" in refusal(star, command, "b")
    start_on_disk(star, "b")
    await_repair(star, "ab")


def test_a_stopped_server_is_removed_once_the_only_other_copy_is_read(star: Deployment) -> None:
    start_two_copies(star)
    stop(star, "b")
    done = star.attempt("server", "remove", "b")
    assert done.returncode == 0 and b"reading the objects" in done.stderr, done


def test_the_status_advises_no_undoing_of_a_removal_while_the_cluster_is_down(star: Deployment) -> None:
    star.configure("abc", "stars = 2")
    star.start("abc")
    await_healthy(star)
    stop(star, "c")
    star.run("server", "remove", "c")
    star.start("c")
    assert star.servers["c"].wait(TIMEOUT) == 1
    for name in "ab":
        stop(star, name)
    assert "start the servers" in summary(star)


@pytest.mark.parametrize(("replicas", "rule"), [(0, "minimum number of copies is 2"), (2, "cluster.replicas is 2")])
def test_of_two_drains_at_once_only_one_begins(star: Deployment, replicas: int, rule: str) -> None:
    star.configure("abc", f"stars = 2\nreplicas = {replicas}")
    star.start("abc")
    await_healthy(star)
    with ThreadPoolExecutor() as pool:
        drains = sorted(
            pool.map(lambda name: star.attempt("server", "drain", name), "bc"), key=lambda it: it.returncode
        )
    assert [drain.returncode for drain in drains] == [0, 1]
    assert rule in drains[1].stderr.decode()
    assert sorted(server["standing"] for server in servers(star).values()) == ["active", "active", "draining"]


@pytest.mark.parametrize("bug", ["", "removal-forgotten"])
@pytest.mark.planted
def test_a_removed_server_returns_only_by_name(star: Deployment, bug: str) -> None:
    star.configure("abcd", "stars = 2")
    star.environment["STAR_PLANTED_BUG"] = bug
    star.start("abcd")
    await_healthy(star)
    stop(star, "d")
    star.run("server", "remove", "d")
    star.start("d")
    if not bug:
        assert star.servers["d"].wait(TIMEOUT) == 1
        assert "d" not in servers(star)
        star.spawn(STAR, "server", "add", "d", "--connect", star.addrs["a"], "--set=admin.listen=off")
    eventually(lambda: servers(star).get("d", {}).get("views"), 2)
