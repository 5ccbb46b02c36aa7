"""The servers of `brokers`, with a Kafka port and an event gateway."""

import asyncio
import base64
import json
import re
import subprocess
import urllib.request

import nats

from support import sites
from support.brokers import Brokers, Levee, until
from support.harness import LEVEE, TIMEOUT, free_port


def run(*command, stdin="", expect=0, timeout=TIMEOUT):
    """The standard output of a program."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout, check=False)
    assert expect in (None, done.returncode), done.stdout + done.stderr
    print(done.stderr[-3000:], end="")
    return done.stdout


def http(port, path, body=None, method=None, headers=None):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers or {}, method=method)
    return opener.open(request, timeout=TIMEOUT)


class Node(Levee):
    def __init__(self, directory, name):
        super().__init__(directory, name)
        self.kafka, self.gateway = free_port(), free_port()

    def configure(self, nodes, top="", kafka="", levee="", jetstream="", gateway=""):
        """With `kafka=None`, the server has no Kafka port."""
        block = "" if kafka is None else f"kafka {{ listen: '127.0.0.1:{self.kafka}'\n{kafka}\n}}"
        gateway = f"event_gateway {{ listen: '127.0.0.1:{self.gateway}' {gateway}}}"
        super().configure(nodes, f"{top}\nlevee {{\n{block}\n{gateway}\n{levee}\n}}", jetstream=jetstream)

    @property
    def running(self):
        return self.process.poll() is None

    def restart(self):
        self.kill()
        self.start()
        self.ready()

    def with_nats(self, action, user=None):
        """Awaits `action(client)` with a new NATS client."""

        async def connected():
            login = {"user": user, "password": "pw"} if user else {}
            client = await nats.connect(f"nats://127.0.0.1:{self.port}", allow_reconnect=False, **login)
            try:
                return await action(client)
            finally:
                await client.close()

        return asyncio.run(connected())

    def request(self, subject, payload=b"", headers=None, user=None):
        reply = self.with_nats(
            lambda client: client.request(subject, payload, TIMEOUT, headers=headers), user
        )
        return json.loads(reply.data)

    def publish(self, subject, payload=b"", headers=None, user=None):
        """A request that must succeed."""
        response = self.request(subject, payload, headers, user)
        assert "error" not in response, response
        return response

    def api(self, endpoint, user=None, **body):
        return self.publish(f"$JS.API.{endpoint}", json.dumps(body).encode() if body else b"", user=user)

    def refusal(self, endpoint, user=None, **body):
        response = self.request(f"$JS.API.{endpoint}", json.dumps(body).encode() if body else b"", user=user)
        assert "error" in response, response
        return response["error"]

    def create(self, name, **config):
        defaults = {"name": name, "subjects": [f"{name}.>"], "num_replicas": 1}
        return self.api(f"STREAM.CREATE.{name}", **(defaults | config))

    def info(self, name):
        return self.api(f"STREAM.INFO.{name}")

    def leader(self, name, nodes):
        """Which of `nodes` leads a stream. This server needs no replica of it."""
        leader = self.info(name)["cluster"]["leader"]
        return next(node for node in nodes if node.name == leader)

    def update(self, name, **changes):
        return self.api(f"STREAM.UPDATE.{name}", **(self.info(name)["config"] | changes))

    def count(self, name):
        return self.info(name)["state"]["messages"]

    def names(self, prefix="", user=None):
        return sorted(
            name for name in self.api("STREAM.NAMES", user)["streams"] or [] if name.startswith(prefix)
        )

    def message(self, stream, seq):
        """The subject, header lines and payload of a stored message."""
        message = self.api(f"STREAM.MSG.GET.{stream}", seq=seq)["message"]
        headers, payload = (base64.b64decode(message.get(part, "")) for part in ("hdrs", "data"))
        return message["subject"], headers.decode().split("\r\n")[1:-2], payload

    def consumer(self, stream, name):
        config = {"durable_name": name, "ack_policy": "none"}
        return self.api(f"CONSUMER.CREATE.{stream}.{name}", stream_name=stream, config=config)

    def pull(self, stream, consumer, count):
        """The next messages of a consumer."""

        async def fetch(client):
            pulls, messages = await client.jetstream().pull_subscribe_bind(consumer, stream), []
            while len(messages) < count:
                messages += await pulls.fetch(min(count - len(messages), 1000), TIMEOUT)
            return messages

        return self.with_nats(fetch)

    def levee(self, *arguments, **options):
        return run(LEVEE, *arguments, "-s", f"nats://127.0.0.1:{self.port}", "--no-context", **options)

    def samples(self, metric, **labels):
        with http(self.monitoring, "/metrics") as response:
            found = re.findall(rf"^{metric}\{{(.*)\}} (\S+)$", response.read().decode(), re.MULTILINE)
        wanted = {f'{name}="{value}"' for name, value in labels.items()}
        return [float(value) for given, value in found if wanted <= set(given.split(","))]


class Servers(Brokers):
    def start(self, count=1, kind=Node, levee="", **settings):
        # librdkafka's admin client does not repeat a request that a move of the coordinator fails, so only the tests move leaders.
        nodes = super().start(count, kind, levee=f"balance_leaders: false\n{levee}", **settings)
        # A server is healthy before all have joined.
        if count > 1:
            until(lambda: all(len(node.samples("levee_member_connected")) == count for node in nodes))
        return nodes

    def start_sites(self, top=""):
        """The linked sites east and west, of one server each, with the same cluster id."""
        blocks = sites.links(self.directory, {"east": ["e1"], "west": ["w1"]})
        nodes = [
            self.start(top=top, kafka="cluster_id: shop", levee=block, jetstream=f"domain: {site}")[0]
            for site, block in zip(("east", "west"), blocks.values(), strict=True)
        ]
        until(lambda: all(sites.is_linked(node) for node in nodes))
        return nodes
