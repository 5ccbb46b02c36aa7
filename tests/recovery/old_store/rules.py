"""The requests that clusters.py leaves in the log tails. A release gets all that exist when it is recorded.

Each case meets apply rules that a feature level has changed, and has three parts. The first is checkpointed
on all servers, the second only on n1, and the third on none. A write follows each verdict, so that a changed
verdict moves it to another sequence. Nothing is left that could expire or become due before the year 2126.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast

import fourth
from fourth import Transaction, succeeded
from make import CENTURY_NS, VOLATILE, Client, Headers, frame, stable
from second import wait_until
from third import Kafka, Site

COMMON = {"num_replicas": 3, "duplicate_window": CENTURY_NS}
BUCKET = {"max_msgs_per_subject": 1, "discard": "new", "allow_rollup_hdrs": True, "allow_direct": True}
CREATE = {"Nats-Expected-Last-Subject-Sequence": "0"}
ON_N1 = json.dumps({"placement": {"preferred": "n1"}})
ROLLUP = {"Nats-Rollup": "sub"}
# The messages that one step of a sweep removes.
SWEEP_STEP = 16_384
# A TTL of one second has ended by then, also at the levels that round it up to a quarter second.
EXPIRED_S = 1.4

Case = Iterator[None]


class Journal:
    """Sends requests, and records them with their responses, which may be refusals."""

    def __init__(self, client: Client, steps: list[Any] | None = None) -> None:
        self.client = client
        self.steps = [] if steps is None else steps

    def send(self, subject: str, payload: str = "", headers: Headers | None = None) -> Any:
        # A confirmed ack has no payload.
        answer = json.loads(self.client.request(subject, payload, headers).payload or "{}")
        shown = stable(answer, VOLATILE | {"type", "config", "state", "created"})
        self.steps.append({"subject": subject, "headers": headers or {}, "payload": payload, "answer": shown})
        return answer

    def api(self, subject: str, **body: Any) -> Any:
        return self.send(f"$JS.API.{subject}", json.dumps(body))

    def stream(self, name: str, *subjects: str, **config: Any) -> None:
        self.client.stream(name, subjects=subjects, **COMMON, **config)

    def update(self, name: str, *subjects: str, **config: Any) -> None:
        self.api(f"STREAM.UPDATE.{name}", name=name, subjects=subjects, **COMMON, **config)

    def consumer(self, stream: str, name: str, **config: Any) -> None:
        config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": CENTURY_NS, **config}
        self.api(f"CONSUMER.CREATE.{stream}.{name}", stream_name=stream, config=config)

    def settle(self, stream: str, consumer: str, verdict: str = "+ACK") -> None:
        self.send(self.client.pull(stream, consumer), verdict)

    def state(self, stream: str) -> Any:
        return self.client.api(f"STREAM.INFO.{stream}")["state"]

    def fill(self, subject: str, count: int) -> None:
        """Does not record these messages, of which at most the last one stays."""
        for _ in range(count // 4096):
            self.client.socket.sendall(frame(subject, "", "") * 4095)
            self.client.publish(subject)


def ask(client: Client, subject: str, **body: Any) -> Any:
    """Repeats a request until it succeeds."""
    for _ in range(100):
        with suppress(RuntimeError, ValueError):
            return client.api(subject, **body)
        time.sleep(0.3)
    return client.api(subject, **body)


def lead_on_n1(shop: Client, stream: str) -> None:
    while ask(shop, f"STREAM.INFO.{stream}")["cluster"].get("leader") != "n1":
        shop.request(f"$JS.API.STREAM.LEADER.STEPDOWN.{stream}", ON_N1)
        time.sleep(0.3)


def everyday(shop: Journal) -> Case:
    """Duplicates, limits, purges, rollups and acks, whose rules no level has changed yet."""
    limits = {"max_msgs": 12, "max_msgs_per_subject": 4, "allow_rollup_hdrs": True}
    shop.stream("ORDERS", "orders.*", **limits)
    shop.stream("EVENTS", "events", retention="interest")
    shop.consumer("ORDERS", "worker")
    for name in ("fast", "slow"):
        shop.consumer("EVENTS", name)
    shop.send("orders.a", "checkpointed", {"Nats-Msg-Id": "0"})
    yield
    for number in range(20):
        shop.send(f"orders.{'abcd'[number % 4]}", f"order {number}", {"Nats-Msg-Id": str(number % 18)})
    for verdict in ("+ACK", "+TERM", f'-NAK {{"delay": {CENTURY_NS}}}', "+ACK"):
        shop.settle("ORDERS", "worker", verdict)
    shop.api("STREAM.PURGE.ORDERS", filter="orders.a", keep=1)
    shop.api("STREAM.MSG.DELETE.ORDERS", seq=16, no_erase=True)
    shop.send("orders.b", "rolls up", ROLLUP)
    shop.update("ORDERS", "orders.*", **{**limits, "max_msgs_per_subject": 2})
    shop.consumer("ORDERS", "worker", description="updated")
    for number in range(3):
        shop.send("events", f"event {number}")
        shop.settle("EVENTS", "fast")
    shop.settle("EVENTS", "slow")
    yield
    shop.send("orders.c", "a duplicate", {"Nats-Msg-Id": "3"})
    shop.send("orders.c", "last")
    shop.settle("EVENTS", "slow")


def expired_keys(shop: Journal) -> Case:
    """Below level 6, a key that has expired exists until a tick removes it."""
    shop.stream("KV_locks", "$KV.locks.>", allow_msg_ttl=True, **BUCKET)
    yield
    shop.send("$KV.locks.door", "expires", {"Nats-TTL": "1s"})
    # The timer of that tick is on the slow clock.
    time.sleep(EXPIRED_S)
    shop.send("$KV.locks.door", "created before the tick", CREATE)
    shop.send("$KV.locks.window", "after the verdict", CREATE)
    yield
    shop.send("$KV.locks.door", "created after the tick", CREATE)
    shop.send("$KV.locks.gate", "last", CREATE)


def markers(shop: Journal) -> Case:
    """Below level 7, a full bucket drops a delete marker."""
    config = {"max_bytes": 250, "allow_msg_ttl": True, "subject_delete_marker_ttl": CENTURY_NS, **BUCKET}
    shop.stream("KV_full", "$KV.full.>", **config)
    yield
    for key in "abc":
        shop.send(f"$KV.full.{key}", "", {"Nats-TTL": "1s"})
    wait_until(lambda: shop.state("KV_full")["last_seq"] > 3)
    shop.update("KV_full", "$KV.full.>", **{**config, "max_bytes": -1})
    shop.send("$KV.full.d", "after the verdict")
    yield
    shop.send("$KV.full.e", "last")


def objects(shop: Journal) -> Case:
    """Level 7 refuses an incomplete object and a purge of a replacement, and deletes from a full store."""

    def describe(bucket: str, name: str, nuid: str, chunks: int, **fields: Any) -> None:
        description = {"name": name, "bucket": bucket, "nuid": nuid, "chunks": chunks, **fields}
        shop.send(f"$O.{bucket}.M.{name}", json.dumps(description), ROLLUP)

    config = {"discard": "new", "allow_rollup_hdrs": True}
    shop.stream("OBJ_files", "$O.files.C.>", "$O.files.M.>", **config)
    shop.stream("OBJ_full", "$O.full.C.>", "$O.full.M.>", max_msgs=2, **config)
    yield
    for nuid in ("old", "new"):
        shop.send(f"$O.files.C.{nuid}", f"the {nuid} version")
        describe("files", "report", nuid, 1)
    shop.api("STREAM.PURGE.OBJ_files", filter="$O.files.C.new")
    shop.send("$O.files.C.torn", "one of two chunks")
    describe("files", "photo", "torn", 2)
    shop.send("$O.full.C.only", "a chunk")
    describe("full", "report", "only", 1, description="longer than that of a deleted object")
    describe("full", "report", "only", 0, deleted=True)
    shop.api("STREAM.PURGE.OBJ_full", filter="$O.full.C.only")
    yield
    for bucket in ("files", "full"):
        shop.send(f"$O.{bucket}.C.last", "after the verdicts")


def expected_ids(shop: Journal) -> Case:
    """Below level 6, only the last message id meets an expectation."""
    shop.stream("CHAIN", "chain")
    yield
    for name in ("first", "second"):
        shop.send("chain", name, {"Nats-Msg-Id": name})
    shop.send("chain", "follows", {"Nats-Expected-Last-Msg-Id": "first", "Nats-Expected-In-Window": "true"})
    yield
    shop.send("chain", "after the verdict")


def schedules(shop: Journal) -> Case:
    """Below level 3, a message that ends a schedule cancels that of its own subject, and copies lose more."""
    shop.stream("PLANS", "plans.*", allow_msg_schedules=True)
    shop.stream("PLANS_COPY", sources=[{"name": "PLANS"}], allow_rollup_hdrs=True)
    yield
    for name in "ab":
        plan = {"Nats-Schedule": "@at 2126-01-01T00:00:00Z", "Nats-Schedule-Target": "plans.out"}
        shop.send(f"plans.{name}", f"schedule {name}", plan)
    for subject, ended in (("plans.b", "plans.a"), ("plans.out", "plans.b")):
        shop.send(subject, f"ends {ended}", {"Nats-Schedule-Next": "purge", "Nats-Scheduler": ended})
        wait_until(lambda: shop.state("PLANS_COPY")["last_seq"] >= 3)
    yield
    shop.send("plans.out", "last")


def consumers(shop: Journal) -> Case:
    """Levels 2, 3, 5 and 6 accept more consumers. From level 6 on, a trigger's reset keeps its returns."""
    shop.stream("JOBS", "jobs.>")
    shop.stream("QUEUE", "queue", retention="workqueue")
    yield
    for number in range(4):
        shop.send("jobs.eu.paid", f"job {number}")
        shop.send("queue", f"job {number}")
    shop.consumer("JOBS", "overlap", filter_subjects=["jobs.eu.*", "jobs.*.paid"])
    shop.consumer("JOBS", "grace", metadata={"levee.disconnect_grace": "10s"})
    shop.consumer("JOBS", "limited", metadata={"levee.max_deliver": "3"})
    for name in ("worker", "trigger:billing"):
        shop.consumer("JOBS", name)
        shop.settle("JOBS", name)
        stored = shop.client.api("STREAM.MSG.GET.JOBS", seq=1)["message"]
        shop.api(f"CONSUMER.RESET.JOBS.{name}", seq={"only": 1, "time": stored["time"]})
    shop.api("CONSUMER.RESET.JOBS.trigger:billing", seq=4)
    shop.consumer("QUEUE", "worker")
    shop.stream("QUEUE_COPY", sources=[{"name": "QUEUE"}])
    shop.settle("QUEUE", "worker")
    yield
    shop.send("jobs.us.paid", "last")
    shop.settle("QUEUE", "worker")


def lowered_limit(shop: Journal) -> Case:
    """Below level 6, a lower limit for each subject makes room at once, however many messages go."""
    shop.stream("DENSE", "dense.*", discard="new")
    shop.fill("dense.many", 2 * SWEEP_STEP)
    yield
    shop.update("DENSE", "dense.*", discard="new", max_msgs_per_subject=1, max_msgs=100)
    shop.send("dense.other", "needs the room")
    yield
    shop.send("dense.last", "after the verdict")


def large_purge(shop: Journal) -> Case:
    """At level 6, a purged message exists until the sweep reaches it."""
    shop.stream("SWEPT", "swept.*")
    shop.send("swept.kept", "before the purged ones")
    shop.fill("swept.purged", 3 * SWEEP_STEP)
    yield
    purger = Journal(Client(shop.client.socket.getpeername()[1], "shop"))
    purger.client.socket.sendall(frame("$JS.API.STREAM.PURGE.SWEPT", "unread", '{"filter": "swept.purged"}'))
    attempts = iter(range(1000))
    wait_until(lambda: "error" not in shop.send("swept.purged", f"attempt {next(attempts)}", CREATE), pause=0)
    yield
    shop.send("swept.kept", "after the verdicts")


def partitions(shop: Journal, level: int) -> Case:
    """Level 3 adds partitions, level 4 treats them as one stream, and level 5 records the time of a topic."""
    metadata = {"levee.partitions": "2", "levee.key": "token:2"}
    if level >= 3:
        shop.stream("sales", "sales.*", metadata=metadata)
    yield
    shop.api("STREAM.CREATE.visits", name="visits", subjects=["visits.*"], metadata=metadata, **COMMON)
    if level >= 3:
        # Level 3 refuses it.
        shop.api("STREAM.CREATE.SEEN", name="SEEN", sources=[{"name": "visits"}], **COMMON)
        for key in "abcd":
            shop.send(f"sales.{key}", "names the whole stream", {"Nats-Expected-Stream": "sales"})
        config = shop.client.api("STREAM.INFO.sales~0")["config"]
        shop.api("STREAM.UPDATE.sales~0", **{**config, "max_msgs": 1000})
    yield
    for key in "abcd" if level >= 3 else "":
        shop.send(f"sales.{key}", "after the verdicts")


def transactions(shop: Journal, port: int) -> Case:
    """At level 4, a purge also removes the records of an open transaction."""
    shop.stream(fourth.TOPIC, "pay.*", metadata={"levee.partitions": "2", "levee.key": "token:2"})
    site = cast(Site, SimpleNamespace(kafka=port))
    # The first request for a coordinator creates its stream.
    Kafka(site, []).commit(0)
    lead_on_n1(shop.client, "$KAFKA_groups")
    wait_until(lambda: Kafka(site, []).commit(0))
    yield
    kafka = Kafka(site, [])
    transaction = Transaction(kafka, "purged", 1)
    shop.api("STREAM.PURGE.pay~0")
    transaction.produce(kafka, 1)
    succeeded(transaction.end(kafka, commit=True))
    yield
    for key in "abcd":
        shop.send(f"pay.{key}", "after the commit")


def promotion(shop: Journal, origin: Client, site_command: Callable[..., None]) -> Case:
    """Below level 6, a promoted bucket leaves no gap. Levels 3 to 5 change what a standby keeps."""
    origin.stream("KV_rates", subjects=["$KV.rates.>"], duplicate_window=CENTURY_NS, **BUCKET)
    origin.consumer("KV_rates", "audit")
    origin.publish("$KV.rates.pound", "checkpointed")
    site_command("protect", "--stream", "KV_rates", "--replicas", "3")
    wait_until(lambda: shop.state("KV_rates")["last_seq"] == 1)
    yield
    origin.request(origin.pull("KV_rates", "audit"), "+ACK")
    for number, key in enumerate(("euro", "yen", "euro")):
        origin.publish(f"$KV.rates.{key}", f"rate {number}", {"Nats-Msg-Id": str(number)})
    wait_until(lambda: shop.state("KV_rates")["last_seq"] == 4)
    site_command("promote", "--stream", "KV_rates")
    shop.send("$KV.rates.euro", "a duplicate", {"Nats-Msg-Id": "2"})
    shop.send("$KV.rates.euro", "after the promotion", {"Nats-Expected-Last-Subject-Sequence": "4"})
    yield
    shop.send("$KV.rates.franc", "last")


def listed_objects(shop: Journal) -> Case:
    """Level 8 refuses a purge of any listed object, and knows an object store by its subjects too."""
    config = {"discard": "new", "allow_rollup_hdrs": True}
    shop.stream("OBJ_listed", "$O.listed.C.>", "$O.listed.M.>", **config)
    shop.stream("OBJ_plain", "$O.other.>", **config)
    yield
    shop.send("$O.listed.C.only", "the only version")
    for bucket in ("listed", "other"):
        description = {"name": "report", "bucket": bucket, "nuid": "only", "chunks": 1}
        shop.send(f"$O.{bucket}.M.report", json.dumps(description), ROLLUP)
    shop.api("STREAM.PURGE.OBJ_listed", filter="$O.listed.C.only")
    yield
    for bucket in ("listed", "other"):
        shop.send(f"$O.{bucket}.C.last", "after the verdicts")


def wildcard_rollup(shop: Journal) -> Case:
    """Below level 8, a rollup takes a wildcard in its subject literally."""
    shop.stream("KV_users", "$KV.users.>", **BUCKET)
    yield
    for key in ("user.ann", "user.bob", "admin"):
        shop.send(f"$KV.users.{key}", "before the rollup")
    shop.send("$KV.users.user.*", "", {"KV-Operation": "PURGE", **ROLLUP})
    shop.send("$KV.users.user.ann", "created again", CREATE)
    yield
    shop.send("$KV.users.guest", "after the verdict")


def trigger_hold(shop: Journal) -> Case:
    """Below level 8, limits remove the events that a trigger has not finished."""
    shop.stream("HELD", "held.*", max_msgs=3, max_msgs_per_subject=1)
    shop.consumer("HELD", "trigger:idle:billing")
    yield
    for key in "aabcde":
        shop.send(f"held.{key}", "before the trigger has it")
    shop.settle("HELD", "trigger:idle:billing")
    shop.send("held.b", "needs the key to be gone", CREATE)
    yield
    shop.send("held.f", "after the verdict")


def lanes(shop: Journal) -> Case:
    """Level 8 adds lanes, which refuse wider filters, and lets a worker ask for fewer replicas."""
    shop.stream("TENANTS", "tenants.>", retention="workqueue")
    options = {"metadata": {"levee.fair": "token:2", "levee.priority": "tenants.*.urgent"}, "num_replicas": 1}
    yield
    for job in ("acme.normal", "acme.normal", "acme.normal", "bolt.normal", "bolt.normal", "acme.urgent"):
        shop.send(f"tenants.{job}", "a job")
    shop.consumer("TENANTS", "fair", filter_subjects=["tenants.acme.*", "tenants.bolt.*"], **options)
    has_lanes = "error" not in shop.steps[-1]["answer"]
    for _ in range(3 if has_lanes else 0):
        shop.settle("TENANTS", "fair")
    for subject in ("tenants.>", "tenants.acme.*"):
        shop.consumer("TENANTS", "fair", filter_subject=subject, **options)
    yield
    shop.send("tenants.acme.urgent", "last")
    if has_lanes:
        shop.settle("TENANTS", "fair")


def erasure(shop: Journal, operator: Journal) -> Case:
    """Level 8 adds erasures."""
    shop.stream("CUSTOMERS", "customers.*")
    yield
    for name in ("ann", "bob"):
        shop.send(f"customers.{name}", f"the address of {name}")
    operator.send("$JS.API.LEVEE.ERASE.START.SHOP.CUSTOMERS", '{"subject": "customers.ann"}')
    shop.send("customers.ann", "needs the subject to be empty", CREATE)
    yield
    shop.send("customers.eve", "after the verdict")


def placement(shop: Journal, operator: Journal) -> Case:
    """From level 8 on, a request without a count of replicas gets three or keeps them, and a drain lasts."""
    shop.stream("KEPT", "kept")
    yield
    shop.api("STREAM.UPDATE.KEPT", name="KEPT", subjects=["kept"], max_msgs=10)
    shop.api("STREAM.CREATE.DEFAULTED", name="DEFAULTED")
    # It equals the stream only because that has the default count.
    shop.api("STREAM.CREATE.DEFAULTED", name="DEFAULTED", num_replicas=1)
    # Every stream has a replica on each server, so none moves.
    for server in ("n2", "n3"):
        operator.api("SERVER.EVACUATE", peer=server)
    operator.api("SERVER.EVACUATE", peer="n2", undo=True)
    yield
    shop.send("kept", "after the update")


def cases(
    shop: Journal, level: int, kafka: int, origin: Client | None, site_command: Callable[..., None]
) -> list[Case]:
    plain = [everyday, expired_keys, markers, objects, expected_ids, schedules, consumers]
    plain += [lowered_limit, large_purge, listed_objects, wildcard_rollup, trigger_hold, lanes]
    chosen = [case(shop) for case in plain] + [partitions(shop, level)]
    if level >= 4:
        chosen.append(transactions(shop, kafka))
    if origin:
        chosen.append(promotion(shop, origin, site_command))
    if level >= 8:
        operator = Journal(Client(shop.client.socket.getpeername()[1], "operator"), shop.steps)
        # A drained server gets no new stream, so that case is the last.
        chosen += [erasure(shop, operator), placement(shop, operator)]
    return chosen
