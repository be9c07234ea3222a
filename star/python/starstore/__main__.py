"""The supervisor: the process between a caller of `starstore.serve` and its server.

It stops the server and removes the temporary files when the caller ends, which a killed caller cannot do itself.
It runs as a script and imports only the standard library, so that it starts quickly. The argument is a request in JSON.
The answer is one line of JSON on stdout, with either `address` and `log`, or `error`.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

PREFIX = "starstore-temporary-"
#: The file that marks a temporary directory as a supervisor's. It is created once the directory is locked.
MARKER = "supervised"
#: Containers have a /dev/shm of 64 MiB by default, which is too small to be useful.
SHARED_MEMORY_BYTES_MIN = 128 << 20
STOP_SECONDS = 30.0
PORT_ATTEMPTS = 5
#: What `star` prints once it serves, and if its port is taken.
SERVING = "serving"
ADDRESS_IN_USE = b"is in use by another process"


class StartError(Exception):
    """The server did not start. The message is for the user."""


class Supervisor:
    """Runs one server. Closing `cleanup` stops it and removes its temporary files."""

    def __init__(self, cleanup: ExitStack, parent: int, timeout: float) -> None:
        self.cleanup = cleanup
        self.parent = parent
        self.timeout = timeout
        self.deadline = time.monotonic() + timeout
        self.signalled = False
        #: The server inherits these locks, so they last as long as it does even if this process is killed.
        self.locks: list[int] = []
        signals = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
        for number in signals:
            signal.signal(number, lambda *_: setattr(self, "signalled", True))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)

    def is_needed_after(self, seconds: float) -> bool:
        """Waits, and returns whether the caller still needs the server."""
        # Forked children of the caller keep stdin open, so the parent's id is checked too.
        # PR_SET_PDEATHSIG is no alternative: it also fires when the calling thread ends.
        closed = select.select([sys.stdin], [], [], seconds)[0]
        return not closed and not self.signalled and os.getppid() == self.parent

    def may_wait(self) -> bool:
        """Pauses during the start, and returns whether there is time left."""
        if not self.is_needed_after(0.005):
            raise StartError("the start of the server was interrupted")
        return time.monotonic() < self.deadline

    def lock_data(self, directory: Path) -> int:
        """Locks a durable store's directory. Returns the lock to release as soon as the server is no longer needed."""
        directory.mkdir(parents=True, exist_ok=True)
        servers = filter(Path.is_dir, directory.glob("control/*/*"))
        others = sorted({path.name for path in servers if path != directory / "control/star/a"})
        if others:
            raise StartError(
                f"{directory} holds the data of another cluster, with the servers {', '.join(others)}. "
                "Start that with `star up --data`, or choose another directory"
            )
        caller, server = (
            os.open(directory / name, os.O_RDWR | os.O_CREAT, 0o666) for name in ("caller.lock", "server.lock")
        )
        # The supervisor of a caller that was just killed needs a moment to notice that.
        lock_deadline = time.monotonic() + 1.0
        while not try_lock(caller):
            if not self.may_wait() or time.monotonic() > lock_deadline:
                raise StartError(
                    f"{directory} is in use by another call of serve(). "
                    "Close that store, connect to its address, or choose another directory"
                )
        while not try_lock(server):
            if not self.may_wait():
                raise StartError(f"the previous server of {directory} is still stopping. Try again")
        self.locks.append(server)
        return caller

    def make_temporary(self) -> Path:
        """Creates the directory for the mapped store and the log, in memory if possible."""
        parent = "/dev/shm"
        if not os.access(parent, os.W_OK) or shutil.disk_usage(parent).total < SHARED_MEMORY_BYTES_MIN:
            parent = tempfile.gettempdir()
        remove_abandoned(Path(parent))
        directory = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
        self.cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        self.locks.append(os.open(directory, os.O_RDONLY))
        fcntl.flock(self.locks[-1], fcntl.LOCK_EX)
        (directory / MARKER).touch()
        return directory

    def start(self, program: str, settings: dict[str, str], data: Path | None) -> dict[str, str]:
        """Starts the server, and waits until it serves."""
        caller_lock = self.lock_data(data) if data else None
        temporary = self.make_temporary()
        log = temporary / "log"
        config = temporary / "config.toml"
        # Naming an empty file keeps the server from reading the user's or the machine's.
        config.touch()
        # A durable store has the layout of `star up --data`.
        paths = {"store.directory": temporary / "store", "service.directory": data or temporary}
        settings = settings | {key: json.dumps(str(path), ensure_ascii=False) for key, path in paths.items()}
        settings["journal.sync"] = "always" if data else "off"
        settings["control.bootstrap_wait_ms"] = "0"
        command = [program, "serve", "--name", "a", "--until-stdin-closes", "--config", str(config)]
        command += [] if data else ["--temporary"]
        command += [f"--set={key}={value}" for key, value in settings.items()]
        for _ in range(PORT_ATTEMPTS):
            address = free_address()
            server = self.spawn([*command, f'--set=cluster.servers=[{{name="a",addr="{address}"}}]'], log)
            while server.poll() is None and self.may_wait():
                if f"{SERVING} addr={address}".encode() in log.read_bytes():
                    if caller_lock is not None:
                        self.cleanup.callback(os.close, caller_lock)
                    return {"address": address, "log": str(log)}
            # Another process can take the port before the server binds it.
            if server.returncode is None or ADDRESS_IN_USE not in log.read_bytes():
                break
        if server.returncode is None:
            what = f"did not start within {self.timeout:g} s. If it was only slow, pass a longer timeout"
        else:
            what = f"exited with code {server.returncode} while starting"
        lines = log.read_text(errors="replace").splitlines()[-40:] or ["(empty)"]
        raise StartError("\n".join([f"the server {program} {what}. Its log:", *lines]))

    def spawn(self, command: list[str], log: Path) -> subprocess.Popen[bytes]:
        """Starts the server's process."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("STAR_")}
        # With this variable the server rotates its log.
        environment["STAR_LOG_FILE"] = str(log)
        log.unlink(missing_ok=True)
        with log.open("ab") as output:
            server = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=output, stderr=output, env=environment, pass_fds=self.locks
            )
        self.cleanup.callback(stop, server)
        return server


def stop(server: subprocess.Popen[bytes]) -> None:
    """Stops a server, by force if it takes too long. A durable store has already synced every acknowledged write."""
    server.terminate()
    try:
        server.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        server.kill()
        server.wait()


def try_lock(descriptor: int) -> bool:
    """Locks a file, unless another process has locked it."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def remove_abandoned(parent: Path) -> None:
    """Removes the temporary directories of this user's supervisors that were killed."""
    for directory in parent.glob(PREFIX + "*"):
        with suppress(OSError), ExitStack() as stack:
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            stack.callback(os.close, descriptor)
            if os.fstat(descriptor).st_uid == os.geteuid() and (directory / MARKER).exists() and try_lock(descriptor):
                shutil.rmtree(directory)


def free_address() -> str:
    """Returns a loopback address whose port is free now."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def answer(message: dict[str, str]) -> None:
    """Sends the answer to the caller, who may have ended."""
    with suppress(BrokenPipeError):
        os.write(sys.stdout.fileno(), json.dumps(message).encode() + b"\n")


def main(argument: str) -> None:
    """Runs the requested server for as long as the caller needs it."""
    request = json.loads(argument)
    data = Path(request["directory"]) if request["directory"] else None
    with ExitStack() as cleanup:
        supervisor = Supervisor(cleanup, request["parent"], request["timeout"])
        try:
            answer(supervisor.start(request["program"], request["settings"], data))
        except StartError as error:
            answer({"error": str(error)})
        except (OSError, ValueError) as error:
            answer({"error": f"cannot start the server: {error}"})
        else:
            while supervisor.is_needed_after(0.1):
                pass


if __name__ == "__main__":
    if __package__:
        sys.exit("starstore is a library. Run the command `star`, or call starstore.serve() in Python")
    main(sys.argv[1])
