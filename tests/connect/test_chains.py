"""Chains of publishes beside other publishers, and into partitions."""

import nats.js.errors
import pytest


async def test_a_chain_continues_after_another_publisher_and_not_after_a_loss(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox()
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('a'), ('b')")
    connect(postgres_outbox={"url": postgres.url, "table": table}, subject="in.a")
    link = (await streams.read(2))[1].headers | {"Nats-Msg-Id": "next"}
    await streams.js.publish("in.other", b"")

    for refused in (link | {"Nats-Expected-Last-Msg-Id": "lost"}, {"Nats-Expected-Last-Msg-Id": "c:2"}):
        with pytest.raises(nats.js.errors.APIError, match="wrong last msg ID"):
            await streams.js.publish("in.a", b"", headers=refused)
    ack = await streams.js.publish("in.a", b"", headers=link | {"Nats-Expected-Last-Msg-Id": "c:2"})

    assert ack.seq == 4
