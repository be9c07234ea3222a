"""Property tests: a reader of a mutated file raises `FormatError`, or returns a result that the file's bytes justify.

`STAR_MUTATIONS` sets the number of seeds for each format.
"""

from __future__ import annotations

import io
import os
import random
import re
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import starstore
from starstore import arrays, arrow, objects, tensors

SEEDS = int(os.environ.get("STAR_MUTATIONS", "2000"))
NUMBERS = (0, 1, 2, 3, 8, 64, 255, 2**31 - 1, 2**31, 2**32, 2**62, 2**63 - 1, 2**63, 2**64 - 1)
WORDS = b"""- ( ) [ ] {} () [] , : ' " \\ . L / /0 e99 None True null true O T V0 S0 U0 U1 M8 m8 |O ('a','O') ('','V3')
    (2,) F4 F6_E2M3 BOOL BF16 I64 matrix recarray finfo \xff \x00""".split()
pytestmark = pytest.mark.filterwarnings("ignore")


def mutate(data: bytes, source: random.Random) -> bytes:
    """Changes a byte, a binary number, a decimal number or a word, or removes or repeats a range."""
    at, length = source.randrange(len(data) + 1), source.randrange(1, 12)
    words = list(re.finditer(rb"\w+", data))
    match source.randrange(7):
        case 0:
            return data[:at] + source.randbytes(1) + data[at + 1 :]
        case 1:
            return data[: at // 8 * 8] + source.choice(NUMBERS).to_bytes(8, "little") + data[at // 8 * 8 + 8 :]
        case 2 if words:
            word = source.choice(words)
            return data[: word.start()] + source.choice(WORDS) + data[word.end() :]
        case 3 if numbers := list(re.finditer(rb"\d+", data)):
            number = source.choice(numbers)
            return data[: number.start()] + b"%d" % source.choice(NUMBERS) + data[number.end() :]
        case 4:
            return data[:at] + source.choice(WORDS) + data[at:]
        case 5:
            return data[:at] + data[at + length :]
    return data[:at] if source.random() < 0.5 else data[: at + length] + data[at:]


def mutate_framed(file: bytes, length_field: slice, source: random.Random) -> bytes:
    """Mutates a file, or only the header after `length_field`, whose length then stays right."""
    if source.random() < 0.3:
        return mutate(file, source)
    end = length_field.stop + int.from_bytes(file[length_field], "little")
    header = file[length_field.stop : end]
    for _ in range(source.choice((1, 1, 2, 3))):
        header = mutate(header, source)
    return file[: length_field.start] + len(header).to_bytes(len(file[length_field]), "little") + header + file[end:]


def run(attempt: Callable[[random.Random], None]) -> None:
    """Calls `attempt` with each seed. Some mutations must be accepted, and some refused."""
    refused = 0
    for seed in range(SEEDS):
        try:
            attempt(random.Random(seed))
        except starstore.FormatError:
            refused += 1
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error
    assert 0 < refused < SEEDS


def test_mutated_arrays() -> None:
    samples = [
        np.arange(12.0).reshape(3, 4).T,
        np.arange(6).astype("M8[5s]"),
        np.array(["some", "words"]),
        np.zeros((0, 2), "?"),
        np.ones(2, np.dtype([("温度", "u1"), (("t", "b"), [("c", ">f4", (2, 3)), ("d", "S3")])], align=True)),
        np.rec.array([(1, 2.5)], dtype=[("a", "i4"), ("b", "f8")]),
        np.ones(3, pytest.importorskip("ml_dtypes").bfloat16),
    ]
    files = [b"".join(arrays.parts(sample)) for sample in samples]

    def attempt(source: random.Random) -> None:
        file = source.choice(files)
        file = mutate_framed(file, slice(8, 10 if file[6] == 1 else 12), source)
        found = arrays.read(starstore.Object(file, 1), "k", writable=source.random() < 0.5, dtype=None, shape=None)
        assert not found.dtype.hasobject and 0 <= found.nbytes < len(file)
        if found.nbytes:
            wanted = np.load(io.BytesIO(file))
            assert found.shape == wanted.shape and found.tobytes("A") in file
            assert b"ml_dtypes" in file or found.dtype == wanted.dtype
            assert found.dtype.names or found.tobytes() == wanted.tobytes()

    run(attempt)


def test_mutated_safetensors() -> None:
    library = pytest.importorskip("safetensors")
    pytest.importorskip("ml_dtypes")
    model = {"w": np.arange(6.0).reshape(2, 3), "b": np.arange(3, dtype="i2"), "e": np.zeros((0, 2)), "s": np.array(1)}
    valid = b"".join(tensors.file_parts({**model, "tied": model["w"]}))

    def attempt(source: random.Random) -> None:
        file = mutate_framed(valid, slice(0, 8), source)
        client: Any = {"k": starstore.Object(file, 1)}
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("error", "this safetensors file has gaps")
                found = tensors.get_numpy(client, "k")
        except RuntimeWarning:
            with pytest.raises(library.SafetensorError):
                library.deserialize(file)
            return
        except TypeError as error:
            assert "which numpy does not support" in str(error)
            return
        for name, wanted in library.deserialize(file):
            assert list(found[name].shape) == wanted["shape"] and found[name].tobytes() == wanted["data"]
        assert all(array.flags.aligned for array in found.values())

    run(attempt)


def test_mutated_framing_of_objects() -> None:
    values = [None, np.arange(5), [np.arange(100), np.zeros(3, "M8[s]"), np.arange(7, dtype="u1")]]
    samples = [[bytes(memoryview(part)) for part in objects.parts(value)] for value in values]

    def attempt(source: random.Random) -> None:
        head, *rest = source.choice(samples)
        body = b"".join(rest)
        file = source.choice((mutate(head, source) + body, (head + body)[: source.randrange(len(head + body))]))
        places = objects.layout(memoryview(file), "k")
        assert places[0].start == 16 + 8 * len(places) and places[-1].stop == len(file)
        assert all(a.stop <= b.start and b.start % 64 == 0 for a, b in zip(places, places[1:], strict=False))
        # Only the original pickle may run.
        if file[places[0]].startswith(rest[0]):
            found = objects.read(starstore.Object(file, 1), "k", writable=False)
            assert repr(found) == repr(values[samples.index([head, *rest])])

    run(attempt)


def test_mutated_tables() -> None:
    pa = pytest.importorskip("pyarrow")
    table = pa.table({"text": ["a", None], "lists": [[1], [2, 3]], "kind": pa.array(["x", "y"]).dictionary_encode()})
    valid = b"".join(arrow.parts(table))

    def attempt(source: random.Random) -> None:
        at = source.randrange(len(valid))
        file = source.choice((mutate(valid, source), valid[:at] + source.randbytes(1) + valid[at + 1 :]))
        found = arrow.read(starstore.Object(file, 1), "k")
        assert all(len(pa.concat_arrays(column.chunks)) == len(found) for column in found.columns if column.chunks)

    run(attempt)
