"""A partitioned stream is one stream for its standbys and its backups."""

import asyncio
import collections
import datetime
import json
import signal

import pytest
from support.brokers import until
from support.harness import STEADY, TIMEOUT, nats_cli
from support.sites import is_linked, site

KEYS = [f"k{number}" for number in range(24)]
REFUSED = 60034


def split(count):
    return {"levee.partitions": str(count), "levee.key": "token:2"}


def parts(count, name="S"):
    return [f"{name}~{index}" for index in range(count)]


def create(node, count):
    node.create("S", metadata=split(count))
    config = {"durable_name": "worker", "ack_policy": "explicit", "ack_wait": 600 * 10**9}
    node.api("CONSUMER.CREATE.S.worker", stream_name="S", config=config)


def fill(node, payload):
    """Publishes once for each key, and returns how many messages each stream has acknowledged."""

    async def publish(client):
        replies = [await client.request(f"S.{key}", payload, TIMEOUT) for key in KEYS]
        acks = [json.loads(reply.data) for reply in replies]
        return collections.Counter(ack["stream"] for ack in acks if "error" not in ack)

    return node.with_nats(publish)


def work(node, expected):
    """Acks messages of the consumer that spans the partitions, until it has had the expected payloads."""

    async def fetch(client):
        worker = await client.jetstream(timeout=TIMEOUT).pull_subscribe_bind("worker", "S")
        received = []
        while len(received) < len(expected):
            for message in await worker.fetch(1, TIMEOUT):
                await message.ack_sync(TIMEOUT)
                received.append(message.data)
        return received

    assert sorted(node.with_nats(fetch)) == sorted(expected)
    assert node.api("CONSUMER.INFO.S.worker")["num_pending"] == 0


def each(*payloads):
    return [payload for payload in payloads for _ in KEYS]


def roles(node):
    streams = node.api("LEVEE.SITE.STATUS")["streams"]
    return [stream["role"] for stream in streams if stream.get("partition_of") == "S"]


def diverged(node):
    return sum(node.count(name) for name in node.names() if "_DIVERGED_" in name)


def command(node, verb, other, stream="S"):
    """Runs a site command, and returns its one row."""
    (row,) = json.loads(site(node, verb, "--from", other, "--stream", stream, "--yes", "--json"))["streams"]
    assert row["stream"] == "S"
    return row


def follows(standby, origin, count):
    until(lambda: roles(standby) == ["standby"] * count and standby.count("S") == origin.count("S"))


def restart(node):
    node.restart()
    until(lambda: is_linked(node))


def test_a_standby_follows_a_growth_and_all_partitions_change_their_role_together(servers):
    east, west = servers.start_sites()
    create(east, 2)
    fill(east, b"first")
    assert len(command(west, "protect", "east")["partitions"]) == 2
    east.update("S", metadata=split(4))
    assert sorted(fill(east, b"second")) == parts(4)
    follows(west, east, 4)
    until(lambda: "S~" not in site(west, "status"))
    for arguments in [["status"], ["drill", "--from", "east"]]:
        printed = site(west, *arguments, "--stream", "S")
        assert "\nS " in f"\n{printed}" and "S~" not in printed, printed

    # No request changes the role of one partition.
    origin = east.info("S~1")["config"]
    assert west.refusal("STREAM.UPDATE.S~1", **origin)["err_code"] == REFUSED
    west.api("STREAM.DELETE.S~1")
    assert west.refusal("STREAM.CREATE.S~1", **origin)["err_code"] == REFUSED
    command(west, "protect", "east")

    # The fence of one partition stops all, and the growth of the stream.
    identity = east.api("LEVEE.SITE.INFO.S~3")["lineage"]["identity"]
    east.api("LEVEE.SITE.FENCE.S~3", site="west", identity=identity, epoch=1, planned=True)
    grown = east.info("S")["config"] | {"metadata": split(5)}
    assert "is fenced" in east.refusal("STREAM.UPDATE.S", **grown)["description"]
    until(lambda: roles(east) == ["fenced"] * 4)
    assert east.refusal("LEVEE.SITE.RECLAIM.S~0")["err_code"] == REFUSED
    east.api("LEVEE.SITE.PROMOTE.S~1", **{"from": "west"})
    assert fill(east, b"third").total() == len(KEYS)
    work(east, each(b"first", b"second", b"third"))

    assert command(west, "switchover", "east", "S~2")["result"] == "done"

    assert (roles(east), roles(west)) == (["standby"] * 4, ["origin"] * 4)
    assert fill(west, b"fourth").total() == len(KEYS)
    work(west, each(b"fourth"))
    assert diverged(east) == 0


@pytest.mark.parametrize(("own_count", "lost"), [pytest.param(2, 0, marks=pytest.mark.slow), (3, len(KEYS))])
def test_a_site_that_missed_a_growth_takes_over_all_keys(servers, own_count, lost):
    east, west = servers.start_sites()
    create(east, 2)
    fill(east, b"replicated")
    command(west, "protect", "east")
    west.kill()
    east.update("S", metadata=split(4))
    if lost:
        fill(east, b"lost")
    east.kill()
    west.restart()

    assert command(west, "promote", "east")["result"] == "done"
    west.update("S", metadata=split(own_count))
    assert command(west, "promote", "east")["result"] == "unchanged"
    assert fill(west, b"later").total() == len(KEYS)
    work(west, each(b"replicated", b"later"))
    restart(east)
    until(lambda: roles(east) == ["fenced"] * 4)

    assert command(east, "rejoin", "west")["diverged_messages"] == lost

    follows(east, west, own_count)
    until(lambda: diverged(east) == lost)
    command(east, "switchover", "west")
    assert fill(east, b"back").total() == len(KEYS)
    work(east, each(b"back"))
    assert (roles(east), roles(west)) == (["origin"] * own_count, ["standby"] * own_count)


def test_a_promotion_creates_the_partitions_that_the_standby_lacks(servers):
    east, west = servers.start_sites()
    create(east, 3)
    command(west, "protect", "east")
    # Of the partitions in west, only one has the consumer.
    for name in ["S~0", "S~2"]:
        west.api(f"STREAM.DELETE.{name}")
    fill(east, b"early")
    until(lambda: west.count("S~1") == east.count("S~1"))
    kept = west.count("S~1")
    east.kill()

    west.api("LEVEE.SITE.PROMOTE.S", **{"from": "east"})

    assert sorted(fill(west, b"later")) == parts(3)
    work(west, [b"early"] * kept + each(b"later"))
    restart(east)
    assert command(east, "rejoin", "west")["diverged_messages"] == len(KEYS) - kept
    follows(east, west, 3)


def test_a_restore_gives_the_count_of_its_time(servers, backup):
    (node,) = servers.start()

    def restore(*arguments):
        (stream,) = json.loads(backup(node, "restore", "--json", *arguments))["streams"]
        return stream["stream"], stream.get("partitions"), stream["messages"] // len(KEYS)

    def now():
        return datetime.datetime.now(datetime.UTC).isoformat().replace("+00:00", "Z")

    node.create("S")
    fill(node, b"plain")
    plain = json.loads(backup(node, "create", "--json"))["id"]
    fill(node, b"plain")
    times = [now()]
    for count in [2, 3]:
        node.update("S", metadata=split(count))
        fill(node, b"split")
        times.append(now())
    node.update("S", metadata=split(5))
    config = {"durable_name": "worker", "ack_policy": "explicit"}
    node.api("CONSUMER.CREATE.S.worker", stream_name="S", config=config)
    work(node, each(b"plain", b"plain", b"split", b"split"))
    fill(node, b"last")
    assert json.loads(backup(node, "create", "--json"))["streams"] == 1

    for time, count, rounds in zip(times, [None, 2, 3], [2, 3, 4], strict=True):
        assert restore("--until", time, "--stream", "S", "--overwrite", "--yes") == ("S", count, rounds)
        assert node.names() == (parts(count) if count else ["S"])
        assert fill(node, b"new").total() == len(KEYS)
    assert restore("--overwrite", "--yes") == ("S", 5, 5)
    work(node, each(b"last"))

    # A single partition joins the stream as that is now.
    node.update("S", metadata=split(6), description="changed")
    node.api("STREAM.DELETE.S~1")
    backup(node, "restore", "--stream", "S~1")
    assert node.count("S") == 5 * len(KEYS)
    assert sorted(fill(node, b"new")) == parts(6)
    assert node.info("S~1")["config"]["description"] == "changed"

    assert restore("--stream", "S", "--as", "COPY") == ("COPY", 5, 5)
    assert node.publish("COPY")["stream"] in parts(5, "COPY")
    assert restore("--backup", plain, "--overwrite", "--yes") == ("S", None, 1)
    assert "exists without partitions" in backup(node, "restore", expect=3)
    assert json.loads(backup(node, "create", "--json", "--exclude", "COPY"))["messages"] == len(KEYS)


@pytest.mark.parametrize("tool", ["levee", pytest.param("nats", marks=pytest.mark.slow)])
def test_a_restored_first_partition_does_not_set_the_consumers_of_the_others_back(
    servers, backup, tmp_path, tool
):
    (node,) = servers.start()
    node.create("S", retention="interest", metadata=split(3))

    def select(subject):
        config = {"durable_name": "worker", "ack_policy": "explicit", "filter_subject": subject}
        node.api("CONSUMER.CREATE.S.worker", stream_name="S", config=config)

    select("S.other")
    if tool == "levee":
        backup(node, "create")
    else:
        nats_cli(node, "backup", "stream", "S~0", tmp_path / "archive")
    select("S.>")
    kept = len(KEYS) - fill(node, b"kept")["S~0"]
    node.api("STREAM.DELETE.S~0")

    if tool == "levee":
        backup(node, "restore", "--stream", "S~0")
    else:
        nats_cli(node, "backup", "restore", "stream", tmp_path / "archive")

    assert node.api("CONSUMER.INFO.S.worker")["config"]["filter_subject"] == "S.>"
    fill(node, b"later")
    work(node, [b"kept"] * kept + each(b"later"))


def add_worker_after(node, back_up):
    """Makes an interest stream with messages, whose backup lacks the consumer `worker`."""
    node.create("S", retention="interest", metadata=split(3))

    def add(name, subject):
        config = {"durable_name": name, "ack_policy": "explicit", "filter_subject": subject}
        node.api(f"CONSUMER.CREATE.S.{name}", stream_name="S", config=config)

    add("older", "S.*.older")
    for key in KEYS:
        node.publish(f"S.{key}.older")
    back_up()
    add("worker", "S.*")


def worker_gets_what_is_acked_during(node, action):
    async def publish_and_read(client):
        stream = client.jetstream(timeout=TIMEOUT)
        # A partition may hold these for longer than a publisher waits.
        publishes = [stream.publish(f"S.{key}", key.encode(), timeout=5) for key in KEYS]
        acks, _ = await asyncio.gather(
            asyncio.gather(*publishes, return_exceptions=True), asyncio.to_thread(action)
        )
        unread = {key for key, ack in zip(KEYS, acks, strict=True) if not isinstance(ack, Exception)}
        assert unread, acks
        worker = await stream.pull_subscribe_bind("worker", "S")
        while unread:
            (message,) = await worker.fetch(1, TIMEOUT)
            await message.ack_sync(TIMEOUT)
            unread.discard(message.data.decode())

    node.with_nats(publish_and_read)


def test_a_partition_that_is_restored_before_the_first_drops_nothing_for_a_newer_consumer(servers, backup):
    (node,) = servers.start()
    add_worker_after(node, lambda: backup(node, "create"))
    for partition in parts(2):
        node.api(f"STREAM.DELETE.{partition}")
    backup(node, "restore", "--stream", "S~1")

    worker_gets_what_is_acked_during(node, lambda: backup(node, "restore", "--stream", "S~0"))


@pytest.mark.slow
def test_a_partition_that_is_restored_while_the_first_is_offline_drops_nothing(servers, tmp_path):
    nodes = servers.start(3, levee=STEADY)
    node, archive = nodes[0], tmp_path / "archive"
    add_worker_after(node, lambda: nats_cli(node, "backup", "stream", "S~1", archive))
    first = node.leader("S~0", nodes)
    other = next(one for one in nodes if one is not first)
    node.api("STREAM.DELETE.S~1")
    first.kill(signal.SIGTERM)
    nats_cli(other, "backup", "restore", "stream", archive)
    # Its next leader finds it with messages, like a partition that has long had its consumers.
    restored = other.leader("S~1", nodes)
    restored.restart()

    worker_gets_what_is_acked_during(restored, lambda: (first.start(), first.ready()))
