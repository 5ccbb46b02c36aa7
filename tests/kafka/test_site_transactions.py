"""Transactions across switchovers, promotions, recoveries, backups and migrations."""

import base64
import json
import shutil
import signal
from datetime import UTC, datetime

import pytest
from confluent_kafka import KafkaException, TopicPartition
from support.brokers import until
from support.harness import LEVEE, TIMEOUT, freeze
from support.kafka_clients import Kafka, values
from support.kafka_nodes import run
from support.sites import site

GROUPS = "$KAFKA_groups"
FROM_EAST = ("--from", "east", "--all", "--keep-clients", "--yes")


class Transaction:
    """A producer with an open transaction. It reaches whichever site has the Kafka port of `node`."""

    def __init__(self, node, name):
        self.kafka = Kafka([node])
        self.producer = self.kafka.producer(transactional_id=name, transaction_timeout_ms=600_000)
        self.producer.init_transactions(TIMEOUT)
        self.producer.begin_transaction()

    def write(self, value, topic="orders", partitions=(0, 1)):
        errors = []
        self.producer.list_topics(topic, TIMEOUT)
        for partition in partitions:
            self.producer.produce(
                topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error)
            )
        assert self.producer.flush(TIMEOUT) == 0 and not any(errors), errors
        return self

    def consumed(self, offset):
        with self.kafka.consumer("billing") as consumer:
            offsets = [TopicPartition("orders", 0, offset)]
            self.producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT)
        return self

    def commit(self):
        self.producer.commit_transaction(TIMEOUT)

    def abort(self):
        self.producer.abort_transaction(TIMEOUT)


def committed(node, topic="orders"):
    return sorted(values(Kafka([node]).read(topic)))


def both(*written):
    """What a reader gets of values that went to both partitions."""
    return sorted(written * 2)


def state(node, stream):
    return node.request(f"$JS.API.LEVEE.SITE.INFO.{stream}")


def stored(node, stream):
    """The payloads that a get finds in a stream."""
    gets = (json.dumps({"seq": seq + 1}).encode() for seq in range(node.info(stream)["state"]["last_seq"]))
    found = (node.request(f"$JS.API.STREAM.MSG.GET.{stream}", get).get("message") for get in gets)
    return [base64.b64decode(message["data"]) for message in found if message]


def catch_up(east, west):
    def ends(node):
        states = [state(node, stream) for stream in east.names()]
        return [(one.get("last_seq"), one.get("messages"), one.get("transactions")) for one in states]

    until(lambda: ends(west) == ends(east))


def wait_for_site(node, other, *streams):
    """Turns on zero-loss mode."""
    for stream in streams:
        metadata = node.info(stream)["config"].get("metadata", {})
        node.update(stream, metadata=metadata | {"levee.sync_site": other})


def redirect_clients(old, new):
    """Gives the Kafka port of a site that is down to the other, as a DNS change would."""
    old.kill()
    new.config.write_text(new.config.read_text().replace(f":{new.kafka}'", f":{old.kafka}'"))
    old.config.write_text(old.config.read_text().replace(f":{old.kafka}'", f":{new.kafka}'"))
    old.kafka, new.kafka = new.kafka, old.kafka
    new.restart()


def test_open_transactions_continue_after_a_switchover_and_a_zero_loss_promotion(servers):
    east, west = servers.start_sites()
    Kafka([east]).create("orders", 2)
    Kafka([east]).create("audit")
    Transaction(east, "early").write(b"early").commit()
    kept = Transaction(east, "kept").write(b"kept 1").write(b"kept", "audit", [0])
    site(west, "protect", *FROM_EAST)
    dropped = Transaction(east, "dropped").write(b"dropped")
    kept.write(b"kept 2").consumed(1)
    catch_up(east, west)
    assert committed(west) == both(b"early")

    refusal = site(west, "switchover", "--from", "east", "--stream", "orders", "--yes", expect=None)
    assert f"are decided in {GROUPS}" in refusal and state(east, "orders~0")["role"] == "origin"
    site(west, "switchover", *FROM_EAST)
    redirect_clients(east, west)
    dropped.abort()
    assert committed(west) == both(b"early")
    kept.write(b"kept 3").commit()

    expected = both(b"early", b"kept 1", b"kept 2", b"kept 3")
    assert committed(west) == expected and Kafka([west]).committed("billing") == {0: 1}

    east.restart()
    catch_up(west, east)
    wait_for_site(west, "east", "orders", "audit", GROUPS)
    unfinished = Transaction(west, "unfinished").write(b"unfinished")
    Transaction(west, "last").write(b"last").write(b"last", "audit", [0]).consumed(2).commit()
    west.kill()
    report = site(east, "promote", "--from", "west", "--all", "--keep-clients", "--yes")
    redirect_clients(west, east)
    unfinished.commit()

    assert "transaction" not in report
    assert committed(east) == sorted(expected + both(b"unfinished", b"last"))
    assert Kafka([east]).committed("billing") == {0: 2}


def test_an_asynchronous_promotion_aborts_open_transactions_and_names_them(servers):
    east, west = servers.start_sites()
    Kafka([east]).create("orders", 2)
    Transaction(east, "early").write(b"early").commit()
    site(west, "protect", *FROM_EAST)
    halved = Transaction(east, "halved").write(b"first half")
    Transaction(east, "behind").write(b"behind").commit()
    late = Transaction(east, "late").write(b"late", partitions=[0])
    catch_up(east, west)
    west.kill()
    late.write(b"diverged", partitions=[0]).commit()
    halved.write(b"second half")
    redirect_clients(east, west)

    planned, report = (site(west, "promote", *FROM_EAST, *flags) for flags in (["--dry-run"], []))

    for text in (planned, report):
        assert 'aborts 2 records of "halved", "late"' in text and 'aborts 1 record of "halved"' in text, text
        assert "can be torn" in text, text
    with pytest.raises(KafkaException):
        halved.commit()
    Transaction(west, "halved").write(b"again").commit()
    assert committed(west) == both(b"early", b"behind", b"again")

    east.restart()
    report = site(east, "rejoin", "--from", "west", "--all", "--keep-clients", "--yes")
    assert "orders~0: west may have aborted" in report and "orders~1: west may have aborted" not in report
    until(lambda: committed(east) == committed(west))
    until(lambda: stored(east, "orders~0_DIVERGED_1") == [b"behind", b"late", b"diverged"])
    site(east, "switchover", "--from", "west", "--all", "--keep-clients", "--yes")
    site(west, "switchover", *FROM_EAST)


@pytest.mark.parametrize(
    "loss",
    [
        "promotion",
        pytest.param("restore", marks=pytest.mark.slow),
        pytest.param("older store", marks=pytest.mark.slow),
    ],
)
def test_a_copy_keeps_a_commit_that_the_origin_has_lost_although_no_message_follows(servers, backup, loss):
    east, west = servers.start_sites()
    Kafka([east]).create("orders")
    Transaction(east, "early").write(b"early", partitions=[0]).commit()
    late = Transaction(east, "late").write(b"late", partitions=[0])
    site(west, "protect", *FROM_EAST)
    catch_up(east, west)
    origin, copy, name = (west, east, "west") if loss == "promotion" else (east, west, "east")

    if loss == "promotion":
        west.kill()
        late.commit()
        east.kill()
        west.restart()
        site(west, "promote", *FROM_EAST)
        east.restart()
    elif loss == "restore":
        backup(east, "create")
        late.commit()
        catch_up(east, west)
        backup(east, "restore", "--stream", "orders", "--overwrite", "--yes")
    else:
        older = servers.directory / "older"
        east.kill()
        shutil.copytree(east.store, older)
        east.restart()
        late.commit()
        catch_up(east, west)
        east.kill()
        shutil.rmtree(east.store)
        older.rename(east.store)
        east.restart()
    if copy is west:
        until(lambda: "diverged" in json.dumps(state(west, "orders")))
    until(lambda: origin.count("orders") == 1)
    assert copy.count("orders") == 2

    site(copy, "rejoin", "--from", name, "--stream", "orders", "--yes")

    until(lambda: committed(copy) == [b"early"])
    until(lambda: stored(copy, "orders_DIVERGED_1") == [b"late"])


def test_a_promotion_warns_of_transactions_that_only_the_coordinators_standby_has(servers):
    east, west = servers.start_sites()
    Kafka([east]).create("orders")
    Kafka([east]).commit("billing", "orders", {0: 0})
    site(west, "protect", *FROM_EAST)
    catch_up(east, west)

    assert "offsets may be committed although" in site(west, "promote", *FROM_EAST, "--dry-run")


@pytest.mark.slow
def test_no_partition_joins_a_transaction_before_the_zero_loss_standby_knows_of_it(servers):
    east, west = servers.start_sites()
    Kafka([east]).create("orders", 2)
    pending = Transaction(east, "pending").write(b"pending", partitions=[0])
    site(west, "protect", *FROM_EAST)
    wait_for_site(east, "west", GROUPS)
    catch_up(east, west)

    freeze(west)
    pending.producer.produce("orders", b"pending", partition=1)
    # The coordinator gives up on its write, and finds it in its log when the producer tries again.
    until(lambda: "fail: zero-loss mode" in east.log.read_text())
    assert pending.producer.flush(3) == 1
    west.process.send_signal(signal.SIGCONT)
    pending.commit()

    assert committed(east) == both(b"pending")


@pytest.mark.slow
def test_a_recovery_aborts_open_transactions_and_says_so(servers):
    survivor, *lost = servers.start(3)
    Kafka([survivor]).create("orders", 2, 3)
    halved = Transaction(survivor, "halved").write(b"first half").consumed(1)
    Transaction(survivor, "behind").write(b"behind").commit()

    def has_all(stream):
        return all(
            peer["current"] and not peer.get("lag") for peer in survivor.info(stream)["cluster"]["replicas"]
        )

    until(lambda: all(map(has_all, ["orders~0", "orders~1", GROUPS])))
    for node in lost:
        node.kill()

    assert "aborts its open transactions" in survivor.levee("recover", "--yes")

    until(lambda: committed(survivor) == both(b"behind"))
    with pytest.raises(KafkaException):
        halved.commit()
    Transaction(survivor, "halved").write(b"again").commit()
    assert committed(survivor) == both(b"behind", b"again") and Kafka([survivor]).committed("billing") == {}


def test_a_migration_waits_for_an_open_transaction(servers):
    (source,), (target,) = servers.start(), servers.start()
    migrate = ("migrate", "--from", f"nats://127.0.0.1:{source.port}", "--stream", "orders", "--json")
    cut_over = (*migrate, "--cutover", "--yes", "--idle", "0s")
    Kafka([source]).create("orders")
    Transaction(source, "early").write(b"early", partitions=[0]).commit()
    slow = Transaction(source, "slow").write(b"slow", partitions=[0])
    source.publish("kafka.orders", b"behind")

    target.levee(*migrate, "--once")
    assert "a transaction is open" in target.levee(*cut_over, "--wait", "1s", expect=1)
    slow.commit()
    target.levee(*cut_over)

    assert committed(target) == [b"behind", b"early", b"slow"]


def test_a_redrive_does_not_report_success_behind_an_open_transaction(servers):
    (node,) = servers.start()
    Kafka([node]).create("orders")
    node.create("jobs")
    slow = Transaction(node, "slow").write(b"slow", partitions=[0])
    node.publish("kafka.orders", b"job", {"Levee-Dead-Subject": "jobs.new"})

    node.levee("redrive", "orders", "--republish", expect=1)
    slow.abort()
    node.levee("redrive", "orders", "--republish")

    assert node.count("jobs") == 1


def test_no_copy_brings_back_the_records_of_an_open_transaction(servers, backup, tmp_path):
    (node,) = servers.start()
    Kafka([node]).create("orders")
    slow = Transaction(node, "slow").write(b"slow 1", partitions=[0])
    dropped = Transaction(node, "dropped").write(b"dropped", partitions=[0])
    Transaction(node, "quick").write(b"quick", partitions=[0]).commit()
    first = json.loads(backup(node, "create", "--json"))["id"]
    assert node.refusal("STREAM.SNAPSHOT.orders", deliver_subject="archive")["err_code"] == 60124
    slow.write(b"slow 2", partitions=[0]).commit()
    dropped.abort()
    moment = datetime.now(UTC).isoformat()
    undecided = Transaction(node, "undecided").write(b"undecided", partitions=[0])
    backup(node, "create")

    report = backup(node, "restore", "--stream", "orders", "--overwrite", "--yes")
    assert 'aborts 1 record of "undecided"' in report
    with pytest.raises(KafkaException):
        undecided.commit()
    assert committed(node) == [b"quick", b"slow 1", b"slow 2"]

    report = backup(node, "restore", "--stream", "orders", "--overwrite", "--yes", "--until", moment)
    assert "open at that time is torn" in report
    assert committed(node) == [b"quick", b"slow 1", b"slow 2"]

    report = backup(node, "restore", "--overwrite", "--yes", "--backup", first)
    assert 'aborts 2 records of "slow", "dropped"' in report and "only some of its partitions" in report
    assert committed(node) == [b"quick"]

    Transaction(node, "slow").write(b"unexported", partitions=[0])
    node.kill()
    exported = run(LEVEE, "store", "export", node.store, tmp_path / "export")
    assert "open transactions: 1" in exported
    saved = next((tmp_path / "export").glob("*/orders/backup.json"))
    assert json.loads(saved.read_text())["state"]["messages"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("commits", [True, False])
def test_after_a_promotion_readers_have_time_to_get_what_exceeds_a_size_limit(servers, commits):
    east, west = servers.start_sites()
    east.create("orders", max_msgs=2)
    transaction = Transaction(east, "job").write(b"first", partitions=[0])
    Kafka([east]).produce("orders", [("k", "behind")] * 5)
    site(west, "protect", *FROM_EAST)
    catch_up(east, west)
    if commits:
        transaction.commit()
        catch_up(east, west)
    east.kill()

    site(west, "promote", *FROM_EAST, "--no-gap")

    until(lambda: "stable_seq" not in west.info("orders"))
    assert stored(west, "orders") == [b"first"] * commits + [b"behind"] * 5
    until(lambda: west.count("orders") == 2)
