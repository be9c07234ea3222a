"""The Debian package, in a fresh system that boots with systemd."""

from __future__ import annotations

import os

from engine import Engine, eventually, package, run


def test_lintian() -> None:
    run("lintian", "--fail-on", "error,warning", package("*.deb"))


def test_install_serve_upgrade_and_purge(podman: Engine) -> None:
    root = podman.directory / "debian"
    if "DEBIAN_ROOT" in os.environ:
        run("cp", "--archive", os.environ["DEBIAN_ROOT"], root)
    else:
        # The programs need the glibc of the release that built them.
        release = run("sh", "-c", '. /etc/os-release && echo "$VERSION_CODENAME"')
        run("debootstrap", "--variant=minbase", "--include=systemd,dbus", release, root)
    run("cp", package("*.deb"), root / "star.deb")
    # Without SYS_ADMIN, systemd would silently skip the unit's mounts.
    flags = ["--systemd=always", "--cap-add=SYS_ADMIN,SYS_PTRACE", "--network=none", "--shm-size=4g"]
    # Only the unit filters system calls, as on a real machine.
    flags.append("--security-opt=seccomp=unconfined")
    podman("run", "--detach", "--name=debian", *flags, "--rootfs", root, "/lib/systemd/systemd")

    def shell(script: str) -> str:
        return podman("exec", "debian", "sh", "-ec", script)

    def wait_for_server() -> str:
        eventually(lambda: shell("star status --check || { journalctl -n 20 -u star@a; false; }"))
        return shell("systemctl show --property MainPID --value star@a")

    eventually(lambda: shell("systemctl is-active multi-user.target"))
    shell("dpkg --install star.deb")
    assert not shell("systemctl list-units --no-legend 'star@*'")
    print(shell("systemd-analyze security --offline=true --threshold=29 /lib/systemd/system/star@.service")[-70:])
    shell("systemctl enable --now star@a")
    pid = wait_for_server()
    assert shell(f"findmnt --task {pid} --noheadings --output OPTIONS /").startswith("ro,")
    shell("star set greeting hello")
    assert shell("runuser -u star -- star get greeting --transport shm") == "hello"

    # Other users can run their own cluster, and read the store if they are in the group.
    shell("useradd --groups star reader; runuser -u reader -- star demo --seconds 1 /usr/share/starstore")
    assert "3 servers ready" in shell("runuser -u reader -- timeout 15 star up --servers 3 --base-port 7100 || true")
    shell("""printf '[store]\ngroup = "read"\n' >> /etc/star/config.toml; systemctl restart star@a""")
    pid = wait_for_server()
    assert shell("runuser -u reader -- star get greeting --transport shm") == "hello"

    shell("star keys init; chown -R star:star /etc/star/keys")
    eventually(lambda: shell("star keys require"))

    # An upgrade keeps the process and the configuration. A crash restarts the process.
    shell("dpkg --install star.deb; grep ^group /etc/star/config.toml")
    assert wait_for_server() == pid
    shell(f"kill -9 {pid}")
    assert wait_for_server() != pid
    print(shell("journalctl -u star@a | grep -e WARN -e ERROR -e reader || true"))

    shell(f"dpkg --purge starstore; test ! -e /proc/{wait_for_server()}")
    assert shell("ls /etc/star; find /etc/systemd -name 'star@*'") == "keys"
    shell("dpkg --install star.deb; systemctl start star@a")
    wait_for_server()
    assert shell("star get greeting") == "hello"
    assert "keys: required" in shell("star status")
