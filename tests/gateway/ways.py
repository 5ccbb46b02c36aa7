"""The ways in which an event enters the bus `orders`, as parameters of the fixture `node`."""

import asyncio
import contextlib
import json

import pytest
from support import matrix
from support.mqtt_clients import V3, V5, Paho

# `record` is a Kafka producer that knows nothing of subjects, and has the event's key only as that of its record.
KAFKA, MQTT = ("kafka", "transaction", "record"), ("mqtt5", "mqtt3")
ALL = ("http", "nats", *KAFKA, *MQTT)
NEED_BINDINGS = ("record", *MQTT)


def every(quick=(("plain", "http"),), kinds=matrix.KINDS, ways=ALL):
    return pytest.mark.parametrize("node", matrix.cases(kinds, quick, ways), indirect=True)


def settings(way, port):
    listen = f"{{ listen: '127.0.0.1:{port}' }}"
    return {
        "levee": f"kafka {listen}" if way in KAFKA else "",
        "top": f"mqtt {listen}" if way in MQTT else "",
    }


def subject(event):
    return f"bus.orders.{event['type']}"


def attributes(event, prefix=""):
    return {prefix + name: value for name, value in event.items() if name != "data"}


def data(event):
    return json.dumps(event["data"]) if "data" in event else ""


def as_record(event, way):
    headers = attributes(event, "ce_") | {"content-type": "application/json"}
    key = event.get("partitionkey", subject(event))
    if way != "record":
        return subject(event), key, headers, data(event)
    headers.pop("ce_partitionkey", None)
    return None, key, headers, data(event)


@contextlib.asynccontextmanager
async def sender(node, way, port):
    """Gives a function that stores an event, or a list of them."""
    post = node.send
    node.writer = matrix.Writer(port, "BUS_orders", way) if way in KAFKA else None
    device = Paho(port, V5 if way == "mqtt5" else V3) if way in MQTT else None
    client = await node.nats() if way == "nats" else None

    def publish(event):
        # One key comes on several topics, so that the topic cannot stand in for it.
        topic = subject(event).replace(".", "/") + (f"/{event['id']}" if "partitionkey" in event else "")
        if way == "mqtt3":
            device.publish(topic, json.dumps(event))
        else:
            own = list(attributes(event).items())
            device.publish(topic, data(event), UserProperty=own, ContentType="application/json")

    async def send(body):
        events = body if isinstance(body, list) else [body]
        if node.writer:
            await asyncio.to_thread(node.writer.write, [as_record(event, way) for event in events])
            return
        # A partitioned stream takes no batches.
        for event in events:
            if device:
                await asyncio.to_thread(publish, event)
            elif client:
                headers = attributes(event, "ce-") | {"content-type": "application/json"}
                await client.jetstream(timeout=60).publish(
                    subject(event), data(event).encode(), headers=headers
                )
            else:
                await post(event)

    yield post if (node.kind, way) == ("plain", "http") else send
    if device:
        device.disconnect()
    if client:
        await client.close()
