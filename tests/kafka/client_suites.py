"""franz-go's and librdkafka's own suites and Kafka's TransactionsTest, against three servers of Kafka and of Levee.

Run them with `deploy/test --kafka-suites`. Each test gets a process, because a failure can end it. The outcomes and logs stay in
the build directory, so `-k "not apache"` compares with Kafka's last run. LEVEE_KAFKA_TESTS selects tests by a regular
expression.
"""

import json
import os
import re
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from reference import apache_kafka
from support.kafka_clients import BUILD, Kafka, jvm
from support.kafka_nodes import run

ROOT = BUILD / "kafka-suites"
README = Path(__file__).with_name("README.md")
SECONDS_MAX = 300


class FranzGo:
    name, jobs, directory = "franz-go", 3, ROOT

    def tests(self):
        return run(ROOT / "franz-go", "-test.list=^Test").split()

    def command(self, test, bootstrap, _nodes):
        variables = {"KGO_SEEDS": bootstrap, "KGO_TEST_RECORDS": "20000", "KGO_TEST_MAX_TOPIC_PARTS": "7"}
        return [ROOT / "franz-go", "-test.v", f"-test.run=^{test}$", "-test.parallel=4"], variables

    def is_skipped(self, test, log):
        return f"\n--- SKIP: {test} " in log


class Librdkafka:
    name, jobs, directory = "librdkafka", 12, ROOT / "librdkafka/tests"

    def tests(self):
        """Those that use the brokers."""
        declared = re.findall(
            r"^ +_TEST\((0\w+),([^)]*)", (self.directory / "test.c").read_text(), re.MULTILINE
        )
        names = [name for name, flags in declared if "LOCAL" not in flags and "MANUAL" not in flags]
        # The runner selects tests by their number, which a few share.
        return sorted({name[:4]: name for name in reversed(names)}.values())

    def command(self, test, bootstrap, _nodes):
        config = ROOT / f"{test}.conf"
        config.write_text(f"bootstrap.servers={bootstrap}\n")
        variables = {"TESTS": test[:4], "RDKAFKA_TEST_CONF": config, "LD_LIBRARY_PATH": "../src:../src-cpp"}
        return ["./test-runner", "-L", "-Q"], variables | {"TEST_KAFKA_VERSION": "4.1.2"}

    def is_skipped(self, test, log):
        return not re.search(rf"= Test {test[:4]}\w* PASSED", log)


class Java:
    """Its tests pause servers and have fixed topics, so they run one at a time."""

    name, jobs, directory = "java", 1, ROOT
    harness = (*jvm("suite"), "kafka.api.IntegrationTestHarness")

    def tests(self):
        return run(*self.harness).split()

    def command(self, test, _bootstrap, nodes):
        return [*self.harness, test, *(f"{node.kafka}:{node.process.pid}" for node in nodes)], {}

    def is_skipped(self, _test, _log):
        return False


SUITES = pytest.mark.parametrize("suite", [FranzGo(), Librdkafka(), Java()], ids=lambda suite: suite.name)


def outcomes(suite, server):
    file = ROOT / f"{suite.name}-on-{server}.json"
    return file, json.loads(file.read_text()) if file.exists() else {}


def run_suite(suite, server, nodes):
    (file, results), bootstrap = outcomes(suite, server), Kafka(nodes).bootstrap
    logs = file.with_suffix("")
    logs.mkdir(exist_ok=True)

    def run_test(test):
        (command, variables), log = suite.command(test, bootstrap, nodes), logs / test
        with log.open("w") as out:
            limited = ["timeout", str(SECONDS_MAX), *command]
            status = subprocess.call(
                limited, env=os.environ | variables, cwd=suite.directory, stdout=out, stderr=out
            )
        is_skipped = suite.is_skipped(test, log.read_text(errors="replace"))
        results[test] = "failed" if status else "skipped" if is_skipped else "passed"
        print(f"{suite.name} on {server}: {test} {results[test]}", flush=True)

    with ThreadPoolExecutor(suite.jobs) as pool:
        list(
            pool.map(
                run_test, filter(re.compile(os.environ.get("LEVEE_KAFKA_TESTS", "")).search, suite.tests())
            )
        )
    file.write_text(json.dumps(results))
    print(f"{suite.name} on {server}: {dict(Counter(results.values()))}; the logs are in {logs}")
    return results


@SUITES
def test_apache_kafka_passes_most(suite):
    settings = {
        "num_partitions": 4,
        "group_initial_rebalance_delay_ms": 3000,
        "transaction_abort_timed_out_transaction_cleanup_interval_ms": 200,
    }
    with apache_kafka(3, **settings) as brokers:
        counts = Counter(run_suite(suite, "kafka", brokers).values())

    assert counts["passed"] > 4 * counts["failed"]


@SUITES
def test_the_manual_explains_what_only_levee_fails(suite, servers):
    ours = run_suite(suite, "levee", servers.start(3, kafka="default_partitions: 4"))

    passed = [test for test, outcome in outcomes(suite, "kafka")[1].items() if outcome == "passed"]
    assert passed, "run the suite on Kafka first"
    assert [
        test for test in passed if ours.get(test) != "passed" and f"`{test}`" not in README.read_text()
    ] == []
