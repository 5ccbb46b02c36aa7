"""The Redis Streams source."""

import json

from support.harness import until
from support.services import PASSWORD, unique


async def test_entries_become_json_and_are_acknowledged_after_their_puback(redis, streams, connect):
    key = unique("key")
    entry = redis.client.xadd(key, {"kind": "paid", "total": 5}).decode()
    redis.client.xadd(key, {"kind": b"\xff"})

    def pending():
        return redis.client.xpending(key, "levee-connect-c")["pending"]

    instance = connect(redis_stream={"url": redis.url, "key": key}, subject="in.{kind}")
    await instance.reaches("failing", "no stream")
    assert pending() == 2
    await streams.add()

    [message] = await streams.read(1)
    assert (message.subject, json.loads(message.data)) == ("in.paid", {"kind": "paid", "total": "5"})
    assert message.headers == {
        "Nats-Msg-Id": f"c:{entry}",
        "Content-Type": "application/json",
        "Levee-Fsync": "always",
    }
    [letter] = await streams.read(1, "CONNECT_DEAD")
    assert letter.headers["kind"] == "base64:/w=="
    await until(lambda: pending() == 0)


async def test_entries_of_a_crashed_consumer_are_claimed_before_newer_ones(redis, streams, connect):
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
    redis.client.xgroup_create(key, "levee-connect-c", "0")
    redis.client.config_set("maxmemory", 1)
    try:
        connect(redis_stream={"url": redis.url, "key": key, "payload_field": "data"}, subject="in.a")

        assert await streams.payloads(1) == [b"waiting"]
        await until(lambda: redis.client.xpending(key, "levee-connect-c")["pending"] == 0)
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
