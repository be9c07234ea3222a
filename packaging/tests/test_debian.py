"""The Debian package, in a fresh system that boots with systemd."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from engine import S3_KEY, Engine, eventually, package, run
from readme import User, follow_the_readme


def test_lintian() -> None:
    run("lintian", "--fail-on", "error,warning", package("*.deb"))


@pytest.fixture(scope="module")
def fresh_root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if "DEBIAN_ROOT" in os.environ:
        return Path(os.environ["DEBIAN_ROOT"])
    root = tmp_path_factory.mktemp("debian") / "root"
    # The programs need the glibc of the release that built them.
    release = run("sh", "-c", '. /etc/os-release && echo "$VERSION_CODENAME"')
    run("debootstrap", "--variant=minbase", "--include=systemd,dbus", release, root)
    return root


@pytest.fixture
def init(podman: Engine, fresh_root: Path) -> str:
    """Boots the container `debian`, installs the package, and returns the process id of its systemd."""
    root = podman.directory / "debian"
    run("cp", "--archive", fresh_root, root)
    run("cp", package("*.deb"), root / "star.deb")
    # Without SYS_ADMIN, systemd would silently skip the unit's mounts.
    flags = ["--systemd=always", "--cap-add=SYS_ADMIN,SYS_PTRACE", "--network=none", "--shm-size=4g"]
    # Only the unit filters system calls, as on a real machine.
    flags.append("--security-opt=seccomp=unconfined")
    podman("run", "--detach", "--name=debian", *flags, "--rootfs", root, "/lib/systemd/systemd")
    eventually(lambda: podman("exec", "debian", "systemctl", "is-active", "multi-user.target"))
    podman("exec", "debian", "dpkg", "--install", "star.deb")
    return podman("inspect", "--format", "{{.State.Pid}}", "debian")


def test_an_ordinary_user_follows_the_readme(podman: Engine, init: str) -> None:
    podman("exec", "debian", "useradd", "--create-home", "--user-group", "user")
    enter = ["nsenter", f"--target={init}", "--all", "setpriv", "--reuid=user", "--regid=user", "--clear-groups"]
    prefix = [*enter, "--reset-env", "env", "--chdir=/home/user"]
    follow_the_readme(User(init, prefix, podman.directory / "debian/home/user"))


def test_install_serve_upgrade_and_purge(podman: Engine, init: str) -> None:
    def shell(script: str) -> str:
        return podman("exec", "debian", "sh", "-ec", script)

    def wait_for_server() -> str:
        eventually(lambda: shell("star status --check || { journalctl -n 20 -u star@a; false; }"))
        return shell("systemctl show --property MainPID --value star@a")

    def s3(user: str, *arguments: str, port: int = 9000) -> str:
        """Requests the object `files/note` with this machine's curl, in the container's network."""
        curl = ["nsenter", "--target", init, "--net", "curl", "-sS", "--fail-with-body", "--noproxy", "*"]
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--header", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]
        return run(*curl, *signed, "--user", user, *arguments, f"http://127.0.0.1:{port}/files/note", timeout=120)

    def gateway_pid() -> str:
        return shell("systemctl show --property MainPID --value star-s3")

    assert not shell("systemctl list-units --no-legend 'star@*' 'star-*'")
    for unit in ["star@.service", "star-s3.service", "star-backup.service", "star-verify.service"]:
        print(shell(f"systemd-analyze security --offline=true --threshold=29 /lib/systemd/system/{unit}")[-70:])
    shell("systemctl enable --now star@a")
    pid = wait_for_server()
    assert shell(f"findmnt --task {pid} --noheadings --output OPTIONS /").startswith("ro,")
    shell("star set greeting hello")
    assert shell("runuser -u star -- star get greeting --transport shm") == "hello"

    # Without a key, the gateway generates one, and does not log it.
    shell("systemctl enable --now star-s3")
    assert "SECRET" not in eventually(lambda: shell("journalctl -u star-s3"), "serving S3")

    # Its flags and its key come from a file that only root can read. It reads objects from shared memory.
    admin = ":".join(S3_KEY.values())
    variables = " ".join(f"{name}={value}" for name, value in S3_KEY.items())
    shell(f"umask 077; printf '%s\\n' {variables} STAR_S3_BUCKET=files > /etc/star/s3.env; systemctl restart star-s3")
    eventually(lambda: s3(admin, "--request", "PUT", "--data", "hello"))
    assert s3(admin) == shell("star get files/note") == "hello"
    assert "/dev/shm/star/" in shell(f"cat /proc/{gateway_pid()}/maps")
    assert shell(f"findmnt --task {gateway_pid()} --noheadings --output OPTIONS --target /var/lib/star")[:3] == "ro,"

    # Other users can run their own cluster, and read the store if they are in the group.
    shell("useradd --create-home --groups star reader")
    shell("runuser -u reader -- star demo --seconds 1 /usr/share/starstore")
    assert "3 servers ready" in shell("runuser -u reader -- timeout 15 star up --servers 3 --base-port 7100 || true")
    shell("""printf '[store]\ngroup = "read"\n' >> /etc/star/config.toml; systemctl restart star@a""")
    pid = wait_for_server()
    assert shell("runuser -u reader -- star get greeting --transport shm") == "hello"

    # The gateway is a client without a key until it starts with the key folder, after the server has read that.
    shell("star keys init; chown -R star:star /etc/star/keys")
    eventually(lambda: shell("star status"), "`star keys require` requires them")
    shell("systemctl restart star-s3")
    eventually(lambda: shell("star keys require"))

    # In a closed cluster, client keys sign requests. The manual's drop-in allows a port below 1024.
    shell("star keys add reader --read files/")
    reader = "{id}:{secret}".format(**json.loads(shell("cat reader.key")))
    drop_in = "[Service] CapabilityBoundingSet=CAP_NET_BIND_SERVICE AmbientCapabilities=CAP_NET_BIND_SERVICE"
    shell("mkdir /etc/systemd/system/star-s3.service.d; echo STAR_S3_LISTEN=80 > /etc/star/s3.env")
    shell(f"set -f; printf '%s\\n' {drop_in} > /etc/systemd/system/star-s3.service.d/port.conf")
    shell("systemctl daemon-reload; systemctl restart star-s3")
    eventually(lambda: s3(reader, port=80), "hello")
    shell(f"kill -9 {gateway_pid()}")
    eventually(lambda: s3(reader, port=80), "hello")
    shell("rm -r /etc/systemd/system/star-s3.service.d")

    # The manual's nightly backup, into a directory.
    shell("install -d -o star /srv/backup; echo passphrase | install -m 400 -o star /dev/stdin /etc/star/passphrase")
    shell("printf '%s\\n' STAR_REPO=/srv/backup STAR_REPO_PASSPHRASE_FILE=/etc/star/passphrase > /etc/star/backup.env")
    shell("systemd-run --wait --pipe --uid star -p EnvironmentFile=/etc/star/backup.env star repo init")
    shell("systemctl enable --now star-backup.timer star-verify.timer")
    shell("systemctl start star-backup star-verify || { journalctl -u star-backup -u star-verify; false; }")
    assert "in /srv/backup" in shell("star status | grep 'last backup'")

    # An upgrade keeps the process and the configuration. A crash restarts the process.
    assert "until you restart them" in shell("dpkg --install star.deb; grep ^group /etc/star/config.toml")
    assert wait_for_server() == pid
    shell(f"kill -9 {pid}")
    assert wait_for_server() != pid
    print(shell("journalctl -u star@a | grep -e WARN -e ERROR -e reader || true"))

    shell(f"dpkg --purge starstore; test ! -e /proc/{wait_for_server()}; test ! -e /proc/{gateway_pid()}")
    left = shell("ls /etc/star; find /etc/systemd -name 'star@*' -o -name 'star-*'").split()
    assert left == ["backup.env", "keys", "passphrase", "s3.env"]
    shell("dpkg --install star.deb; systemctl start star@a")
    wait_for_server()
    assert shell("star get greeting") == "hello"
    assert "keys: required" in shell("star status")
