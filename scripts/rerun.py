"""Decides from a JUnit report of nextest or pytest whether failed tests may run once more: rerun.py REPORT

If every failed test only ran out of time, it prints one line for each and succeeds. Otherwise it fails.
A line is `nextest BINARY TEST` or `pytest FILE TEST`, separated by tabs. Decision 0055 in DESIGN/ has the reasons.
"""

from __future__ import annotations

import re
import sys
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

MARKER = "out of time: "


def only_ran_out_of_time(case: Element, failures: list[Element]) -> bool:
    """Returns whether the harness has reported a timeout, and nothing in the test's output shows another failure."""
    output = "\n".join(text for part in case if part.tag.startswith("system-") for text in part.itertext())
    reports = "\n".join(f"{failure.get('message', '')}\n{failure.text or ''}" for failure in failures)
    if re.search(r"^(E +)?crashed: ", f"{output}\n{reports}", re.MULTILINE):
        return False
    panics = output.count("panicked at ")
    if case.find("properties") is not None:
        is_timeout = all(f"OutOfTime: {MARKER}" in failure.get("message", "") for failure in failures)
        # A failed assertion can be followed by a cleanup that hangs.
        is_chained = re.search(r"^(During handling of|The above exception was)", reports, re.MULTILINE)
        # A child process prints its exception.
        has_other_failure = any(words in output for words in ("Traceback (", " exited ("))
        return is_timeout and not is_chained and not panics and not has_other_failure
    timeouts = len(re.findall(rf"panicked at .*\n{MARKER}", output))
    # A thread that joins a failed one panics too. The first panic is in the output, and decides.
    panics -= len(
        re.findall(r"panicked at .*\n(a scoped thread panicked|.*: Any \{ \.\. \}$|.*: JoinError::Panic)", output, re.M)
    )
    kind = failures[0].get("type", "")
    if kind == "test timeout":
        return panics == timeouts and re.search(f"^{MARKER}", output, re.MULTILINE) is not None
    return kind.endswith("exit code 101") and panics == timeouts > 0


def command_of(case: Element) -> str:
    recorded = case.find("properties/property[@name='test']")
    if recorded is None:
        return f"nextest\t{case.get('classname')}\t{case.get('name')}"
    return "pytest\t" + recorded.get("value", "").replace("::", "\t", 1)


def main() -> None:
    commands = []
    for case in ElementTree.parse(sys.argv[1]).iter("testcase"):
        failures = [part for part in case if part.tag in ("failure", "error")]
        if failures and not only_ran_out_of_time(case, failures):
            sys.exit(
                f"no test runs again, because {case.get('name')} has failed, and its output shows more than a timeout"
            )
        if failures:
            commands.append(command_of(case))
    if not commands:
        sys.exit("no test runs again, because none has failed")
    print("\n".join(dict.fromkeys(commands)))


if __name__ == "__main__":
    main()
