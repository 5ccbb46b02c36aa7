"""A `levee connect` process, and the streams that it fills."""

import asyncio
import json
import os
import re
import signal
import subprocess

import aiohttp
import nats.js.errors
from support.harness import LEVEE, TIMEOUT, free_port, until
from support.services import unique


class Instance:
    """Runs a file of connectors. Its HTTP methods are about the connector `c` unless told another."""

    def __init__(self, directory, nodes, config, env=None):
        name = unique("connect")
        self.file, self.log = directory / f"{name}.yaml", directory / f"{name}.log"
        self.file.write_text(config if isinstance(config, str) else json.dumps(config))
        self.servers, self.http = ",".join(node.nats_url for node in nodes), nodes[0].http
        self.address, self.env = f"127.0.0.1:{free_port()}", {**os.environ, **(env or {})}
        self.start()

    def start(self):
        command = [LEVEE, "connect", "-c", self.file, "-s", self.servers, "--http", self.address]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=self.env)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(TIMEOUT) == 0

    async def get(self, path):
        assert self.process.poll() is None, self.log.read_text()
        try:
            async with self.http.get(f"http://{self.address}{path}") as response:
                return response.status, await response.text()
        except aiohttp.ClientError:
            return None, ""

    async def state(self, name="c"):
        status, text = await self.get("/healthz")
        if status is None:
            return {"state": None}
        states = json.loads(text)["connectors"]
        is_healthy = all(state["state"] in ("running", "standby") for state in states.values())
        assert status == (200 if is_healthy else 503)
        return states[name]

    async def reaches(self, state, error="", name="c"):
        async def reached():
            found = await self.state(name)
            return found["state"] == state and error in found.get("error", "") and found

        return await until(reached)

    async def accept_gap(self, name="c", expect=0):
        command = [LEVEE, "connect", "-c", self.file, "-s", self.servers, "--accept-gap", name]
        process = await asyncio.create_subprocess_exec(
            *command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=self.env
        )
        output = (await process.communicate())[0].decode()
        assert process.returncode == expect, output
        return output

    async def stops_at_gap(self, reason):
        """Waits until the gap is in the bucket, which is when the error names the command."""
        error = (await self.reaches("failing", "--accept-gap c"))["error"]
        assert reason in error

    async def metric(self, metric, name="c"):
        _, text = await self.get("/metrics")
        found = re.search(rf'^levee_connect_{metric}{{connector="{name}"}} (\S+)$', text, re.MULTILINE)
        return float(found[1]) if found else None


class Streams:
    def __init__(self, client):
        self.client, self.js = client, client.jetstream(timeout=TIMEOUT)

    async def add(self, name="IN", subject="in.>", **config):
        await self.js.add_stream(name=name, subjects=[subject], **config)

    async def update(self, name="IN", **changes):
        await self.js.update_stream((await self.js.stream_info(name)).config.evolve(**changes))

    async def position(self):
        return json.loads((await (await self.js.key_value("levee-connect")).get("position.c")).value)

    async def put_position(self, position):
        bucket = await self.js.key_value("levee-connect")
        await bucket.put("position.c", json.dumps(position).encode())

    async def count(self, name="IN"):
        try:
            return (await self.js.stream_info(name)).state.messages
        except nats.js.errors.APIError:
            return 0

    async def read(self, count, name="IN"):
        """All messages of a stream, once it has at least `count`."""

        async def enough():
            return await self.count(name) >= count

        await until(enough)
        total = await self.count(name)
        subscription = await self.js.subscribe(">", stream=name, ordered_consumer=True)
        messages = [await subscription.next_msg(TIMEOUT) for _ in range(total)]
        await subscription.unsubscribe()
        return messages

    async def payloads(self, count, name="IN"):
        return [message.data for message in await self.read(count, name)]
