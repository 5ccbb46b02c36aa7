"""Two linked clusters that are set up as in deploy/docs/operate/sites.md. To a run, they look like one cluster."""

import asyncio
import json
import time

import aiohttp
from support.harness import free_port, until
from support.sites import Relay

from shop.cluster import Cluster, forward_mqtt

# The timeout of the load balancer's HTTP check.
CHECK_SECONDS = 2


class Sites:
    is_levee = True

    def __init__(self, directory, http, binary, levee_settings, size):
        self.directory, self.http = directory, http
        self.both = [
            Cluster(directory, http, binary, levee_settings, site, size) for site in ("east", "west")
        ]
        self.east, self.west = self.both
        # The site where the clients belong.
        self.active = self.east
        # Orders that only east has.
        self.diverged = []
        self.members = self.east.members + self.west.members
        self.mqtt, self.balancer, self.relays = free_port(), None, []

    def other(self, site):
        return self.west if site is self.east else self.east

    async def start(self):
        await self.link()
        self.balancer = await asyncio.start_server(self.balance, "127.0.0.1", self.mqtt)
        for site in self.both:
            await site.certify()
            await site.start_servers(*site.members)
            await site.await_placement()
            await site.api("STREAM.DELETE.READY")
        await self.await_link()
        await self.command(self.west, "protect", "--yes")

    async def link(self):
        """West dials each server of east through a relay, so that the link can be cut."""

        def links(remote):
            return f"remotes: [{{ {remote}, accounts: [APP] }}]"

        for server in self.east.members:
            self.east.configure(server, f"listen: '127.0.0.1:{server.link}', {links('site: west')}")
        for server in self.west.members:
            urls = [await self.relay_to(remote) for remote in self.east.members]
            self.west.configure(server, links(f"site: east, urls: {json.dumps(urls)}"))

    async def relay_to(self, server):
        port, loop = free_port(), asyncio.get_running_loop()
        _, relay = await loop.create_datagram_endpoint(lambda: Relay(server.link), ("127.0.0.1", port))
        self.relays.append(relay)
        return f"quic://127.0.0.1:{port}"

    def set_link(self, is_up):
        for relay in self.relays:
            relay.is_up = is_up

    def ports(self, site):
        """All on which the clients and the other site reach a site."""
        names = "port", "kafka", "mqtt", "gateway", "monitoring", "link"
        return [getattr(server, name) for server in site.members for name in names]

    async def stop(self):
        if self.balancer:
            self.balancer.close()
        for relay in self.relays:
            relay.transport.close()
        for site in self.both:
            await site.stop()

    def settings(self):
        east, west = (site.settings() for site in self.both)
        addresses = {name: f"{east[name]},{west[name]}" for name in ("NATS_URL", "KAFKA_BROKERS")}
        return {**east, **addresses, "MQTT_ADDRESS": f"127.0.0.1:{self.mqtt}", "SHOP_SHORT_WAITS": "1"}

    async def balance(self, reader, writer):
        """Like a load balancer, this knows where the clients belong only from the servers' HTTP check."""
        await forward_mqtt(reader, writer, await self.first_writable())

    async def first_writable(self):
        """A list with one server or none. A server that does not respond delays no other."""
        checks = [asyncio.create_task(self.if_writable(server)) for server in self.members]
        try:
            for check in asyncio.as_completed(checks):
                if server := await check:
                    return [server]
            return []
        finally:
            for check in checks:
                check.cancel()

    async def if_writable(self, server):
        url = f"http://127.0.0.1:{server.monitoring}/writablez?account=APP"
        try:
            async with self.http.get(url, timeout=aiohttp.ClientTimeout(CHECK_SECONDS)) as response:
                return server if response.status == 200 else None
        except (aiohttp.ClientError, TimeoutError):
            return None

    async def command(self, site, verb, *arguments, check=True):
        """Runs `levee site` in a site."""
        arguments = verb, *arguments
        output = await site.levee("site", *arguments, user="app", check=check)
        with (self.directory / "commands.log").open("a") as log:
            print(time.strftime("%T", time.gmtime()), f"in {site.site}:", *arguments, f"\n{output}", file=log)
        return output

    async def site_status(self, site):
        return json.loads(await site.levee("site", "status", "--json", user="app"))

    async def await_replication(self):
        """Waits until the standbys have all that is stored now."""

        async def sequences(site):
            return {row["stream"]: row["last_seq"] for row in (await self.site_status(site))["streams"]}

        async def has_arrived():
            copied = await sequences(self.other(self.active))
            return all(copied.get(stream, 0) >= last for stream, last in stored.items())

        stored = await sequences(self.active)
        await until(has_arrived)

    async def await_link(self):
        async def is_linked(site):
            return any(link["connected"] for link in (await self.site_status(site))["links"])

        for site in self.both:
            await until(lambda site=site: is_linked(site))

    async def await_standbys(self):
        async def passes_drill():
            await asyncio.sleep(0.5)
            return '"is_ready": true' in await self.command(
                self.other(self.active), "drill", "--json", check=False
            )

        await until(passes_drill)

    async def status(self):
        """The problems are those of the site where the clients belong."""
        active = self.active
        (east, in_east, of_east), (west, in_west, of_west) = [await site.status() for site in self.both]
        return f"east {east} / west {west}", in_east + in_west, of_east if active is self.east else of_west

    async def request(self, *arguments, **options):
        return await self.active.request(*arguments, **options)

    async def api(self, *arguments):
        return await self.active.api(*arguments)
