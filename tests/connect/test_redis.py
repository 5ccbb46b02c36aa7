"""The Redis Streams source."""

import json

import pytest
from redis import Redis as Client
from support.harness import until
from support.services import PASSWORD, Redis, Server, unique

GROUP = "levee-connect-c"


async def test_entries_become_json_and_are_acknowledged_after_their_puback(redis, streams, connect):
    key = unique("key")
    entry = redis.client.xadd(key, {"kind": "paid", "total": 5}).decode()
    redis.client.xadd(key, {"kind": b"\xff"})

    def pending():
        return redis.client.xpending(key, GROUP)["pending"]

    instance = connect(redis_stream={"url": redis.url, "key": key}, subject="in.{kind}")
    await instance.reaches("failing", "no stream")
    assert pending() == 2
    await streams.add()

    [message] = await streams.read(1)
    assert (message.subject, json.loads(message.data)) == ("in.paid", {"kind": "paid", "total": "5"})
    assert message.headers == {"Nats-Msg-Id": f"c:{entry}", "Content-Type": "application/json"}
    [letter] = await streams.read(1, "CONNECT_DEAD")
    assert letter.headers["kind"] == "base64:/w=="
    await until(lambda: pending() == 0)


async def test_entries_of_a_crashed_consumer_are_stored_before_newer_ones(redis, streams, connect):
    await streams.add()
    key = unique("key")
    ids = [redis.client.xadd(key, {"data": number, "by": "ann"}) for number in range(6)]
    redis.client.xgroup_create(key, "g", "0")
    for consumer in ("crashed", "levee-connect"):
        redis.client.xreadgroup("g", consumer, {key: ">"}, count=2)
    redis.client.xdel(key, ids[1], ids[3])

    connect(
        redis_stream={"url": redis.url, "key": key, "group": "g", "payload_field": "data"}, subject="in.a"
    )

    messages = await streams.read(4)
    assert [(m.data, m.headers["by"]) for m in messages] == [(n, "ann") for n in (b"0", b"2", b"4", b"5")]
    letters = await streams.read(2, "CONNECT_DEAD")
    assert {m.headers["Levee-Dead-Record"] for m in letters} == {f"c:{ids[n].decode()}" for n in (1, 3)}


async def test_a_full_redis_is_drained(redis, streams, connect):
    await streams.add()
    key = unique("key")
    redis.client.xadd(key, {"data": "waiting"})
    redis.client.xgroup_create(key, GROUP, "0")
    redis.client.config_set("maxmemory", 1)
    try:
        connect(redis_stream={"url": redis.url, "key": key, "payload_field": "data"}, subject="in.a")

        assert await streams.payloads(1) == [b"waiting"]
        await until(lambda: redis.client.xpending(key, GROUP)["pending"] == 0)
    finally:
        redis.client.config_set("maxmemory", 0)


async def test_tls_and_an_outage(redis, certificates, streams, connect):
    await streams.add()
    key = unique("key")
    redis.client.xadd(key, {"data": "old"})
    spec = {
        "url": f"rediss://127.0.0.1:{redis.tls_port}",
        "password": {"env": "REDIS_PASSWORD"},
        "tls": certificates.mutual,
        "key": key,
        "start": "latest",
        "payload_field": "data",
    }
    instance = connect(redis_stream=spec, subject="in.a", env={"REDIS_PASSWORD": PASSWORD})
    await instance.reaches("running")

    redis.kill()
    try:
        await instance.reaches("failing", "Connection refused")
    finally:
        redis.start()
    redis.client.xadd(key, {"data": "new"})

    assert await streams.payloads(1) == [b"new"]


def source(url, key):
    return {"redis_stream": {"url": url, "key": key, "payload_field": "data"}, "subject": "in.a"}


def add(client, key, numbers):
    return [client.xadd(key, {"data": number}) for number in numbers]


async def killed_within_a_batch(url, streams, connect, key):
    """Returns a dead instance that has stored the first entry of its batch. The stream then has room for all."""

    async def is_saved():
        return len((await streams.position())["unstored"]) == 20

    await streams.add(max_msgs=1, discard="new")
    instance = connect(**source(url, key), lease="3s")
    await instance.reaches("failing", "maximum messages exceeded")
    await until(is_saved)
    instance.kill()
    await streams.update(max_msgs=-1)
    return instance


@pytest.mark.parametrize("removal", ["deleted consumer", "acknowledged", "deleted group"])
async def test_entries_that_are_no_longer_pending_are_still_stored(redis, streams, connect, removal):
    key = unique("key")
    ids = add(redis.client, key, range(21))
    instance = await killed_within_a_batch(redis.url, streams, connect, key)
    if removal == "deleted consumer":
        redis.client.xgroup_delconsumer(key, GROUP, "levee-connect")
    elif removal == "acknowledged":
        redis.client.xack(key, GROUP, *ids[::2])
    else:
        redis.client.xgroup_destroy(key, GROUP)
    add(redis.client, key, [21])

    instance.start()
    if removal == "deleted group":
        await instance.stops_at_gap("was deleted")
        await instance.accept_gap()

    assert [int(payload) for payload in await streams.payloads(22)] == list(range(22))


@pytest.mark.parametrize("is_claimed", [False, True], ids=["pending", "dropped by a claim"])
async def test_entries_that_are_trimmed_after_they_were_read_are_dead_letters(
    redis, streams, connect, is_claimed
):
    key = unique("key")
    ids = add(redis.client, key, range(21))
    instance = await killed_within_a_batch(redis.url, streams, connect, key)
    add(redis.client, key, [21])
    redis.client.xtrim(key, maxlen=1, approximate=False)
    if is_claimed:
        redis.client.xautoclaim(key, GROUP, "janitor", 0)

    instance.start()

    assert await streams.payloads(2) == [b"0", b"21"]
    letters = await streams.read(20, "CONNECT_DEAD")
    assert [m.headers["Levee-Dead-Record"] for m in letters] == [f"c:{id.decode()}" for id in ids[1:]]


@pytest.mark.parametrize("is_running", [False, True], ids=["among pending ones", "during a read"])
async def test_entries_that_another_client_took_are_a_gap(redis, streams, connect, is_running):
    await streams.add()
    key = unique("key")
    add(redis.client, key, [0])
    instance = connect(**source(redis.url, key))
    await streams.read(1)
    await instance.reaches("running")

    if is_running:
        with redis.client.pipeline(transaction=True) as atomic:
            add(atomic, key, [1, 2])
            atomic.xreadgroup(GROUP, "other", {key: ">"}, count=1, noack=True).execute()
    else:
        instance.stop()
        ids = add(redis.client, key, [1, 2, 3])
        redis.client.xreadgroup(GROUP, "other", {key: ">"})
        redis.client.xack(key, GROUP, ids[1])
        instance.start()

    await instance.stops_at_gap("read by another client")
    assert await streams.count() == 1


@pytest.mark.parametrize(("kept", "lost"), [(9, 1), (1, 3)], ids=["deleted", "deleted and trimmed"])
async def test_unread_entries_that_are_deleted_are_a_gap(redis, streams, connect, kept, lost):
    await streams.add()
    key = unique("key")
    add(redis.client, key, [0])
    instance = connect(**source(redis.url, key))
    await streams.read(1)
    instance.stop()
    redis.client.xdel(key, add(redis.client, key, [1, 2, 3, 4])[1])
    redis.client.xtrim(key, maxlen=kept, approximate=False)

    instance.start()
    await instance.stops_at_gap(f"deleted or trimmed {lost} entries")
    await instance.accept_gap()

    assert (await streams.payloads(5 - lost))[-1] == b"4"


async def test_a_replica_is_refused_and_once_promoted_its_losses_are_dead_letters(
    redis, certificates, streams, connect
):
    key = unique("key")
    add(redis.client, key, ["before the group"])
    redis.client.xgroup_create(key, GROUP, "$")
    redis.client.config_set("repl-diskless-sync-delay", 0)
    with Redis(certificates) as replica:
        replica.client.config_set("masterauth", PASSWORD)
        replica.client.replicaof("127.0.0.1", redis.port)
        add(redis.client, key, [0])
        await until(lambda: replica.client.xlen(key) == 2)
        # The replica falls behind.
        replica.client.config_set("masterauth", "outdated")
        redis.client.client_kill_filter(_type="replica")
        add(redis.client, key, range(1, 21))
        await killed_within_a_batch(redis.url, streams, connect, key)

        instance = connect(**source(replica.url, key))
        await instance.reaches("failing", "is a replica")
        replica.client.replicaof("NO", "ONE")
        await streams.read(20, "CONNECT_DEAD")
        await until(lambda: "Redis was reset" in instance.log.read_text())
        add(replica.client, key, [21])

        assert await streams.payloads(3) == [b"0", b"0", b"21"]


async def test_a_sentinel_is_refused(connect):
    sentinel = Server()
    (sentinel.directory / "sentinel.conf").write_text(f"bind 127.0.0.1\nport {sentinel.port}\n")
    sentinel.command = ["redis-server", "sentinel.conf", "--sentinel"]
    with sentinel:
        instance = connect(**source(f"redis://127.0.0.1:{sentinel.port}", "key"))

        await instance.reaches("failing", "is a Redis Sentinel")


async def test_the_url_selects_the_database_and_the_manuals_commands_suffice(redis, streams, connect):
    await streams.add()
    key, user = unique("key"), unique("user")
    commands = ["+xinfo", "+xrange", "+xgroup", "+xreadgroup", "+xpending", "+xack", "+select"]
    redis.client.execute_command("ACL", "SETUSER", user, "on", f">{PASSWORD}", "~*", *commands)
    with Client.from_url(f"{redis.url}/2", protocol=2) as client:
        add(client, key, [7])

    connect(**source(redis.url.replace("//:", f"//{user}:") + "?db=2&socket_timeout=5", key))

    assert await streams.payloads(1) == [b"7"]
