"""The programs of deploy/docs/build/kafka.md, with only the address changed."""

import re
import sys
from pathlib import Path

from support.brokers import until
from support.kafka_clients import Kafka, values
from support.kafka_nodes import run
from test_access import login

MANUAL = (Path(__file__).parents[2] / "deploy/docs/build/kafka.md").read_text()


def blocks(heading):
    section = MANUAL.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w*\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def execute(program, node):
    assert "localhost:9092" in program
    run(sys.executable, "-c", program.replace("localhost:9092", f"127.0.0.1:{node.kafka}"))


def test_the_transaction_example_writes_invoices_and_commits_their_orders(servers):
    (program,), (node,) = blocks("Process records exactly once"), servers.start()
    kafka = Kafka([node])
    kafka.produce("orders", [("ann", "order 1"), ("bob", "order 2")])

    execute(program, node)

    assert values(until(lambda: kafka.read("invoices"))) == [b"invoice for order 1", b"invoice for order 2"]
    assert kafka.committed("billing") == {0: 2}


def test_the_sasl_example_logs_in_and_produces(servers):
    users, program = blocks("Log in")
    (node,) = servers.start(top=users)

    execute(program, node)

    assert values(login(node, "shop", password="s3cret").read("orders", group="billing")) == [b"order 3"]
