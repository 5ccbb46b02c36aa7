"""The shop's worker in Python, which mails a confirmation for each order."""

import asyncio
import os
import sys

import nats
from nats.aio.client import DEFAULT_PING_INTERVAL


async def main() -> None:
    servers = os.environ.get("NATS_URL", "nats://127.0.0.1:4222").split(",")
    # A server that loses power closes no connection. Only unanswered pings show that it is gone.
    ping_interval = 2 if "SHOP_SHORT_WAITS" in os.environ else DEFAULT_PING_INTERVAL
    nc = await nats.connect(servers, max_reconnect_attempts=-1, ping_interval=ping_interval)
    js = nc.jetstream()
    replicas = int(os.environ.get("SHOP_REPLICAS", "3"))
    await js.add_stream(name="ORDERS", subjects=["orders.>"], num_replicas=replicas)
    mailing = await js.pull_subscribe("orders.>", durable="mailing")

    while not nc.is_closed:
        try:
            for message in await mailing.fetch():
                print("mailed", message.data.decode(), flush=True)
                await message.ack()
        except TimeoutError:
            pass  # There are no new orders.
        except nats.errors.Error as error:
            print("fetching again:", error, file=sys.stderr)
            await asyncio.sleep(0.25)
    sys.exit("the library has stopped reconnecting")


asyncio.run(main())
