"""The programs of deploy/docs/build/clients.md, each against three servers of its own.

Proxies stand between a program and its servers, so that each fault happens at a fixed point of the program's work.
"""

import asyncio
import collections
import json
import os
import sys
from pathlib import Path

import aiohttp
import nats
from proxy import Proxy
from support.harness import TIMEOUT, Node, until

SOURCES = Path(__file__).parents[2] / "deploy/clients"
COMMANDS = {
    "go": [os.environ["LEVEE_GO_CLIENT"]],
    "javascript": ["node", SOURCES / "javascript/orders.js"],
    "python": [sys.executable, SOURCES / "python/orders.py"],
    "rust": [os.environ["LEVEE_RUST_CLIENT"]],
}
ORDERS = {f"order {number}" for number in range(1, 1001)}


def rejection(code, err_code, description):
    error = {"code": code, "err_code": err_code, "description": description}
    return json.dumps({"error": error, "stream": "ORDERS", "seq": 0})


async def api(node, subject, body=None):
    """The response, which is empty if a leader change has lost the request."""
    client = await node.nats(connect_timeout=TIMEOUT)
    try:
        request = json.dumps(body).encode() if body else b""
        return json.loads((await client.request(f"$JS.API.{subject}", request, timeout=5)).data)
    except (nats.errors.TimeoutError, nats.errors.NoRespondersError):
        return {}
    finally:
        await client.close()


async def make_leader(node):
    async def leads():
        info = await api(node, "STREAM.INFO.ORDERS")
        if info.get("cluster", {}).get("leader") == node.name:
            return True
        await api(node, "STREAM.LEADER.STEPDOWN.ORDERS", {"placement": {"preferred": node.name}})

    await until(leads)


class Failover:
    """Two failed publishes, a failed ack, and the loss of a leader while publishing and while consuming."""

    def __init__(self, nodes):
        self.nodes, self.attempts, self.held, self.acks = nodes, collections.Counter(), [], []
        self.killed, self.second_leader = [], None

    async def intercept(self, node, publish):
        if publish.subject == "orders.new":
            return await self.on_order(node, publish)
        if publish.subject.startswith("$JS.ACK."):
            return self.on_ack(publish)
        if publish.subject.startswith("$JS.API.CONSUMER.MSG.NEXT.") and not self.second_leader:
            await self.killed[0].ready()
            self.second_leader = next(other for other in self.nodes if other is not node)
            await make_leader(self.second_leader)
        return publish.frame

    async def on_order(self, node, publish):
        self.attempts[publish.message_id] += 1
        if self.attempts[publish.message_id] > 1:
            return publish.frame
        frame = publish.frame
        if publish.message_id == "order-1":
            frame = publish.without_responders()
        elif publish.message_id == "order-2":
            frame = publish.answered_with(rejection(503, 60002, "publish outcome unknown"))
        if len(self.attempts) <= 50:
            # A program that waits for each PubAck gets no further in time.
            self.held.append(frame)
            if len(self.held) < 50:
                return b""
            await make_leader(node)
            return b"".join(self.held)
        if len(self.attempts) == 550:
            # The program loses its own server and the leader at once, with publishes in flight.
            self.kill(node)
            node.start()
        return frame

    def on_ack(self, publish):
        self.acks.append(publish)
        if len(self.acks) == 1:
            return publish.without_responders()
        if len(self.acks) == 450:
            # This time the program keeps its connection.
            self.kill(self.second_leader)
        return publish.frame

    def kill(self, node):
        node.kill()
        self.killed.append(node)


class Run:
    """One program and its servers."""

    def __init__(self, language, directory, http):
        directory.mkdir()
        self.language, self.output, self.errors = language, directory / "stdout", directory / "stderr"
        self.nodes = [Node(directory, f"n{number}", http) for number in (1, 2, 3)]
        self.proxies = [Proxy(node) for node in self.nodes]
        self.program = None

    async def run(self):
        try:
            await self.start_servers()
            await self.scenario()
        except Exception as error:
            error.add_note(f"{self.language} printed: {self.program and self.errors.read_text()[-3000:]}")
            raise
        finally:
            await self.stop_program()
            for proxy in self.proxies:
                proxy.close()
            for node in filter(lambda node: node.process, self.nodes):
                node.kill()
                print(f"--- {self.language} {node.name}\n{node.log.read_text()[-1500:]}")

    async def scenario(self):
        await self.stores_and_bills_every_order_through_faults()
        await self.ends_at_an_error_that_no_retry_cures()

    async def start_servers(self):
        for node, proxy in zip(self.nodes, self.proxies):
            await proxy.start()
            # Only the test moves leaders, however busy the machine is.
            levee = "balance_leaders: false, failure_timeout: '10s'"
            node.configure(self.nodes, top=f"client_advertise: '{proxy.address}'", levee=levee)
            node.start()
        for node in self.nodes:
            await node.ready()

        async def accepts_streams():
            config = {"name": "READY", "num_replicas": 3}
            return "config" in await api(self.nodes[0], "STREAM.CREATE.READY", config)

        await until(accepts_streams)

    async def start_program(self, intercept):
        for proxy in self.proxies:
            proxy.intercept = intercept
        urls = [f"nats://{proxy.address}" for proxy in self.proxies if proxy.node.process.poll() is None]
        with self.output.open("w") as stdout, self.errors.open("w") as stderr:
            env = {**os.environ, "NATS_URL": ",".join(urls)}
            command = COMMANDS[self.language]
            self.program = await asyncio.create_subprocess_exec(
                *command, env=env, stdout=stdout, stderr=stderr
            )

    async def stop_program(self):
        if self.program and self.program.returncode is None:
            self.program.kill()
            await self.program.wait()

    async def reaches(self, condition):
        """Waits for the condition, and fails at once if the program or a proxy does."""

        def holds():
            for proxy in self.proxies:
                proxy.raise_errors()
            assert self.program.returncode is None, "the program has ended"
            return condition()

        return await until(holds, 2 * TIMEOUT)

    async def stores_and_bills_every_order_through_faults(self):
        faults = Failover(self.nodes)
        await self.start_program(faults.intercept)
        await self.reaches(lambda: len(faults.killed) == 2)
        survivor = next(node for node in self.nodes if node is not faults.second_leader)

        async def final_state():
            info = await api(survivor, "CONSUMER.INFO.ORDERS.billing")
            return info.get("num_pending") == 0 and info.get("num_ack_pending") == 0 and info

        consumer = await self.reaches(final_state)
        await self.stop_program()

        assert consumer["ack_floor"]["stream_seq"] == len(ORDERS)
        assert {message["data"] for message in await survivor.messages("ORDERS")} == ORDERS
        first, *billed = self.output.read_text().splitlines()
        assert first == "stored 1000 orders"
        assert set(billed) == {f"billed {order}" for order in ORDERS}
        assert all(ack.reply for ack in faults.acks), "an ack asked for no confirmation"
        assert "no responders" in self.errors.read_text().lower(), "the failed ack was not noticed"

    async def ends_at_an_error_that_no_retry_cures(self):
        refused = []

        async def intercept(node, publish):
            if publish.message_id != "order-1":
                return publish.frame
            refused.append(publish)
            return publish.answered_with(rejection(409, 60032, "the stream is fenced"))

        await self.start_program(intercept)

        assert await asyncio.wait_for(self.program.wait(), 2 * TIMEOUT) != 0
        assert len(refused) == 1
        assert self.output.read_text() == ""
        assert "the stream is fenced" in self.errors.read_text()


async def test_each_program_gets_through_failovers_and_ends_at_a_permanent_error(tmp_path):
    # The programs mostly wait for timeouts, so they run at the same time.
    async with aiohttp.ClientSession() as http, asyncio.TaskGroup() as runs:
        for language in COMMANDS:
            runs.create_task(Run(language, tmp_path / language, http).run())
