"""Tests with planted failures that the gate's scripts run a test again only if it ran out of time."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[3]
GATE = """
set -euo pipefail
target="$(realpath "${CARGO_TARGET_DIR:-target}")" logs="$TEST_STAR_RUNS/logs"
mkdir "$logs"
source scripts/phases.sh
source scripts/runners.sh
run_phase planted allowing_reruns "$@" || true
[ ! -s "$logs/reruns" ] || run_phase reruns rerun || true
report
"""
RUNNERS = ["nextest", "pytest"]


def run_gate(runner: str, directory: Path, *names: str) -> tuple[subprocess.CompletedProcess[str], list[int]]:
    """Runs some planted tests, and returns the result and how often each has run."""
    if runner == "nextest":
        selected = " or ".join(f"test(=planted::{name})" for name in names)
        arguments = [f"package(star-test-support) and ({selected})", "--run-ignored", "only"]
    else:
        arguments = [f"{Path(__file__).with_name('planted_failures.py')}::test_{name}" for name in names]
    environment = {**os.environ, "TEST_STAR_RUNS": str(directory), "TEST_STAR_SECONDS": "1"}
    command = ["bash", "-c", GATE, "gate", runner, "planted", *arguments]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    print(done.stdout, done.stderr)
    return done, [(directory / name).read_text().count("run") for name in names]


@pytest.mark.parametrize("runner", RUNNERS)
def test_tests_that_ran_out_of_time_run_again_and_the_last_line_names_them(runner: str, tmp_path: Path) -> None:
    done, runs = run_gate(runner, tmp_path, "is_slow_once", "is_slow_in_a_thread_once", "hangs_once")
    assert (done.returncode, runs) == (0, [2, 2, 2])
    *_, totals, last = done.stdout.splitlines()
    assert totals == "total: 3 passed, 0 failed, 0 skipped"
    assert last.startswith("ran out of time") and "is_slow_once" in last and "hangs_once" in last


@pytest.mark.parametrize("runner", RUNNERS)
def test_a_test_gets_one_rerun(runner: str, tmp_path: Path) -> None:
    done, runs = run_gate(runner, tmp_path, "is_always_slow")
    assert (done.returncode, runs) == (1, [2])


FURTHER_FAULTS = [
    *((runner, "waits_after_a_logged_panic_once") for runner in RUNNERS),
    *((runner, "waits_for_a_failed_thread_once") for runner in RUNNERS),
    *((runner, "waits_after_a_collected_failure_once") for runner in RUNNERS),
    *((runner, "polls_with_a_crashing_client_once") for runner in RUNNERS),
    ("pytest", "waits_for_a_failed_future_once"),
    ("pytest", "waits_for_a_failed_task_once"),
    ("pytest", "waits_for_a_failed_child_once"),
    ("pytest", "waits_for_a_failed_pool_once"),
    ("pytest", "waits_after_a_captured_traceback_once"),
    ("pytest", "hangs_after_a_wrong_value_once"),
]


@pytest.mark.parametrize(
    ("runner", "name"),
    [
        *((runner, "reads_a_wrong_value_once") for runner in RUNNERS),
        *((runner, "waits_for_a_crashed_server_once") for runner in RUNNERS),
        *(pytest.param(*fault, marks=pytest.mark.long) for fault in FURTHER_FAULTS),
    ],
)
def test_a_fault_fails_the_gate_and_is_not_run_again(runner: str, name: str, tmp_path: Path) -> None:
    done, runs = run_gate(runner, tmp_path, name)
    assert (done.returncode, runs) == (1, [1])
    before, totals, _ = done.stdout.rpartition("total: 0 passed, 1 failed")
    assert totals and name in before.splitlines()[-1]
