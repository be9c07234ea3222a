"""Servers whose control plane is a Redis."""

from __future__ import annotations

from deployment import Deployment, eventually, program


def start_on_redis(star: Deployment, *settings: str) -> None:
    """Starts server a as `service_manager` does: its configuration does not name the backend."""
    host, port = star.reserve().split(":")
    star.spawn(program("redis-server"), "--bind", host, "--port", port, "--logfile", "redis.log", *settings)
    star.configure("a", f'stars = 2\n[control]\nredis_url = "redis://{host}:{port}/0"')
    star.start("a", "--set=control.backend=redis")


def test_stock_settings_are_refused_on_redis(star: Deployment) -> None:
    start_on_redis(star)
    eventually(lambda: b"appendfsync always" in star.attempt("status").stdout.partition(b"\n")[0])
    star.run("set", "key", "value", "--timeout", "1s", code=1)


def test_commands_find_the_control_plane_on_redis(star: Deployment) -> None:
    start_on_redis(star, "--appendonly", "yes", "--appendfsync", "always")
    star.await_ready("a")
    assert b"held" in star.run("server", "list")
    star.run("index", "compact")
    # These may be the servers of another configuration, with another Redis.
    assert b'backend = "redis"' in star.attempt("server", "list", "--connect", star.addrs["a"]).stderr
    star.run("keys", "init")
    eventually(lambda: star.attempt("keys", "add", "shop", "--write", "shop/").returncode, 0)
