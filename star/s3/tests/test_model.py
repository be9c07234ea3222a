"""Runs random S3 and native operations through two gateways, and compares every answer with a reference model."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from cluster import closed_cluster
from model_comparison import Mismatch, compare_listings
from model_operations import GATEWAY_FLAGS, WRITER, Run
from model_reference import KEYS

STEPS = 100
#: A planted bug must be found in so many runs. Nearly always the first finds it.
RUNS_MAX = 20
#: Each planted bug, and the operations that can show it. To save time, the search chooses these more often.
PLANTED_BUGS = {
    "restart-listing": {"list_in_pages"},
    "delete-matches-nothing": {"delete_conditionally", "race_to_delete"},
    "native-change-stays-young": {"apply_rule", "write_natively"},
    "ignore-lock": {"remove", "remove_all", "list_in_pages", "apply_rule"},
    "drop-intent": {"crash", "kill"},
    "forge-attribute": {"forge_natively"},
    "set-without-time": {"write_natively"},
    "restore-replaces-history": {"restore"},
}
#: The search for these takes too long for the gate.
RARE_BUGS = {"native-change-stays-young", "ignore-lock", "restore-replaces-history"}
LONG = pytest.mark.long


def chosen_seeds() -> range | None:
    """Returns the seeds in `MODEL_SEEDS`: one number, or `FIRST..END` without the end."""
    first, _, end = os.environ.get("MODEL_SEEDS", "").partition("..")
    return range(int(first), int(end or int(first) + 1)) if first else None


@contextmanager
def runs(directory: Path, servers: int, variables: dict[str, str]) -> Iterator[Callable[[int, Collection[str]], Run]]:
    """Starts a cluster with two gateways. Yields a function that begins a run, given its seed and focus."""
    # The model has native writes in versioned buckets, which earlier releases have stored.
    with closed_cluster(directory, servers, {**variables, "STAR_S3_UNGUARDED": ""}) as cluster:
        cluster.add_key(WRITER, "--write", "")
        with cluster.gateway(*GATEWAY_FLAGS) as first, cluster.gateway(*GATEWAY_FLAGS) as second:
            yield partial(Run, cluster, [first, second])


def complete(run: Run, before_step: Callable[[int], None] = lambda _: None) -> None:
    for step in range(STEPS):
        before_step(step)
        run.step()
    run.compare_everything()


@contextmanager
def explaining_failure(run: Run, seed: int, directory: Path, test: str) -> Iterator[None]:
    try:
        yield
    except BaseException:
        print(*(f"{step}: {line}" for step, line in enumerate(run.log)), sep="\n")
        print("The model then had:", *(row for row in run.model.rows()), sep="\n")
        print(f"Seed {seed} failed. The logs are in {directory}. To replay it, except for the moments of kills:")
        print(f"MODEL_SEEDS={seed} scripts/python.sh test target/debug/star -k {test}")
        raise


# The gate runs the variant in test_migrate.py, which has both kinds of records.
@pytest.mark.parametrize("seed", chosen_seeds() or [pytest.param(0, marks=LONG)])
def test_star_agrees_with_the_model(tmp_path: Path, seed: int) -> None:
    with runs(tmp_path, 3, {}) as begin:
        run = begin(seed, ())
        with explaining_failure(run, seed, tmp_path, "star_agrees_with_the_model"):
            complete(run)


@LONG
def test_two_restored_copies_of_one_write_may_have_either_order(tmp_path: Path) -> None:
    with runs(tmp_path, 1, {}) as begin:
        run = begin(0, ())
        model = run.models[1]
        backups = run.backups[model.name]

        def do(operation: Callable[[Run], None], keys: Collection[str] = ("a",)) -> None:
            for key in keys:
                assert run.attempt(model, key, [operation])
                compare_listings(model, run.bucket)

        do(Run.write_natively, KEYS)
        do(Run.back_up)
        do(Run.delete_natively, KEYS)
        # The objects return with their times, but with other ETags.
        do(Run.restore)
        do(Run.back_up)
        model.versioning = "Enabled"
        run.bucket.set_versioning()
        do(Run.put, KEYS)
        for key in KEYS:
            run.remove_version(key, "null")
        for backup in (backups[-1], backups[0]):
            backups[:] = [backup]
            do(Run.restore)
        assert [len(versions) for versions in model.keys.values()] == [3] * len(KEYS)


@pytest.mark.parametrize("bug", [pytest.param(bug, marks=LONG if bug in RARE_BUGS else ()) for bug in PLANTED_BUGS])
def test_a_planted_bug_is_found(tmp_path: Path, bug: str) -> None:
    first = (chosen_seeds() or range(1)).start
    with runs(tmp_path, 1, {"STAR_PLANTED_BUG": bug}) as begin:
        for seed in range(first, first + RUNS_MAX):
            run = begin(seed, PLANTED_BUGS[bug])
            try:
                complete(run)
            except Mismatch as mismatch:
                print(f"found with seed {seed} after {len(run.log)} operations: {run.log[-1]}: {mismatch}")
                # A mismatch in another operation might have another cause.
                if PLANTED_BUGS[bug].intersection(run.latest):
                    return
    pytest.fail(f"{RUNS_MAX} runs did not find the bug. Only a debug build has it")
