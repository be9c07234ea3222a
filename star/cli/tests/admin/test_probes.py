"""/livez, /readyz, and the port itself."""

import signal
import socket

from deployment import Deployment, eventually, metric, request


def test_a_server_is_ready_only_while_requests_succeed(star: Deployment) -> None:
    def probes(name: str) -> object:
        return [request(star.admin[name], path)[0] for path in ("/livez", "/readyz")]

    star.configure("abc")
    star.start("a")
    eventually(lambda: probes("a"), [200, 503])
    star.start("bc")
    star.await_ready("abc")
    takeovers = metric(star.admin["a"], "star_takeovers_total")
    star.kill("b")
    star.kill("c")
    eventually(lambda: request(star.admin["a"], "/readyz"), (503, "not ready: server a: holds no lease\n"))
    assert probes("a") == [200, 503]
    star.start("bc")
    star.await_ready("abc")
    assert metric(star.admin["a"], "star_leases_lost_total") >= 1
    assert metric(star.admin["a"], "star_takeovers_total") > takeovers
    assert metric(star.admin["a"], "star_store_objects") == 0, "the probes store nothing"


def test_a_server_with_a_lease_is_not_ready_while_its_writes_hang(star: Deployment) -> None:
    star.configure("abc", lease_ms=20_000)
    star.start("abc")
    star.await_ready("abc")
    star.servers["c"].send_signal(signal.SIGSTOP)
    eventually(lambda: "a write failed" in request(star.admin["a"], "/readyz")[1])


def test_a_drained_server_is_not_ready_and_need_not_be_up(star: Deployment) -> None:
    star.configure("abcd")
    star.start("abcd")
    star.await_ready("abcd")
    star.run("server", "drain", "d")
    eventually(lambda: request(star.admin["d"], "/readyz"), (503, "not ready: server d: is drained\n"))
    eventually(lambda: metric(star.admin["a"], "star_cluster_servers"), 3)


def test_a_taken_port_does_not_stop_a_server(star: Deployment) -> None:
    star.configure("a", "[admin]\nconsole = false")
    with socket.create_server(("127.0.0.1", int(star.admin["a"].split(":")[1]))):
        star.start("a")
        eventually(lambda: star.attempt("set", "k", "v").returncode, 0)
    star.await_ready("a")
    assert request(star.admin["a"], "/")[0] == 404
