"""Levee servers and a webhook sink on loopback, for tests that use asyncio."""

import asyncio
import base64
import fcntl
import inspect
import json
import os
import random
import signal
import socket
import subprocess
import tempfile
import time
from collections import deque
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import nats
from aiohttp import web

LEVEE = os.environ["LEVEE_BINARY"]
TIMEOUT = 60
STRUCTURED = {"content-type": "application/cloudevents+json"}
BATCH = {"content-type": "application/cloudevents-batch+json"}

# The range and the lock files of tests/src/ports.rs, so that all suites can run at the same time.
PORTS = range(21_000, 32_000)
PORT_LOCKS = Path(tempfile.gettempdir()) / f"levee-tests-{os.geteuid()}" / "ports"
# Older reservations are released, because `select` in some clients cannot handle more than 1,024 descriptors.
RESERVATIONS_MAX = 256
_reservations = deque()

# Keeps a busy machine from causing elections. A server that is killed is still replaced at once.
STEADY = "failure_timeout: '2s'"


def levee_backup(node, directory, *arguments):
    """Runs `levee backup` on a server, with the repository in a directory."""
    settings = {"LEVEE_BACKUP_URL": str(directory / "backups"), "LEVEE_BACKUP_KEY": "k" * 64}
    settings["NATS_URL"] = f"nats://127.0.0.1:{node.port}"
    command = [LEVEE, "backup", *arguments]
    done = subprocess.run(command, env=settings, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def nats_cli(node, *arguments):
    """Runs the `nats` CLI on a server, and returns its standard output."""
    command = [os.environ["LEVEE_NATS_CLI"], "--no-context", "-s", f"127.0.0.1:{node.port}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def free_port():
    """Reserves a port, which stays reserved while its server is down."""
    PORT_LOCKS.mkdir(parents=True, exist_ok=True)
    for port in (random.choice(PORTS) for _ in PORTS):
        lock = os.open(PORT_LOCKS / str(port), os.O_CREAT | os.O_WRONLY, 0o644)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", port))
        except OSError:
            os.close(lock)
            continue
        _reservations.append(lock)
        if len(_reservations) > RESERVATIONS_MAX:
            os.close(_reservations.popleft())
        return port
    raise OSError(f"no free port in {PORTS}")


async def until(condition, timeout=TIMEOUT, interval=0.05):
    """Polls until the condition returns something true, and returns that."""
    deadline = time.monotonic() + timeout
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        assert time.monotonic() < deadline, f"not within {timeout} s: {inspect.getsource(condition).strip()}"
        await asyncio.sleep(interval)


def freeze(node):
    """Suspends a server until SIGCONT. Its other threads run until one has taken the signal, so this waits for the stop."""
    node.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, node.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def event(id, type="order.created", **more):
    return {"specversion": "1.0", "id": str(id), "source": "/shop", "type": type, **more}


def basic(user, password="pw"):
    return {"authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


@dataclass
class Reply:
    status: int
    headers: dict
    body: object


class Node:
    def __init__(self, directory, name, http):
        self.name, self.http, self.process = name, http, None
        self.launcher = []
        self.port, self.route, self.monitoring, self.gateway = (free_port() for _ in range(4))
        self.config, self.log, self.store = (directory / f"{name}.{end}" for end in ("conf", "log", "store"))
        self.url, self.nats_url = f"http://127.0.0.1:{self.gateway}", f"nats://127.0.0.1:{self.port}"

    def configure(self, nodes, top="", gateway="allow_sinks: ['127.0.0.1']", levee="", jetstream=""):
        routes = json.dumps([f"nats://127.0.0.1:{node.route}" for node in nodes])
        cluster = f"cluster {{ name: C, listen: '127.0.0.1:{self.route}', routes: {routes} }}"
        self.config.write_text(f"""
            server_name: {self.name}, listen: '127.0.0.1:{self.port}', http: '127.0.0.1:{self.monitoring}'
            jetstream {{ store_dir: '{self.store}', {jetstream} }}
            {cluster if len(nodes) > 1 else ""}
            {top}
            levee {{
              event_gateway {{
                listen: '127.0.0.1:{self.gateway}'
                {gateway}
              }}
              {STEADY if len(nodes) > 1 and "failure_timeout" not in levee else ""}
              {levee}
            }}
        """)

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*self.launcher, LEVEE, "-c", self.config], stdout=log, stderr=log
            )

    def kill(self, how=signal.SIGKILL):
        self.process.send_signal(how)
        self.process.wait()

    async def ready(self):
        async def healthy():
            assert self.process.poll() is None, self.log.read_text()
            try:
                async with self.http.get(f"http://127.0.0.1:{self.monitoring}/healthz") as response:
                    return response.status == 200
            except aiohttp.ClientError:
                return False

        await until(healthy)

    async def reload(self, **settings):
        def reloads():
            return self.log.read_text().count("Reloaded server configuration")

        before = reloads()
        self.configure([self], **settings)
        self.process.send_signal(signal.SIGHUP)
        await until(lambda: reloads() > before)

    async def request(self, method, path, body=None, headers=None, expect=None, **options):
        data = json.dumps(body) if isinstance(body, (dict, list)) else body
        async with self.http.request(
            method, self.url + path, data=data, headers=headers, **options
        ) as response:
            text = await response.text()
            reply = Reply(response.status, response.headers, json.loads(text) if text else None)
        assert expect in (None, reply.status), reply
        if reply.status >= 400 and text:
            assert reply.headers["content-type"] == "application/problem+json"
        return reply

    async def get(self, path, headers=None):
        return (await self.request("GET", path, headers=headers, expect=200)).body

    async def create(self, path, spec=None, headers=None):
        return await self.request("PUT", path, spec or {}, headers, expect=201)

    async def send(self, body, bus="orders", headers=None, expect=202):
        headers = {**(BATCH if isinstance(body, list) else STRUCTURED), **(headers or {})}
        return (await self.request("POST", f"/v1/buses/{bus}", body, headers, expect)).body

    async def status(self, trigger, bus="orders"):
        return (await self.get(f"/v1/buses/{bus}/triggers/{trigger}"))["status"]

    async def messages(self, stream, count=0):
        """The messages of a stream, once it has at least `count`."""

        async def page():
            body = await self.get(f"/v1/streams/{stream}/messages?limit=1000")
            return len(body["messages"]) >= count and body

        return (await until(page))["messages"]

    async def metrics(self):
        async with self.http.get(f"http://127.0.0.1:{self.monitoring}/metrics") as response:
            return await response.text()

    async def nats(self, **options):
        return await nats.connect(self.nats_url, allow_reconnect=False, **options)

    async def levee(self, *arguments, expect=0):
        """Runs a command against this server, and returns all that it printed."""
        process = await asyncio.create_subprocess_exec(
            LEVEE, *arguments, "-s", self.nats_url, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        output = (await process.communicate())[0].decode()
        assert process.returncode == expect, output
        return output


async def blocks(response):
    """The fields of each block of an event stream."""
    fields = {}
    async for line in response.content:
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if name or value:
            fields[name] = value
        else:
            yield fields
            fields = {}


async def take(response, count):
    """The next blocks that have data, as pairs of their id and their data."""
    found = []
    async with asyncio.timeout(TIMEOUT):
        async for block in blocks(response):
            if "data" in block:
                found.append((int(block["id"]), json.loads(block["data"])))
                if len(found) == count:
                    return found
    raise AssertionError(f"the stream ended after {found}")


@dataclass
class Delivery:
    path: str
    headers: dict
    body: bytes
    time: float

    @property
    def id(self):
        return self.headers.get("ce-id") or json.loads(self.body)["id"]


class Sink:
    """Records requests. `respond` gets each, and returns a status or a response."""

    def __init__(self):
        self.port, self.received, self.respond = free_port(), [], lambda delivery: 204
        self.url = f"http://127.0.0.1:{self.port}"

    async def start(self, tls=None):
        self.runner = web.ServerRunner(web.Server(self.handle, access_log=None), shutdown_timeout=0.1)
        await self.runner.setup()
        await web.TCPSite(self.runner, "127.0.0.1", self.port, ssl_context=tls, backlog=1024).start()
        return self

    async def handle(self, request):
        delivery = Delivery(request.path, request.headers, await request.read(), time.monotonic())
        self.received.append(delivery)
        response = self.respond(delivery)
        response = await response if inspect.isawaitable(response) else response
        return web.Response(status=response) if isinstance(response, int) else response

    def at(self, path):
        return [delivery for delivery in self.received if delivery.path == path]

    async def wait(self, count, path="/"):
        await until(lambda: len(self.at(path)) >= count)
        return self.at(path)
