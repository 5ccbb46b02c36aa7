"""The programs of deploy/docs/build/clients.md through restarts of themselves, and a rolling restart of their servers."""

import asyncio
import collections
import signal
import time

import aiohttp
import pytest
from support.harness import TIMEOUT, until
from test_programs import COMMANDS, ORDERS, Run, api, make_leader

STALL_MAX = 2
STREAM_OPTIONS = {"compression": "zstd"}
CONSUMER_OPTIONS = {"dead_letter": "READY", "nak_delay_frees_slot": "true"}


class Restarts(Run):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.own_server, self.orders, self.stalls = None, [], {}

    async def scenario(self):
        await self.restart_program()
        await self.settles(ORDERS)
        for scope, options in ([], STREAM_OPTIONS), (["--consumer", "billing"], CONSUMER_OPTIONS):
            await self.nodes[0].levee("option", "set", "ORDERS", *scope, *map("=".join, options.items()))
        await self.restart_program()

        # A busy machine must cause no redelivery. A lost ack then shows as an order that never settles.
        ack_wait = await self.set_ack_wait(3600 * 10**9)
        for node in [node for node in self.nodes if node is not self.own_server]:
            await self.restart_server(node)
        billed = self.billed()
        assert [order for order in self.orders if billed[order] != 1] == []
        await self.set_ack_wait(ack_wait)
        await self.restart_server(self.own_server)

        await self.restart_program()
        kept = {"STREAM.INFO.ORDERS": STREAM_OPTIONS, "CONSUMER.INFO.ORDERS.billing": CONSUMER_OPTIONS}
        for subject, options in kept.items():
            metadata = (await self.info(subject))["config"]["metadata"]
            assert {name: metadata.get(f"levee.{name}") for name in options} == options

    async def restart_program(self):
        async def note_server(node, publish):
            if publish.subject.startswith("$JS.API.CONSUMER.MSG.NEXT."):
                self.own_server = node
            return publish.frame

        await self.stop_program()
        await self.start_program(note_server)
        await self.reaches(lambda: "stored 1000 orders" in self.output.read_text())
        self.own_server = None
        await self.reaches(lambda: self.own_server)

    async def restart_server(self, node):
        """Restarts a server that leads the stream, while orders keep arriving."""
        await make_leader(node)
        role = "its own server" if node is self.own_server else "another server"
        client = await next(other for other in self.nodes if other is not node).nats(connect_timeout=TIMEOUT)
        async with asyncio.TaskGroup() as tasks:
            load = [tasks.create_task(self.feed(client))]
            await self.bills_more()
            load.append(tasks.create_task(self.measure(f"{node.name}, {role}")))
            await asyncio.to_thread(node.kill, signal.SIGTERM)
            node.start()
            await node.ready()
            await self.bills_more()
            for task in load:
                task.cancel()
        await client.flush(TIMEOUT)
        await client.close()
        await self.settles(self.orders)

    async def feed(self, client):
        while True:
            self.orders.append(f"later order {len(self.orders)}")
            await client.publish("orders.new", self.orders[-1].encode())
            await asyncio.sleep(0.02)

    async def measure(self, name):
        """Records the longest time in which nothing was billed."""
        size, since = 0, time.monotonic()
        while True:
            self.stalls[name] = max(self.stalls.get(name, 0), round(time.monotonic() - since, 2))
            if size != (size := self.output.stat().st_size):
                since = time.monotonic()
            await asyncio.sleep(0.02)

    def billed(self):
        lines = self.output.read_text().splitlines()[1:]
        return collections.Counter(line.removeprefix("billed ") for line in lines)

    async def bills_more(self):
        order = f"later order {len(self.orders)}"
        await self.reaches(lambda: order in self.billed())

    async def settles(self, orders):
        async def all_are_acked():
            return (await self.info("CONSUMER.INFO.ORDERS.billing"))["num_ack_pending"] == 0

        await self.reaches(lambda: self.billed().keys() >= set(orders))
        await self.reaches(all_are_acked)

    async def set_ack_wait(self, ack_wait):
        """Returns the previous value."""
        config = (await self.info("CONSUMER.INFO.ORDERS.billing"))["config"]
        request = {"stream_name": "ORDERS", "config": {**config, "ack_wait": ack_wait}}
        await self.info("CONSUMER.CREATE.ORDERS.billing", request)
        return config["ack_wait"]

    async def info(self, subject, body=None):
        async def succeeds():
            response = await api(self.nodes[0], subject, body)
            return "config" in response and response

        return await until(succeeds)


async def test_restarts_keep_every_option_and_repeat_no_order(tmp_path):
    async with aiohttp.ClientSession() as http, asyncio.TaskGroup() as runs:
        for language in COMMANDS:
            runs.create_task(Restarts(language, tmp_path / language, http).run())


@pytest.mark.slow
@pytest.mark.parametrize("language", COMMANDS)
async def test_a_rolling_restart_stalls_no_program(language, tmp_path):
    async with aiohttp.ClientSession() as http:
        restarts = Restarts(language, tmp_path / language, http)
        await restarts.run()

    print(f"stalls of {language}: {restarts.stalls}")
    assert max(restarts.stalls.values()) <= STALL_MAX
