"""Stores 1000 orders, each once, and then bills them until it is stopped."""

import asyncio
import os
import sys
import time

import nats
from nats.js import JetStreamContext
from nats.js.api import AckPolicy, ConsumerConfig
from nats.js.errors import NoStreamResponseError, ServiceUnavailableError

# ServiceUnavailableError is any error with the code 503, which includes 60002.
TEMPORARY = (NoStreamResponseError, ServiceUnavailableError, nats.errors.TimeoutError)


async def main() -> None:
    servers = os.environ.get("NATS_URL", "nats://127.0.0.1:4222").split(",")
    nc = await nats.connect(servers, max_reconnect_attempts=-1, ping_interval=2)
    js = nc.jetstream()
    await js.add_stream(name="ORDERS", subjects=["orders.>"], num_replicas=3)
    config = ConsumerConfig(durable_name="billing", ack_policy=AckPolicy.EXPLICIT, ack_wait=5)
    await js.add_consumer("ORDERS", config)
    billing = await js.pull_subscribe_bind("billing", "ORDERS")

    in_flight = asyncio.Semaphore(100)  # Publishes in flight share a sync.
    await asyncio.gather(*(publish(js, order, in_flight) for order in range(1, 1001)))
    print("stored 1000 orders", flush=True)

    while True:
        try:
            await bill_batch(billing)
        except nats.errors.Error as error:
            print("fetching again:", error, file=sys.stderr)
            await asyncio.sleep(0.25)


async def publish(js: JetStreamContext, order: int, in_flight: asyncio.Semaphore) -> None:
    headers, body = {"Nats-Msg-Id": f"order-{order}"}, f"order {order}".encode()
    async with in_flight:
        deadline = time.monotonic() + 60  # Within the duplicate window.
        while True:
            try:
                await js.publish("orders.new", body, headers=headers)
                return
            except TEMPORARY:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.25)


async def bill_batch(billing: JetStreamContext.PullSubscription) -> None:
    try:
        batch = await billing.fetch(100, timeout=1)
    except TimeoutError:
        return  # There are no new orders.
    for message in batch:
        print("billed", message.data.decode(), flush=True)  # Your work, which may be repeated.
    await asyncio.gather(*(message.ack_sync(timeout=5) for message in batch))


asyncio.run(main())
