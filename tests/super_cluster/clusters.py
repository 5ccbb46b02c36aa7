"""Clusters of real servers on loopback, each of Levee or nats-server, joined by cluster gateways."""

import asyncio
import json
import os
import re
import signal
import subprocess

from support import harness
from support.harness import LEVEE, TIMEOUT, free_port, until

PROGRAMS = {"levee": LEVEE, "nats": os.environ["LEVEE_NATS_SERVER"]}
NATS_CLI = os.environ["LEVEE_NATS_CLI"]

# A client without credentials is in SHOP.
ACCOUNTS = """
    accounts {
      SHOP { jetstream: enabled, users [{ user: shop, password: pw }]
        exports [{ stream: 'feed.>' }, { service: 'price.>' }] }
      PARTNER { jetstream: enabled, users [{ user: partner, password: pw }]
        imports [
          { stream { account: SHOP, subject: 'feed.>' }, prefix: shop }
          { service { account: SHOP, subject: 'price.>' }, to: 'shop.price.>' }
        ] }
      OPS { users [{ user: ops, password: pw }] }
    }
    system_account: OPS
    no_auth_user: shop
"""
OPS = ("--user", "ops", "--password", "pw")


async def run(*command, expect=0, **options):
    """Runs a program, and returns all that it printed."""
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = await asyncio.to_thread(
        subprocess.run, command, text=True, timeout=TIMEOUT, check=False, **pipes, **options
    )
    assert done.returncode == expect, done.stdout
    return done.stdout


class Node(harness.Node):
    """`gateway` is the port of its cluster gateway."""

    def __init__(self, directory, name, http, cluster):
        super().__init__(directory, name, http)
        self.cluster, self.leaf, self.clients, self.settings = cluster, free_port(), [], {}
        self.advertised = self.gateway

    def configure(self, **changes):
        """Changes some of the arguments of `write`, and keeps the others."""
        self.settings |= changes
        self.write(**self.settings)

    def write(self, dials=(), login="", gateway="", jetstream=False, accounts=ACCOUNTS, top=""):
        """`dials` has the clusters that it lists, with `login` in their URLs. `gateway=None` omits the block."""
        name, nodes = self.cluster.name, self.cluster
        lines = [
            f"server_name: {self.name}, listen: '127.0.0.1:{self.port}', http: '127.0.0.1:{self.monitoring}'",
            accounts,
            top,
        ]
        if jetstream:
            domain = f", domain: {name}" if self.cluster.kind == "levee" else ""
            lines.append(f"jetstream {{ store_dir: '{self.store}'{domain} }}")
        else:
            lines.append("jetstream: disabled")
        if len(nodes) > 1:
            routes = json.dumps([f"nats://127.0.0.1:{node.route}" for node in nodes])
            lines.append(f"cluster {{ name: {name}, listen: '127.0.0.1:{self.route}', routes: {routes} }}")
        if gateway is not None:
            remotes = [
                {"name": other.name, "urls": [f"nats://{login}127.0.0.1:{node.advertised}" for node in other]}
                for other in dials
            ]
            lines.append(f"""gateway {{
                name: {name}, listen: '127.0.0.1:{self.gateway}', advertise: '127.0.0.1:{self.advertised}'
                gateways: {json.dumps(remotes)}
                {gateway}
            }}""")
        self.config.write_text("\n".join(lines) + "\n")

    def start(self):
        with self.log.open("a") as log:
            command = [*self.launcher, PROGRAMS[self.cluster.kind], "-c", self.config]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    async def reload(self, **changes):
        def reloads():
            return self.log.read_text().count("Reloaded server configuration")

        before = reloads()
        self.configure(**changes)
        self.process.send_signal(signal.SIGHUP)
        await until(lambda: reloads() > before)

    async def client(self, user=None):
        """A connection that does not reconnect, and is closed after the test."""
        self.clients.append(await self.nats(user=user, password=user and "pw"))
        return self.clients[-1]

    async def cli(self, *arguments, **options):
        return await run(NATS_CLI, "--no-context", "-s", self.nats_url, *arguments, **options)

    async def report(self, path):
        async with self.http.get(f"http://127.0.0.1:{self.monitoring}{path}") as response:
            assert response.status == 200, await response.text()
            return await response.json(content_type=None)

    async def samples(self, metric):
        """The values of a metric, by the text of their labels."""
        found = re.findall(rf"^{metric}(?:\{{(.*)\}})? (\S+)$", await self.metrics(), re.MULTILINE)
        return {labels: float(value) for labels, value in found}

    async def problems(self, kind=None):
        problems = (await self.report("/problemz"))["problems"]
        return [problem for problem in problems if kind in (None, problem["kind"])]

    async def outbound(self):
        """The connections that it has dialed, by cluster."""
        remotes = (await self.report("/gatewayz"))["outbound_gateways"]
        return {name: remote["connection"] for name, remote in remotes.items()}

    async def reaches(self, *clusters):
        return {cluster.name for cluster in clusters} <= set(await self.outbound())

    async def misses(self, cluster):
        return not await self.reaches(cluster)

    async def knows(self, cluster, subject):
        """Whether that cluster has announced interest in the subject."""
        report = await self.report(f"/gatewayz?accs=1&subs=1&gw_name={cluster.name}")
        accounts = (report["outbound_gateways"] or {}).get(cluster.name, {}).get("accounts", [])
        return any(subject in account.get("subscriptions_list", []) for account in accounts)


class Cluster(list):
    """Its servers."""

    def __init__(self, name, kind):
        super().__init__()
        self.name, self.kind = name, kind

    def start(self, **settings):
        for node in self:
            node.configure(**settings)
            node.start()

    async def ready(self):
        async def has_all_members(node):
            return len(await node.samples("levee_member_connected")) == len(self)

        for node in self:
            await node.ready()
            # Levee is healthy before all servers have joined.
            if self.kind == "levee" and node.settings.get("jetstream") and len(self) > 1:
                await until(lambda node=node: has_all_members(node))

    def kill(self):
        for node in self:
            node.kill()


async def meshed(*clusters):
    """Waits until every server is healthy, and has dialed every other cluster."""
    for cluster in clusters:
        await cluster.ready()
    for cluster in clusters:
        others = [other for other in clusters if other is not cluster]
        for node in cluster:
            try:
                await until(lambda node=node, others=others: node.reaches(*others))
            except AssertionError as error:
                # A fixture that fails has stopped its servers before their logs could be shown.
                error.add_note(
                    f"{node.name} reaches {list(await node.outbound())}\n{node.log.read_text()[-3000:]}"
                )
                raise


async def join(*clusters, **settings):
    """Starts clusters that share one list of gateways."""
    for cluster in clusters:
        cluster.start(dials=clusters, **settings)
    await meshed(*clusters)
    return clusters


class Servers:
    """Makes clusters that are not started yet, and kills them at the end."""

    def __init__(self, directory, http):
        self.directory, self.http, self.nodes = directory, http, []

    def cluster(self, name, kind="levee", size=1):
        cluster = Cluster(name, kind)
        cluster += [Node(self.directory, f"{name}{number + 1}", self.http, cluster) for number in range(size)]
        self.nodes += cluster
        return cluster

    @property
    def started(self):
        return [node for node in self.nodes if node.process]

    async def close_clients(self):
        for node in self.nodes:
            while node.clients:
                await node.clients.pop().close()

    async def stop(self):
        try:
            await self.close_clients()
        finally:
            for node in self.started:
                node.kill()
        for node in self.started:
            assert "panicked" not in node.log.read_text(), node.log.read_text()
