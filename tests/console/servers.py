"""Real servers with a console and a gateway, and a client of the console's API."""

import json
from dataclasses import dataclass, field

from support import harness
from support.harness import Reply, until

# Every password is "pw".
ACCOUNTS = """
    accounts {
      SHOP { jetstream: enabled, users [
        { user: ann, password: pw }
        { user: clerk, password: pw, permissions {
            publish: ["orders.public", "$JS.API.STREAM.INFO.ORDERS", "$JS.API.STREAM.MSG.GET.ORDERS"]
            subscribe { deny: "orders.secret" } } }
      ] }
      BANK { jetstream: enabled, users [{ user: bob, password: pw }] }
      OPS { users [{ user: ops, password: pw }] }
    }
    system_account: OPS
"""


def cluster_gateway(name, port, **others):
    """A `gateway` block. `others` has the gateway port of each cluster to dial."""
    remotes = [{"name": other, "url": f"nats://127.0.0.1:{at}"} for other, at in others.items()]
    return f"gateway {{ name: {name}, listen: '127.0.0.1:{port}', gateways: {json.dumps(remotes)} }}"


class Node(harness.Node):
    """`console` is the URL of its pages, and `api` a client without a login."""

    def configure(self, nodes, top="", mode="read_write", base="", scheme="http", levee="", jetstream=""):
        self.console = f"{scheme}://127.0.0.1:{self.monitoring}{base}/console/"
        self.api = Api(self)
        top += f"\nserver_tags: ['az:{self.name[-1]}']\nhttp_base_path: '{base}'"
        levee += f"\nconsole: {mode}" if mode else ""
        super().configure(nodes, top=top, levee=levee, jetstream=jetstream)
        self.config.write_text(self.config.read_text().replace(" http: ", f" {scheme}: "))

    async def restart(self, **settings):
        """Kills a single server, and starts it with other settings."""
        self.kill()
        starts = self.log.read_text().count("Server is ready")
        self.configure([self], **settings)
        self.start()
        await until(lambda: self.log.read_text().count("Server is ready") > starts)

    async def knows(self, count):
        """Whether that many servers have joined the cluster. A server is healthy before all have."""
        return (await self.metrics()).count("levee_member_connected{") == count

    async def login(self, user, password="pw"):
        session = await self.api.post("session", {"user": user, "password": password})
        return self.api.with_headers({"levee-session": session["token"]})


@dataclass
class Api:
    node: Node
    headers: dict = field(default_factory=lambda: {"levee-console": "1"})

    def with_headers(self, headers):
        return Api(self.node, {**self.headers, **headers})

    async def request(self, method, route, body=None, expect=None, **query):
        data = json.dumps(body) if isinstance(body, dict) else body
        url = f"{self.node.console}api/{route}"
        async with self.node.http.request(method, url, data=data, headers=self.headers, params=query) as got:
            body = await got.json(content_type=None) if "json" in got.content_type else await got.read()
            reply = Reply(got.status, got.headers, body)
        assert expect in (None, reply.status), reply
        return reply

    async def get(self, route, expect=200, **query):
        return (await self.request("GET", route, expect=expect, **query)).body

    async def post(self, route, body, expect=200):
        return (await self.request("POST", route, body, expect)).body

    async def jetstream(self, endpoint, body=None, expect=200):
        return await self.post("jetstream", {"endpoint": endpoint, "body": body}, expect)

    async def create_stream(self, name, *subjects, **config):
        defaults = {"name": name, "subjects": subjects, "num_replicas": 1}
        return await self.jetstream(f"STREAM.CREATE.{name}", defaults | config)

    async def create_consumer(self, stream, name, **config):
        config = {"durable_name": name, "ack_policy": "explicit", **config}
        body = {"stream_name": stream, "config": config}
        return await self.jetstream(f"CONSUMER.CREATE.{stream}.{name}", body)

    async def publish(self, subject, data="", expect=200, **more):
        return await self.post("publish", {"subject": subject, "data": data, **more}, expect)

    async def names(self, route, **query):
        return [item["name"] for item in (await self.get(route, **query))["items"]]
