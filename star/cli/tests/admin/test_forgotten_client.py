"""Tests clients that the servers forget: by eviction, or by a restart without a journal."""

from __future__ import annotations

import json
import shutil
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import pytest
import starstore
from deployment import Deployment
from times import TIMEOUT, wait_until

VALUE = bytes(10_000)

# Release 0.3.0 wrote these files, with and without a journal. Three clients evicted each other until their ids,
# and the stored bound, had the largest value. It then refused most new clients.
FAR_AHEAD = Path(__file__).parents[1] / "data/client-ids-far-ahead.tar.xz"
BOOT_ID_AT = 17 * 8


def has_stopped(pid: int) -> bool:
    """SIGSTOP reaches the threads one after another."""
    try:
        return all("State:\tT" in status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status"))
    except (FileNotFoundError, ProcessLookupError):
        return False


def unread_bytes(addr: str) -> int:
    """Returns the longest receive queue among the sockets of a server."""
    port = f":{int(addr.rpartition(':')[2]):04X}"
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return max((int(row[4].partition(":")[2], 16) for row in rows if row[1].endswith(port)), default=0)


def test_a_restart_without_a_journal_fails_only_the_write_in_flight(star: Deployment) -> None:
    def restart() -> None:
        star.kill("a")
        star.start("a")
        star.await_ready("a")

    star.configure("a", '[journal]\nsync = "off"')
    star.start("a")
    star.await_ready("a")
    with starstore.connect(star.addrs["a"], timeout=TIMEOUT, transport="tcp") as store, ThreadPoolExecutor() as pool:
        assert store.set("k", b"before") == 1
        restart()
        assert store.set("k", b"after") == 2

        star.pause("a")
        wait_until(lambda: has_stopped(star.servers["a"].pid))
        write = pool.submit(store.set, "k", VALUE)
        wait_until(lambda: unread_bytes(star.addrs["a"]) >= len(VALUE))
        restart()
        with pytest.raises(starstore.UnavailableError, match=r"FORGOTTEN.*read the key"):
            write.result()
        assert store["k"] == b"after" and store.set("k", b"later") == 3


def test_evicted_clients_of_all_kinds_apply_each_write_once(star: Deployment) -> None:
    star.configure("abc", 'stars = 4\n[replication]\nsessions_max = 2\n[journal]\nsync = "soon"')
    star.start("abc")
    star.await_ready("abc")
    ready = star.launch("s3", "--bucket=star", "--listen=127.0.0.1:0", "--set=admin.listen=off")
    s3 = boto3.Session(ready["access_key"], ready["secret_key"]).client("s3", endpoint_url=ready["endpoint"])
    clients = [starstore.connect(addr, timeout=TIMEOUT) for addr in star.addrs.values()]
    keys = [f"key-{number}" for number in range(16)]
    json_write = {"type": "SET", "key": "json", "value": "v", "request_id": "mine"}
    first_answer = star.ask("a", json_write)
    writes = 0
    for turn in range(3):
        for client in clients:
            writes += 2
            assert client.set_many(dict.fromkeys(keys, b"batch")) == dict.fromkeys(keys, writes - 1)
            assert [client.set(key, b"single") for key in keys] == [writes] * len(keys)
        for number, client in enumerate(clients * 2):
            room = client.create("room", 1 << 20)
            assert room.seal() == 6 * turn + number + 1
        s3.put_object(Bucket="star", Key="object", Body=bytes([turn]) * (5 << 20))
        assert s3.get_object(Bucket="star", Key="object")["Body"].read() == bytes([turn]) * (5 << 20)
    assert star.ask("b", json_write) == first_answer
    for client in clients:
        client.close()


def test_the_first_write_of_a_new_client_is_not_refused_after_evictions(star: Deployment) -> None:
    star.configure("a", "stars = 1\n[replication]\nsessions_max = 1")
    star.start("a")
    star.await_ready("a")
    seqs = []
    for _ in range(9):
        star.run("set", "k", "v")
        seqs.append(json.loads(star.ask("a", {"type": "STATUS"}))["server"]["stars"][0]["committed"])
    # The second client evicts the first. From then on, each refusal would take a seq. So does a retry, if any.
    assert 1 in [after - before for before, after in zip(seqs[1:], seqs[2:])], seqs


@pytest.mark.parametrize(("state", "sync"), [("journal", "soon"), ("store", "off")])
def test_a_stored_bound_at_the_largest_value_stops_no_client(star: Deployment, state: str, sync: str) -> None:
    subprocess.run(
        ["tar", "-xf", FAR_AHEAD, "--no-same-owner", "--strip-components=1", state], cwd=star.directory, check=True
    )
    if state == "store":
        boot = uuid.UUID(Path("/proc/sys/kernel/random/boot_id").read_text().strip()).bytes
        with (star.directory / "stores/star/a").open("r+b") as file:
            file.seek(BOOT_ID_AT)
            file.write(boot[7::-1] + boot[:7:-1])
        shutil.move(str(star.directory / "stores/star"), star.environment["STAR_STORE__DIRECTORY"])
    sizes = '[store]\ncapacity_bytes = "1 MiB"\n[limits]\nvalue_bytes_max = "64 KiB"\n[replication]\nsessions_max = 2'
    star.configure("a", f'stars = 1\n{sizes}\n[service]\ndirectory = "data"\n[journal]\nsync = "{sync}"')
    for start in range(2):
        star.start("a")
        star.await_ready("a")
        clients = [starstore.connect(star.addrs["a"], timeout=TIMEOUT) for _ in range(3)]
        assert clients[0]["old"] == b"value"
        assert [client.set("old", b"value") for client in clients * 10] == list(range(30 * start + 2, 30 * start + 32))
        star.run("set", "new", "value")
        for client in clients:
            client.close()
        star.kill("a")
