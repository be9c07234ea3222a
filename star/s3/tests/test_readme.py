"""Runs the section "S3" of the README: from `aws s3 cp` to a read in place."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path

from checks import MIB, data
from gateway import FLAGS, STAR, Key, run, running

README = Path(__file__).parents[3] / "README.md"
START = "star s3 --single --data data --bucket models"


def block(language: str, text: str) -> str:
    """Returns the section's first code block that contains the text."""
    section = README.read_text().partition("\n## S3\n")[2].partition("\n## ")[0]
    blocks = [code for code in re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL) if text in code]
    assert blocks, f'the section "S3" has no {language} block with {text!r}'
    return str(blocks[0])


def test_a_copied_file_is_read_in_place(tmp_path: Path) -> None:
    (tmp_path / "model.bin").write_bytes(data(17 * MIB + 5))
    # The gateway takes a free port, which replaces the port of the README.
    star = f'star() {{ exec {shlex.quote(STAR)} "$@" {shlex.join(FLAGS)}; }}\n'
    aws = f'aws() {{ {shlex.quote(sys.executable)} -m awscli "$@"; }}\n'
    start = block("sh", START)
    with running(["bash", "-ec", star + start], tmp_path, dict(os.environ)) as gateway:
        copy = re.sub(r"https?://[\w.:-]+", gateway.endpoint, block("sh", "aws s3 cp model.bin s3://models/"))
        key = Key(gateway.ready["access_key"], run([STAR, "s3", "secret", "--data", "data"], tmp_path, {}).strip())
        run(["bash", "-ec", aws + copy], tmp_path, {**key.environment(), "AWS_ENDPOINT_URL": gateway.endpoint})
        read = block("python", 'model = store["models/model.bin"]')
        check = "assert model.in_place\nassert model == open('model.bin', 'rb').read()"
        run([sys.executable, "-c", read + check], tmp_path, dict(os.environ))
