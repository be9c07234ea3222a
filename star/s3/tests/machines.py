"""Debian machines with systemd, and an administrator's computer, in namespaces. It needs root.

The network has no route to the real machine's. Only `ssh`, `scp` and the DNS are stand-ins.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

from gateway import STAR
from times import TIMEOUT, wait_until

REPOSITORY = Path(__file__).resolve().parents[3]
#: The address of the administrator's computer.
COMPUTER = "10.0.0.100"
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
#: The machines have the programs of the real one.
PROGRAMS = ["systemctl", "dbus-daemon", "haproxy", "rsync", "ip", "curl", "openssl", "dpkg-shlibdeps"]

SSH = f"""#!/bin/sh
pid="$(cat "$(dirname "$0")/$1.pid")" || exit 255
shift
exec env -i PATH={SYSTEM_PATH} HOME=/root nsenter --target "$pid" --all --wdns=/root sh -c "$*"
"""
SCP = """#!/bin/sh
exec ssh "${2%:}" "cat > $1" < "$1"
"""


def own_cgroup() -> Path:
    """Returns this process's directory in the cgroups of version 2. It may not exist."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    root = next((fields[1] for fields in mounts if fields[2] == "cgroup2"), os.devnull)
    return Path(root + Path("/proc/self/cgroup").read_text().partition("0::")[2].strip())


def can_boot() -> bool:
    return (
        all(shutil.which(program, path=SYSTEM_PATH) for program in PROGRAMS)
        and os.access(own_cgroup(), os.W_OK)
        and subprocess.run(["unshare", "--mount", "--net", "true"], capture_output=True).returncode == 0
    )


def remove_cgroup(cgroup: Path) -> None:
    wait_until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
    for directory, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(directory)


class Machines:
    """The computer, whose commands run in `home`. `hosts` is everybody's /etc/hosts, and `ca` the only trusted CA."""

    def __init__(self, stack: ExitStack, directory: Path, home: Path, hosts: str, ca: Path) -> None:
        self.stack = stack
        self.directory = directory
        self.home = home
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.files = directory / "files"
        self.programs = directory / "bin"
        (self.files / "etc/ssl/certs").mkdir(parents=True)
        (self.files / "etc/ssl/certs/ca-certificates.crt").write_text(ca.read_text())
        (self.files / "etc/hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        self.programs.mkdir()
        (self.programs / "star").symlink_to(STAR)
        for name, script in [("ssh", SSH), ("scp", SCP)]:
            (self.programs / name).write_text(script)
            (self.programs / name).chmod(0o755)
        self.environment = {
            "PATH": f"{self.programs}:{Path(sys.executable).parent}:{SYSTEM_PATH}",
            "HOME": str(directory),
            "AWS_CA_BUNDLE": str(ca),
            "CURL_CA_BUNDLE": str(ca),
            "AWS_EC2_METADATA_DISABLED": "true",
            "PYTHONPYCACHEPREFIX": sys.pycache_prefix or "",
        }
        holder = self.start("computer", "unshare", "--net", "--mount", "sleep", "infinity")
        wait_until(lambda: Path(f"/proc/{holder.pid}/comm").read_text() == "sleep\n")
        self.enter = ["nsenter", f"--target={holder.pid}", "--net", "--mount", f"--wdns={home}"]
        self.run(f"mount --bind {self.files}/etc/hosts /etc/hosts; ip link set lo up")
        self.run(f"ip link add br0 up type bridge; ip addr add {COMPUTER}/24 dev br0")

    def start(self, name: str, *command: str) -> subprocess.Popen[bytes]:
        """Starts a process that ends with the test, even if that is killed."""
        with (self.directory / f"{name}.log").open("w") as log:
            words = ["setpriv", "--pdeathsig", "KILL", *command]
            process = subprocess.Popen(words, env=self.environment, stdin=subprocess.PIPE, stdout=log, stderr=log)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs a script on the computer."""
        words = [*self.enter, "bash", "-ec", script]
        return subprocess.run(words, env=self.environment, input="", capture_output=True, text=True, timeout=TIMEOUT)

    def run(self, script: str) -> str:
        """Runs a script that must succeed, and returns its output."""
        done = self.attempt(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def boot(self, name: str, address: str) -> None:
        """Starts a machine with its own processes, network and files."""
        cgroup = own_cgroup() / f"star-test-{uuid.uuid4().hex}"
        layers = self.directory / name
        layers.mkdir()
        cgroup.mkdir()
        self.stack.callback(remove_cgroup, cgroup)
        join = ["sh", "-ec", f'echo $$ > {cgroup}/cgroup.procs; exec "$@"', "-"]
        isolate = ["unshare", "--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--kill-child"]
        boot = [str(REPOSITORY / "packaging/tests/boot.sh"), name, str(layers), str(self.files)]
        parent = self.start(name, *join, *isolate, *boot)

        def has_booted() -> bool:
            assert parent.poll() is None, (self.directory / f"{name}.log").read_text()
            child = Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text().strip()
            # Before systemd runs, `ssh` could reach the real machine's files.
            if not child or Path(f"/proc/{child}/comm").read_text() != "systemd\n":
                return False
            (self.programs / f"{name}.pid").write_text(child)
            return self.attempt(f"ssh {name} systemctl is-active multi-user.target").returncode == 0

        wait_until(has_booted)
        self.running[name] = parent
        self.stack.callback(self.kill, name)
        self.run(f"ip link add to-{name} up master br0 type veth peer name eth0 netns {parent.pid}")
        self.run(f"ssh {name} ip addr add {address}/24 dev eth0; ssh {name} ip link set eth0 up")

    def kill(self, name: str) -> None:
        """Ends a machine as a power failure does, without a packet to its peers. It first prints the journal."""
        if parent := self.running.pop(name, None):
            print(self.attempt(f"ssh {name} journalctl --lines 60; ip link set to-{name} down").stdout)
            file = self.programs / f"{name}.pid"
            os.kill(int(file.read_text()), signal.SIGKILL)
            file.unlink()
            parent.wait()
