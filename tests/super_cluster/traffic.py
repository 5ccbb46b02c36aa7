"""What the tests do with nats-py's connections."""

import asyncio
import contextlib
import json
import uuid

from nats.errors import NoRespondersError
from support.harness import TIMEOUT, until

# How long a server may take for something that needs no retry.
PATIENCE = 10


def unique():
    return f"t{uuid.uuid4().hex[:10]}"


async def sync(publisher, *subscribers, published="probe", received=None):
    """Publishes probes until each subscriber gets one on a new subscription.

    Interest and messages both travel in order. So afterwards the publisher's server knows of the subscribers'
    earlier subscriptions, and they have received the publisher's earlier messages.
    """
    token = unique()
    probes = [await client.subscribe(f"{received or published}.{token}") for client in subscribers]
    async with asyncio.timeout(TIMEOUT):
        while not all(probe.pending_msgs for probe in probes):
            await publisher.publish(f"{published}.{token}")
            await asyncio.sleep(0.005)
    for probe in probes:
        await probe.unsubscribe()


async def send(publisher, subject, count):
    """Publishes the numbers below `count`, also in a header."""
    for number in range(count):
        await publisher.publish(subject, b"%d" % number, headers={"Number": str(number)})


async def numbers(subscription):
    """Takes the messages of `send` that have arrived."""
    messages = [await subscription.next_msg() for _ in range(subscription.pending_msgs)]
    assert all(message.headers == {"Number": message.data.decode()} for message in messages)
    return [int(message.data) for message in messages]


async def echo(client, subject, queue=""):
    """Answers requests with their payload. Returns the list to which it appends them."""
    requests = []

    async def respond(message):
        requests.append(message)
        await message.respond(message.data)

    await client.subscribe(subject, queue, respond)
    return requests


async def try_request(client, subject, payload=b""):
    """The response, or None for "no responders"."""
    with contextlib.suppress(NoRespondersError):
        return await client.request(subject, payload, PATIENCE)


async def ask(client, subject, payload=b""):
    """The JSON response to a request, which is repeated while it has no responders."""
    return json.loads((await until(lambda: try_request(client, subject, payload))).data)


async def store(client, subject, payload=b""):
    """The PubAck."""
    response = await ask(client, subject, payload)
    assert "error" not in response, response
    return response


class Api:
    """The JetStream API of a client's own cluster, or of a domain."""

    def __init__(self, client, domain=None):
        self.client, self.prefix = client, f"$JS.{domain}.API" if domain else "$JS.API"

    async def request(self, endpoint, **body):
        return await ask(self.client, f"{self.prefix}.{endpoint}", json.dumps(body).encode() if body else b"")

    async def call(self, endpoint, **body):
        response = await self.request(endpoint, **body)
        assert "error" not in response, response
        return response

    async def create(self, name, *subjects, **config):
        config = {"num_replicas": 1} | config
        return await self.call(f"STREAM.CREATE.{name}", name=name, subjects=subjects, **config)

    async def count(self, stream):
        return (await self.call(f"STREAM.INFO.{stream}"))["state"]["messages"]

    async def has(self, stream, count):
        return await self.count(stream) >= count

    async def create_consumer(self, stream, name="c", **config):
        config = {"durable_name": name, "ack_policy": "explicit", **config}
        return await self.call(f"CONSUMER.CREATE.{stream}.{name}", stream_name=stream, config=config)

    async def unacked(self, stream):
        return (await self.call(f"CONSUMER.INFO.{stream}.c"))["num_ack_pending"]

    async def settled(self, stream):
        return await self.unacked(stream) == 0

    async def pull(self, stream):
        """One message of the consumer `c`. The pull is repeated while it has no responders."""
        inbox = await self.client.subscribe(self.client.new_inbox())

        async def delivery():
            await self.client.publish(f"{self.prefix}.CONSUMER.MSG.NEXT.{stream}.c", b"1", inbox.subject)
            message = await inbox.next_msg(PATIENCE)
            return (message.headers or {}).get("Status") != "503" and message

        message = await until(delivery)
        assert message.reply.startswith("$JS.ACK."), message
        await inbox.unsubscribe()
        return message


@contextlib.asynccontextmanager
async def repeating(*steps):
    """Repeats each coroutine function in a task of its own. At the end, the current calls complete."""
    done = False

    async def repeat(step):
        while not done:
            await step()
            # Leaves processor time to the servers.
            await asyncio.sleep(0.005)

    async with asyncio.TaskGroup() as tasks:
        for step in steps:
            tasks.create_task(repeat(step))
        yield
        done = True
