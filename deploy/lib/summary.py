"""Prints the closing summary of deploy/test, and fails if a test or a step did.

The argument has a directory for each step, with some of these files:

    name       what the step is called
    start      the second of the run at which it began
    outcome    its exit status and the second at which it ended; absent if it was killed
    times      what the shell's `times` printed then
    junit.xml  the report of nextest or pytest
    libtest    what Rust test programs printed
    skips      a line for each skip of a Rust test: suite, test, reason and remedy, between tabs
"""

import os
import re
import sys
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree


@dataclass
class Results:
    passed: int = 0
    failed: list[str] = field(default_factory=list)
    # The start of each failure's message, because a CI service may keep only the end of the log.
    causes: dict[str, str] = field(default_factory=dict)
    # The reason and the remedy for each test.
    skipped: dict[str, tuple[str, str]] = field(default_factory=dict)
    # The seconds of the tests of each suite, added up.
    suites: dict[str, float] = field(default_factory=dict)

    def add_junit(self, report: str) -> None:
        try:
            root = ElementTree.fromstring(report)
        except ElementTree.ParseError as error:
            self.failed.append(f"its report is unreadable: {error}")
            return
        for suite in root.iter("testsuite"):
            self.suites[suite.get("name", "")] = sum(float(case.get("time", 0)) for case in suite)
        for case in root.iter("testcase"):
            test = f"{case.get('classname')} {case.get('name')}"
            if failures := case.findall("failure") + case.findall("error"):
                # pytest reports a test again if its teardown fails too.
                if test not in self.failed:
                    self.failed.append(test)
                    self.causes[test] = cause_of(failures[0])
            elif (skip := case.find("skipped")) is None:
                self.passed += 1
            elif os.environ.get("CI") == "true":
                self.failed.append(f"{test} can not run, and CI must run everything: {skip.get('message')}")
            else:
                reason, _, remedy = skip.get("message", "").partition("; ")
                self.skipped[test] = (reason, remedy or "the test names none")

    def add_libtest(self, output: str) -> None:
        self.passed += sum(map(int, re.findall(r"^test result: \S+ (\d+) passed;", output, re.MULTILINE)))
        for names in re.findall(r"^failures:\n((?:    .+\n)+)\ntest result: ", output, re.MULTILINE):
            self.failed += [name.strip() for name in names.splitlines()]

    def add_skips(self, lines: str) -> None:
        """Rust's runners count these tests as passed, unless they went on and failed."""
        failed = {test.split()[-1] for test in self.failed}
        for line in lines.splitlines():
            suite, name, reason, remedy = line.split("\t")
            if name not in failed and f"{suite} {name}" not in self.skipped:
                self.skipped[f"{suite} {name}"] = (reason, remedy)
                # A program that crashed has printed no count.
                self.passed = max(self.passed - 1, 0)


def cause_of(failure: ElementTree.Element) -> str:
    """nextest's text continues its message, while pytest's begins with the source of the test."""
    message, text = failure.get("message", ""), failure.text or ""
    lines = (text if text.startswith(message) else message).splitlines()
    return "".join(f"\n      {line[:300]}" for line in lines[:5])


def read(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


def cpu_seconds(times: str) -> float:
    return sum(
        int(minutes) * 60 + float(seconds) for minutes, seconds in re.findall(r"(\d+)m([\d.]+)s", times)
    )


def row(outcome: str, start: object, seconds: object, cpu: object, name: str) -> str:
    return f"{outcome:7} {start:>7} {seconds:>7} {cpu:>7}  {name}"


def main(steps: Path) -> int:
    total, last_end, total_cpu = Results(), 0, 0
    print(row("", "start", "seconds", "CPU", "step"))
    for step in sorted(steps.iterdir()):
        name, results = read(step / "name").strip(), Results()
        start, cpu = int(read(step / "start")), round(cpu_seconds(read(step / "times")))
        status, end = read(step / "outcome").split() or ("unknown", str(start))
        last_end, total_cpu = max(last_end, int(end)), total_cpu + cpu
        if report := read(step / "junit.xml"):
            results.add_junit(report)
        results.add_libtest(read(step / "libtest"))
        results.add_skips(read(step / "skips"))
        if status != "0" and not results.failed:
            results.failed.append(f"exit status {status}")
        outcome = (
            "FAILED" if results.failed else "skipped" if results.skipped and not results.passed else "ok"
        )
        print(row(outcome, start, int(end) - start, cpu, name))
        if len(results.suites) > 1:
            for suite, time in sorted(results.suites.items(), key=lambda each: -each[1]):
                if time >= 1:
                    print(row("", "", round(time), "", f"  in the tests of {suite}"))
        total.passed += results.passed
        total.failed += [f"{name}: {test}{results.causes.get(test, '')}" for test in results.failed]
        total.skipped |= results.skipped
    print(row("", "", last_end, total_cpu, "the whole run"))

    by_cause = defaultdict(list)
    for test, cause in sorted(total.skipped.items()):
        by_cause[cause].append(test)
    for (reason, remedy), tests in by_cause.items():
        print(f"\nSkipped: {reason}\nRemedy: {remedy}", *tests, sep="\n  ")
    if total.failed:
        print("\nFailed:", *total.failed, sep="\n  ")
    print(f"\n{total.passed} passed, {len(total.failed)} failed, {len(total.skipped)} skipped")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
