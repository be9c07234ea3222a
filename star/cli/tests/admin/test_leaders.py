"""Shards with the same members share a leader, which changes only when it must."""

from __future__ import annotations

import json

from deployment import Deployment, eventually
from times import TIMEOUT

SETTINGS = """stars = 4
[limits]
value_bytes_max = "1 MiB"
[store]
capacity_bytes = "64 MiB"
[service]
directory = "data"
"""
KEYS = [f"key-{number}" for number in range(4)]


def groups(star: Deployment) -> list[str]:
    """Returns the distinct views. In each, `*` marks the leader, and `?` a server that joins or leaves."""
    views = set()
    for view in json.loads(star.attempt("status", "--json").stdout or "{}").get("stars", []):
        moving = view["joining"] + view["leaving"] + view["learners"]
        names = sorted(view["members"] + view["learners"])
        views.add(" ".join(name + "*" * (name == view["leader"]) + "?" * (name in moving) for name in names))
    return sorted(views)


def stop(star: Deployment, names: str) -> None:
    for name in names:
        star.servers[name].terminate()
    for name in names:
        star.servers[name].wait(TIMEOUT)


def test_a_rolling_restart_changes_the_leader_only_when_it_stops(star: Deployment) -> None:
    star.configure("abc", SETTINGS)
    star.start("abc")
    eventually(lambda: groups(star), ["a* b c"])
    star.await_ready("abc")
    assert b" 0-3 " in star.run("status")
    for name, without, afterwards in [("a", "b* c", "a b* c"), ("c", "a b*", "a b* c"), ("b", "a* c", "a* b c")]:
        stop(star, name)
        eventually(lambda: groups(star), [without])
        star.run("set", f"without-{name}", name, f"--timeout={TIMEOUT}s")
        star.start(name)
        eventually(lambda: groups(star), [afterwards])
    assert [star.run("get", f"without-{name}", f"--timeout={TIMEOUT}s").strip() for name in "abc"] == [b"a", b"b", b"c"]


def test_added_write_threads_form_a_group_with_a_leader_on_another_machine(star: Deployment) -> None:
    star.configure("abc", SETTINGS)
    star.start("abc")
    star.await_ready("abc")
    for key in KEYS:
        star.run("set", key, key, f"--timeout={TIMEOUT}s")
    stop(star, "abc")
    star.start("abc", "--set=server.writers=2")
    eventually(lambda: [view.replace("*", "") for view in groups(star)], ["a b c", "a.1 b.1 c.1"])

    def leading_machines() -> list[str]:
        return [name[0] for view in groups(star) for name in view.split() if name.endswith("*")]

    eventually(lambda: len(machines := leading_machines()) == len(set(machines)) == 2)
    assert all(star.run("get", key, f"--timeout={TIMEOUT}s").strip() == key.encode() for key in KEYS)
