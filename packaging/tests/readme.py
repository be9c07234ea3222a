"""Runs the README's examples with an installed package, unchanged and on the default ports."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from engine import eventually, run

CHECKOUT = Path(__file__).resolve().parents[2]
BLOCKS = re.findall(r"^```(\w+)\n(.*?)^```", (CHECKOUT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
#: Sends its argument to the first server of `star up`, and prints the response.
JSON_CLIENT = """
import socket, sys
request = sys.argv[1].encode()
with socket.create_connection(("127.0.0.1", 7000)) as server, server.makefile("rb") as responses:
    server.sendall(len(request).to_bytes(8, "big") + request)
    print(responses.read(int.from_bytes(responses.read(8), "big")).decode())
"""


def block(language: str, text: str) -> str:
    """Returns the README's only code block in `language` that contains `text`."""
    (found,) = (str(code) for kind, code in BLOCKS if kind == language and text in code)
    return found


@dataclass
class User:
    """A user on a machine that has only a loopback network, and no checkout."""

    #: A process in the machine's namespaces.
    pid: str
    #: The words that run a command as the user, in the home directory.
    prefix: list[str]
    #: That directory, as the tests see it.
    home: Path

    def run(self, *command: object) -> str:
        return run(*self.prefix, *command)

    def aws(self, exports: str, script: str) -> str:
        """Runs a script with the tests' own `aws`, in the machine's network."""
        # One of the lines runs the user's `star` to get the secret.
        exports = self.run("sh", "-ec", f"{exports}export -p | grep '^export AWS_'")
        variables = [f"PATH={Path(sys.executable).parent}", f"HOME={self.home}", "AWS_EC2_METADATA_DISABLED=true"]
        enter = ["nsenter", "--target", self.pid, "--net", "env", "-i", *variables]
        return run(*enter, "/bin/sh", "-ec", f"{exports}\n{script}", cwd=self.home)

    def ask(self, request: str) -> object:
        """Sends a JSON request with the tests' own Python, in the machine's network, and returns the response."""
        enter = ["nsenter", "--target", self.pid, "--net"]
        return json.loads(run(*enter, sys.executable, "-c", JSON_CLIENT, request))

    @contextmanager
    def terminal(self, script: str, ready: str) -> Iterator[str]:
        """Starts a script, and yields its output once that contains `ready`. Ctrl-C must then end it with code 0."""
        log = self.home / f"{script.split()[1]}.log"
        # Ctrl-C may also end nsenter, so the shell reports the exit code.
        words = [*self.prefix, "sh", "-c", f'trap : INT\n{script}\necho "exit code $?"']
        with log.open("w") as file, subprocess.Popen(words, stdout=file, stderr=file, start_new_session=True) as shell:
            try:
                yield eventually(log.read_text, ready)
            finally:
                os.killpg(shell.pid, signal.SIGINT)
                try:
                    eventually(log.read_text, "exit code 0")
                finally:
                    shell.kill()


@contextmanager
def user_of(prefix: Path) -> Iterator[User]:
    """Yields a user with the programs in `prefix`/bin. All of the user's processes end with the context."""
    home = prefix / "home"
    home.mkdir()
    script = 'ip link set lo up; mount -t tmpfs shm /dev/shm; mount -t tmpfs hidden "$0"; echo ready; exec cat'
    isolate = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", script]
    with subprocess.Popen([*isolate, CHECKOUT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd="/") as parent:
        assert parent.stdout and parent.stdout.readline() == b"ready\n"
        pid = Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text().strip()
        variables = [f"PATH={prefix}/bin:/usr/bin:/bin", f"HOME={home}"]
        yield User(pid, ["nsenter", f"--target={pid}", "--all", "env", "-i", f"--chdir={home}", *variables], home)


def follow_the_readme(user: User, *, has_python: bool = False) -> None:
    """Runs the shell and JSON examples, and with `has_python` the Python ones."""
    # The package takes the place of the first line.
    install, up = block("sh", "star up").splitlines()
    assert install.startswith("make install")
    with user.terminal(up, "ready: a 127.0.0.1:7000"):
        for example in f"\n{block('console', '$ star put')}".split("\n$ ")[1:]:
            command, _, expected = example.partition("\n")
            assert user.run("sh", "-c", f"exec 2>&1; {command}") == expected.strip()
        request, response = block("json", '"GET"').splitlines()
        assert user.ask(request) == json.loads(response)

        model = os.urandom((17 << 20) + 5)
        (user.home / "model.bin").write_bytes(model)
        with user.terminal(block("sh", "star s3"), "export AWS_SECRET_ACCESS_KEY=") as output:
            exports = "".join(re.findall(r"^export .*\n", output, re.MULTILINE))
            user.aws(exports, block("sh", "aws s3 cp") + "aws s3 cp s3://models/model.bin copy.bin")
            assert (user.home / "copy.bin").read_bytes() == model
            if has_python:
                check = "assert model.in_place and model == open('model.bin', 'rb').read()"
                user.run("sh", "-ec", f'{exports}python -c "$0"', block("python", "model.bin") + check)

        # The README says to unset STAR_KEY_FILE here.
        if has_python:
            program = block("python", "store.put(")
            assert user.run("python", "-c", program).splitlines() == re.findall(r"  # prints (.+)", program) != []
            store_a_folder(user)


def store_a_folder(user: User) -> None:
    """Runs the example of a model, except its last line, which needs PyTorch. `make soak PARTS=python` runs it all."""
    *lines, load = block("python", "huggingface.push").splitlines()
    assert "revision.model()" in load
    # A folder comes before the hub's model of the same name.
    folder = user.home / "distilbert/distilgpt2"
    folder.mkdir(parents=True)
    (folder / "notes.txt").write_text("stored")
    lines.append("print(open(f'{revision.path}/notes.txt').read())")
    assert user.run("python", "-c", "\n".join(lines)) == "stored"
