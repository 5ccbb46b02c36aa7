"""An operator's retry policy: a consumer's options, its stream's defaults, and who may name a dead-letter subject."""

import json
import re

import pytest
from nats.errors import NoRespondersError
from support.brokers import Brokers, until
from support.harness import TIMEOUT
from support.kafka_nodes import Node, http
from support.sites import site
from test_options import FROM_EAST, keys, options, own, worker

USERS = """no_auth_user: admin, authorization { users [
  { user: admin, password: pw }
  { user: team, password: pw, permissions { publish { allow: ["$JS.>", "DEAD.>", "PAY.b"], deny: "PAY.b" } } }
  { user: reader, password: pw, permissions { publish { deny: ["$JS.API.*.NAMES", "$JS.API.*.RESET.>"] } } }
] }"""


def defaults(**named):
    return {f"levee.consumer.{name}": value for name, value in named.items()}


def fail(node, stream, times, answer=b"-NAK"):
    """Publishes a job, and naks that many deliveries of it."""
    node.publish(f"{stream}.job")

    async def work(client):
        pulls = await client.jetstream().pull_subscribe_bind("C", stream)
        for _ in range(times):
            (job,) = await pulls.fetch(1, TIMEOUT)
            await client.request(job.reply, answer, TIMEOUT)

    node.with_nats(work)


def listed(node, *owner):
    rows = json.loads(node.levee("option", "list", *owner, "--json"))["options"]
    return [row for row in rows if row["value"]]


@pytest.mark.parametrize("partitions", ["1", "2"])
def test_a_policy_holds_for_a_consumer_that_is_declared_and_created_again(node, name, partitions):
    dead = f"dead{name}"
    node.create(dead)
    node.create(name, num_replicas=3, metadata=keys(partitions=partitions))
    declared = node.api(**worker(name))["config"]

    node.levee("option", "set", name, f"consumer.dead_letter={dead}.c", "consumer.max_deliver=2")
    node.api(f"STREAM.UPDATE.{name}", **own(name, num_replicas=3))
    assert node.api(**worker(name, "create"))["config"] == declared
    fail(node, name, 2)
    until(lambda: node.count(dead) == 1)

    node.api(f"CONSUMER.DELETE.{name}.C")
    node.api(**worker(name, deliver_policy="new"))
    fail(node, name, 2)
    until(lambda: node.count(dead) == 2)

    node.levee("option", "set", name, "--consumer", "C", "max_deliver=3", "nak_delays=1ms,5ms")
    assert node.api(**worker(name, "create", deliver_policy="new"))["config"]["max_deliver"] == -1
    fail(node, name, 3)
    until(lambda: node.count(dead) == 3)


@pytest.mark.parametrize("flags", [[], ["--republish"]])
def test_a_dry_run_of_a_redrive_works_for_a_user_who_is_denied_its_checks(servers, flags):
    node = servers.start(top=USERS)[0]
    node.create("DEAD")
    node.create("S")
    node.api(**worker("S", metadata=keys(dead_letter="DEAD.c", max_deliver="1")))
    fail(node, "S", 1)
    until(lambda: node.count("DEAD") == 1)

    login = ["--user", "reader", "--password", "pw", "--timeout", "5s"]
    assert "1 would be redriven" in node.levee("redrive", "DEAD", "--dry-run", *flags, *login)


def test_a_new_default_ends_a_job_that_waits_at_an_idle_consumer(node, name):
    node.create(f"dead{name}")
    node.create(name)
    node.api(**worker(name, ack_wait=3600 * 10**9))
    fail(node, name, 3)

    node.update(name, metadata=defaults(dead_letter=f"dead{name}.c", max_deliver="2"))

    until(lambda: node.count(f"dead{name}") == 1)
    assert "Levee-Dead-Deliveries: 3" in node.message(f"dead{name}", 1)[1]


def problem_kinds(node):
    with http(node.monitoring, "/problemz") as response:
        return [one["kind"] for one in json.load(response)["problems"]]


def test_a_dead_letter_outlasts_the_default_that_named_its_subject(servers):
    (node,) = servers.start()
    node.create("S", retention="workqueue", metadata=defaults(dead_letter="MISSING.c"))
    node.api(**worker("S"))
    fail(node, "S", 1, b"+TERM")

    node.levee("option", "unset", "S", "consumer.dead_letter")
    node.restart()
    until(lambda: "dead_letters_waiting" in problem_kinds(node))
    node.api(**worker("S"))

    node.create("DEAD")
    node.levee("option", "set", "S", "consumer.dead_letter=DEAD.c")
    until(lambda: (node.count("S"), node.count("DEAD")) == (0, 1))


def test_the_list_has_the_source_of_each_value(servers):
    (node,) = servers.start()
    node.create("PLAIN")
    policy = defaults(max_deliver="2", nak_delays="1s", disconnect_grace="5s")
    node.create("S", metadata=keys(partitions="2") | policy)
    node.api(**worker("S", max_deliver=7, metadata=keys(nak_delays="0s")))

    of_consumer = listed(node, "S", "--consumer", "C")
    node.api("CONSUMER.CREATE.S~1.D", stream_name="S~1", config=worker("S", durable_name="D")["config"])

    assert [(row["name"], row["value"], row["source"]) for row in of_consumer] == [
        ("disconnect_grace", "5s", "stream"),
        ("max_deliver", "7", "field"),
        ("nak_delays", "0s", "consumer"),
    ]
    assert listed(node) == listed(node, "S") + of_consumer + listed(node, "S~1", "--consumer", "D")
    assert re.search("S +C +disconnect_grace +5s +stream", node.levee("option", "list"))


def test_an_invalid_policy_is_refused(node, name, capsys):
    node.create(name)
    node.api(**worker(name))

    node.levee("option", "set", name, "max_deliver=3", expect=2)
    assert "or use consumer.max_deliver" in capsys.readouterr().out
    for words, reason in [
        ("consumer.max_deliver=0", 'levee.consumer.max_deliver is "0"'),
        ("consumer.nak_delays=1s,,2s", "durations"),
        (f"consumer.dead_letter={name}.dead", "their own dead letters"),
        (f"consumer.dead_letter=no{name}", "no stream captures"),
        ("--consumer C max_deliver=9999999999", "a number from 1"),
        ("--consumer C nak_delays=-1s", "not negative"),
        (f"--consumer C nak_delays={'1s,' * 64}1s", "1 to 64"),
    ]:
        node.levee("option", "set", name, *words.split(), expect=1)
        assert reason in capsys.readouterr().out, words
    mistyped = node.refusal(f"STREAM.UPDATE.{name}", **own(name, metadata=defaults(maxdeliver="3")))

    assert 'did you mean "levee.consumer.max_deliver"' in mistyped["description"]
    assert (options(node, name), options(node, name, "C")) == ({}, {})


@pytest.mark.parametrize("way", ["switchover", "backup"])
def test_the_jobs_that_a_default_has_ended_move_with_their_stream(servers, backup, way):
    east, west = servers.start_sites()
    east.create("S", metadata=defaults(max_deliver="2", dead_letter="DEAD.c"))
    east.create("KEPT", retention="interest", metadata=defaults(max_deliver="2"))
    for stream in "S", "KEPT":
        east.api(**worker(stream, ack_wait=3600 * 10**9))
        fail(east, stream, 2)
        # The confirmation of an ack shows that the naks before it are committed.
        east.publish(f"{stream}.good")
        (job,) = east.pull(stream, "C", 1)
        east.with_nats(lambda client, job=job: client.request(job.reply, b"+ACK", TIMEOUT))

    if way == "backup":
        backup(east, "create")
        backup(west, "restore", "--yes")
    else:
        site(west, "protect", *FROM_EAST)
        site(west, "switchover", *FROM_EAST)
    west.restart()
    west.create("DEAD")

    until(lambda: west.count("DEAD") == 1)
    assert west.count("KEPT") == 1
    west.api("CONSUMER.DELETE.KEPT.C")
    assert west.count("KEPT") == 0, "the consumer knew that it held the job"


def responds(node, subject):
    try:
        return "error" not in node.request(subject)
    except NoRespondersError:
        return False


class ThirdWithoutJetStream(Node):
    def configure(self, nodes, **settings):
        super().configure(nodes, **settings)
        if self is nodes[2]:
            cluster = next(line for line in self.config.read_text().splitlines() if "cluster {" in line)
            ports = f"listen: '127.0.0.1:{self.port}', http: '127.0.0.1:{self.monitoring}'"
            store = f"jetstream {{ enabled: false, store_dir: '{self.store}' }}"
            self.config.write_text(f"server_name: {self.name}, {ports}, {store}\n{cluster}\n{USERS}")


@pytest.mark.parametrize("way", ["direct", "proxy", "site"])
def test_a_user_cannot_newly_set_a_dead_letter_subject_that_it_may_not_publish_to(servers, way):
    prefix = "$JS.east.API" if way == "site" else "$JS.API"
    if way == "site":
        node, entry = servers.start_sites(top=USERS)
    elif way == "proxy":
        node, _, entry = Brokers.start(servers, 3, ThirdWithoutJetStream, top=USERS)
    else:
        node = entry = servers.start(top=USERS)[0]
    for stream in "PAY", "DEAD", "S":
        node.create(stream)
    until(lambda: responds(entry, f"{prefix}.STREAM.INFO.S"))

    def error(endpoint, **body):
        response = entry.request(f"{prefix}.{endpoint}", json.dumps(body).encode(), {"Own": "1"}, "team")
        return response.get("error", {}).get("description", "")

    def requests(subject):
        consumer, default = worker("S", metadata=keys(dead_letter=subject)), defaults(dead_letter=subject)
        return [
            consumer,
            consumer | {"endpoint": "CONSUMER.DURABLE.CREATE.S.C"},
            own("S", metadata=default, endpoint="STREAM.UPDATE.S"),
            own("T", metadata=default, endpoint="STREAM.CREATE.T"),
        ]

    unnamed = worker("S", durable_name="", metadata=keys(dead_letter="PAY.a")) | {
        "endpoint": "CONSUMER.CREATE.S"
    }
    for request in [*requests("PAY.a"), unnamed]:
        assert "may not publish" in error(**request), request
    if way != "site":
        assert "may not publish" in error(
            "STREAM.RESTORE.T", config=own("T", metadata=defaults(dead_letter="PAY.a"))
        )
    for request in requests("PAY.a"):
        node.api(**request)
        assert error(**request) == "", "an application repeats what is stored"
    for request in requests("PAY.b"):
        assert "may not publish" in error(**request), request
    for request in requests("DEAD.a")[:3]:
        assert error(**request) == "", request
