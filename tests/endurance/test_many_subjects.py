"""Reads that pass over very many subjects in steps end although the stream keeps changing."""

import asyncio
import itertools
import json

from nats.js.api import StreamSource
from support.harness import TIMEOUT, until

# More subjects match than are examined at once, and some have two messages.
SUBJECTS, MESSAGES = 68_000, 75_000


async def test_wide_filters_are_served_at_the_moving_start_of_a_full_stream(start):
    (node,) = await start(count=1)
    client = await node.nats()
    js = client.jetstream(timeout=TIMEOUT)
    await js.add_stream(name="S", subjects=["s.>"], max_msgs=MESSAGES, allow_direct=True)
    subjects = (f"s.{'a' if n % 100 else 'b'}.{n % SUBJECTS}" for n in itertools.count())
    for n in range(1, MESSAGES + 1):
        await (client if n % 5000 else js).publish(next(subjects), b"x")

    async def write():
        for subject in subjects:
            await js.publish(subject, b"x")

    async def copied():
        return (await js.stream_info("M")).state.messages

    writer = asyncio.create_task(write())
    request = {"multi_last": ["s.a.*"], "up_to_time": "2020-01-01T00:00:00Z"}
    reply = await client.request("$JS.API.DIRECT.GET.S", json.dumps(request).encode(), TIMEOUT)
    assert not reply.data
    await js.add_stream(name="M", mirror=StreamSource(name="S", filter_subject="s.a.*"))
    await until(copied)
    assert writer.cancel()
    await client.close()
