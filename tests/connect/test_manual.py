"""The examples of the manual, with the addresses of the test's servers."""

import json
import re
from pathlib import Path

from support.harness import TIMEOUT, take
from support.services import PASSWORD

MANUAL = (Path(__file__).parents[2] / "deploy/docs/build/connectors.md").read_text()


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", MANUAL, re.MULTILINE | re.DOTALL)


async def test_every_example_works(kafka, postgres, redis, nodes, streams, connect):
    for name in ("orders", "cache", "jobs"):
        await streams.add(name.upper(), f"{name}.>")
    await nodes[0].create("/v1/buses/shop")
    for topic in ("orders", "orders-copy"):
        kafka.topic(name=topic)
    env = {"DATABASE_URL": postgres.url, "REDIS_PASSWORD": PASSWORD}
    names = []
    for example in blocks("yaml"):
        if "connectors:" in example:
            example = example.replace("localhost:9092", kafka.plain)
            example = example.replace("localhost:6379", f"127.0.0.1:{redis.port}")
            names.append((connect(example, env=env), re.search(r"connectors:\n +([\w-]+):", example)[1]))
    assert len(names) == 5
    create, notify = blocks("sql")

    postgres.execute(create)
    for instance, name in names:
        await instance.reaches("running", name=name)
    kafka.produce("orders", {"key": "ann", "value": "order 1"})
    postgres.execute(notify)
    redis.client.execute_command(*re.search(r"redis-cli (XADD .*)", MANUAL)[1].replace("'", "").split())

    assert await streams.payloads(1, "ORDERS") == [b"order 1"]
    [copy] = kafka.consume("orders-copy", len)
    assert (copy.key(), copy.value()) == (b"ann", b"order 1")
    async with nodes[0].http.get(
        f"{nodes[0].url}/v1/buses/shop/events?from=all", timeout=TIMEOUT
    ) as response:
        [(_, event)] = await take(response, 1)
    assert event.items() >= {"type": "order.created", "subject": "4711", "source": "/shop"}.items()
    assert event["data"] == {"total": 25}
    assert await streams.payloads(1, "CACHE") == [b"product 7"]
    [job] = await streams.read(1, "JOBS")
    assert (job.subject, json.loads(job.data)) == ("jobs.resize", {"kind": "resize", "image": "cat.png"})
