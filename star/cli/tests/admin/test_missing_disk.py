"""A start without its disk is no first start, and a journal in memory is a stated choice."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from deployment import STAR, Deployment, eventually
from small_disks import UNSHARE
from times import TIMEOUT

ALONE = "[control]\nbootstrap_wait_ms = 0\n"
ON_DISK = f'{ALONE}[service]\ndirectory = "mnt/star"'
REFUSAL = "was on another file system"


@pytest.fixture(autouse=True)
def _own_records(star: Deployment) -> None:
    star.environment["XDG_STATE_HOME"] = str(star.directory / "state")
    (star.directory / "mnt").mkdir()


def with_disk(star: Deployment, disk: str) -> tuple[str, ...]:
    """Returns the prefix of a command that sees the directory `disk` at `mnt`."""
    if subprocess.run([*UNSHARE, "true"]).returncode:
        pytest.skip("needs user namespaces")
    (star.directory / disk).mkdir(exist_ok=True)
    return (*UNSHARE, "sh", "-c", 'mount --bind "$0" mnt && exec "$@"', disk)


def serve(star: Deployment, names: str, disk: str | None) -> None:
    star.start(names, wrapper=with_disk(star, disk) if disk else ())
    star.await_ready(names)


def stop(star: Deployment, names: str) -> None:
    for name in names:
        star.servers[name].terminate()
    for name in names:
        star.servers[name].wait(TIMEOUT)


def refusal(star: Deployment, *command: str) -> str:
    done = subprocess.run(command, cwd=star.directory, env=star.environment, capture_output=True, timeout=TIMEOUT)
    assert done.returncode == 1, done
    return done.stderr.decode()


def give_up_disk(error: str) -> None:
    """Runs the command that a refusal names."""
    subprocess.run(re.findall("`(rm [^`]*)`", error)[-1], shell=True, check=True)


def write_and_stop(star: Deployment, names: str, disk: str | None, value: str) -> None:
    serve(star, names, disk)
    star.run("put", "owner", value)
    stop(star, names)


def test_a_server_creates_no_cluster_without_its_disk(star: Deployment) -> None:
    star.configure("a", ON_DISK)
    write_and_stop(star, "a", "disk", "alice")
    # The second start finds the files of the first.
    for wrapper in ((), (), with_disk(star, "another")):
        assert REFUSAL in refusal(star, *wrapper, STAR, "serve", "--name", "a")
    serve(star, "a", "disk")
    assert star.run("get", "owner") == b"alice"


def test_removed_data_and_a_disk_that_is_given_up_start_afresh(star: Deployment) -> None:
    star.configure("a", ON_DISK)
    write_and_stop(star, "a", "disk", "alice")
    shutil.rmtree(star.directory / "disk/star")
    serve(star, "a", "disk")
    star.run("get", "owner", code=3)
    stop(star, "a")
    give_up_disk(refusal(star, STAR, "serve", "--name", "a"))
    serve(star, "a", None)


def test_data_moves_to_a_new_disk_and_its_original_under_the_mount_point_is_refused(star: Deployment) -> None:
    star.configure("a", ON_DISK)
    write_and_stop(star, "a", None, "alice")
    shutil.copytree(star.directory / "mnt", star.directory / "disk")
    write_and_stop(star, "a", "disk", "bob")
    assert REFUSAL in refusal(star, STAR, "serve", "--name", "a")


def test_three_servers_create_no_cluster_but_one_rejoins_with_a_new_disk(star: Deployment) -> None:
    star.configure("abc", ON_DISK)
    write_and_stop(star, "abc", "disk", "alice")
    star.start("abc")
    eventually(lambda: any(server.poll() == 1 for server in star.servers.values()))
    assert REFUSAL in star.attempt("status").stdout.decode()
    stop(star, "abc")
    serve(star, "abc", "disk")
    stop(star, "c")
    serve(star, "c", "replacement")
    eventually(lambda: json.loads(star.ask("c", {"type": "GET", "key": "owner"})).get("value"), "alice")


@pytest.mark.parametrize("command", ["up --servers 1", "s3 --single --listen 127.0.0.1:0"])
def test_a_data_directory_is_refused_without_its_disk(star: Deployment, command: str) -> None:
    star.configure("a", ALONE)
    if command.startswith("s3"):
        (star.directory / "config.toml").unlink()
    words = (STAR, *command.split(), "--data", "mnt/star", "--json")
    first = star.spawn(*with_disk(star, "disk"), *words)
    assert first.stdout and first.stdout.readline()
    first.terminate()
    first.wait(TIMEOUT)
    for _ in range(2):
        assert REFUSAL in refusal(star, *words)


@pytest.mark.parametrize("command", ["up --servers 1", "up --base-port {port}", "s3 --single --listen 127.0.0.1:0"])
def test_a_default_data_directory_in_memory_is_refused(star: Deployment, command: str) -> None:
    star.environment["XDG_STATE_HOME"] = star.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
    words = command.format(port=star.reserve().partition(":")[2]).split()
    assert "memory file system" in refusal(star, STAR, *words)


def test_a_default_journal_in_memory_is_refused_and_a_named_one_is_reported(star: Deployment) -> None:
    star.directory = Path(star.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
    star.configure("a", ALONE)
    assert "memory file system" in refusal(star, STAR, "serve", "--name", "a")
    assert not (star.directory / ".star/journal").exists()
    star.start("a", "--set=journal.directory=journal")
    eventually(lambda: star.attempt("status", "--check").returncode, 0)
    health = json.loads(star.run("status", "--json"))["health"]
    assert [(advice["kind"], advice["servers"]) for advice in health["advice"]] == [("journal_in_memory", ["a"])]
    text = star.run("status").decode()
    assert "iB in memory" in text and "on disk" not in text


def test_a_default_control_plane_in_memory_is_refused_beside_a_journal_on_disk(star: Deployment) -> None:
    journal = f"--set=journal.directory={star.enter_context(tempfile.TemporaryDirectory(dir='/var/tmp'))}"
    star.directory = Path(star.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
    star.configure("a", ALONE)
    assert "would lose the client keys" in refusal(star, STAR, "serve", "--name", "a", journal)
    star.start("a", journal, "--set=control.directory=control")
    eventually(lambda: star.attempt("set", "key", "value").returncode, 0)
