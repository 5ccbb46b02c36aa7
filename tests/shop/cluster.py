"""Servers of Levee or nats-server that are set up as in deploy/docs/start/bare-metal.md, and handled as systemd does."""

import asyncio
import contextlib
import json
import os
import signal
import ssl
import subprocess
import time

import nats
from support.harness import LEVEE, TIMEOUT, Node, free_port, until

NATS_SERVER = os.environ["LEVEE_NATS_SERVER"]


async def execute(*command, check=True):
    """Returns the standard output, or the errors if there is none."""
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        output, errors = await asyncio.wait_for(process.communicate(), 6 * TIMEOUT)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert not check or process.returncode == 0, (command, output, errors)
    return (output or errors).decode()


async def forward_mqtt(reader, writer, servers):
    """An MQTT client takes one address, so this connects it to the first server that accepts."""

    async def copy(source, sink):
        with contextlib.suppress(OSError), contextlib.closing(sink):
            while data := await source.read(65536):
                sink.write(data)
                await sink.drain()

    with contextlib.closing(writer):
        for server in servers:
            with contextlib.suppress(OSError):
                from_server, to_server = await asyncio.open_connection("127.0.0.1", server.mqtt)
                await asyncio.gather(copy(reader, to_server), copy(from_server, writer))
                return


class Server(Node):
    def __init__(self, directory, name, http, binary, site):
        super().__init__(directory, name, http)
        self.binary, self.kafka, self.mqtt = binary, free_port(), free_port()
        self.link = free_port()
        self.nats_url = f"tls://127.0.0.1:{self.port}"
        self.certificate = directory / f"certs/{site}/{name}.pem"

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*self.launcher, self.binary, "-c", self.config], stdout=log, stderr=log
            )

    async def stop(self, how=signal.SIGUSR2):
        """The default is the signal of deploy/debian/levee.service."""
        self.process.send_signal(how)
        await until(lambda: self.process.poll() is not None)

    async def reload(self, setting):
        def reloads():
            return self.log.read_text().count("Reloaded server configuration")

        before = reloads()
        self.config.write_text(f"{self.config.read_text()}\n{setting}\n")
        await execute(self.binary, "-c", self.config, "-t")
        await execute(self.binary, "--signal", f"reload={self.process.pid}")
        await until(lambda: reloads() > before)


class Client:
    """How the harness asks a cluster. A subclass has `urls`, `credentials` and `levee`."""

    def __init__(self):
        self.clients, self.connecting = {}, asyncio.Lock()

    async def close(self):
        for client in self.clients.values():
            with contextlib.suppress(OSError):
                await client.close()

    async def status(self):
        """What `levee status` says, in a few words and in full, and its problems."""
        output = await self.levee("status", "--json", check=False)
        try:
            status = json.loads(output)
        except json.JSONDecodeError:
            return "no response", output, None
        kinds = sorted({problem["kind"] for problem in status["problem_details"]})
        return (
            ", ".join(["healthy" if status["healthy"] else "unhealthy", *kinds]),
            output,
            status["problem_details"],
        )

    async def client(self, user):
        """The harness's own connection, which does not wait before it tries another member."""

        async def ignore(_error):
            """The caller tries again."""

        options = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0}
        async with self.connecting:
            if user not in self.clients or not self.clients[user].is_connected:
                self.clients[user] = await nats.connect(
                    self.urls().split(","), error_cb=ignore, **self.credentials(user), **options
                )
            return self.clients[user]

    async def request(self, subject, body=None, user="app", timeout=5, headers=None):
        """The response, or None."""
        payload = json.dumps(body).encode() if body else b""
        with contextlib.suppress(OSError, nats.errors.Error):
            client = await self.client(user)
            return json.loads((await client.request(subject, payload, timeout, headers=headers)).data)

    async def api(self, subject, body=None, user="app"):
        """Repeats a request until it succeeds."""
        deadline = time.monotonic() + TIMEOUT
        while not (response := await self.request(f"$JS.API.{subject}", body, user)) or "error" in response:
            assert time.monotonic() < deadline, f"{subject}: {response}"
            await asyncio.sleep(0.25)
        return response


class Cluster(Client):
    """The members, and a spare server that can join them."""

    def __init__(self, directory, http, binary, levee_settings, site="main", size=3):
        super().__init__()
        self.directory, self.is_levee = directory, binary != NATS_SERVER
        self.site, self.levee_settings = site, levee_settings
        self.servers = [Server(directory, f"{site}{n + 1}", http, binary, site) for n in range(size + 1)]
        *self.members, self.spare = self.servers
        self.ca, self.trust_store = directory / "certs/ca.pem", directory / "certs/ca.p12"
        self.mqtt, self.balancer, self.tls = free_port(), None, None
        for server in self.servers:
            self.configure(server)

    def configure(self, server, links=None):
        files = f"cert_file: '{server.certificate}', key_file: '{server.certificate.with_suffix('.key')}'"
        routes = json.dumps([f"nats://127.0.0.1:{member.route}" for member in self.members])
        peer_tls = f"tls {{ {files}, ca_file: '{self.ca}' }}"
        cluster = f"name: {self.site}, listen: '127.0.0.1:{server.route}', routes: {routes}, {peer_tls}"
        levee = f"""levee {{
              kafka {{ listen: '127.0.0.1:{server.kafka}', cluster_id: shop }}
              event_gateway {{ listen: '127.0.0.1:{server.gateway}', allow_sinks: ['127.0.0.1'] }}
              {f"links {{ {links}, {peer_tls} }}" if links else ""}
              {self.levee_settings}
            }}"""
        server.config.write_text(f"""
            server_name: {server.name}, listen: '127.0.0.1:{server.port}', http: '127.0.0.1:{server.monitoring}'
            tls {{ {files} }}
            accounts {{
              APP {{ users [{{ user: app, password: pw }}], jetstream: enabled }}
              OPS {{ users [{{ user: ops, password: pw }}] }}
            }}
            system_account: OPS, no_auth_user: app
            jetstream {{ store_dir: '{server.store}'{f", domain: {self.site}" if links else ""} }}
            {f"cluster {{ {cluster} }}" if len(self.members) > 1 else ""}
            mqtt {{ listen: '127.0.0.1:{server.mqtt}' }}
            lame_duck_duration: '30s', lame_duck_grace_period: '5s'
            {levee if self.is_levee else ""}
        """)

    async def start(self):
        await self.certify()
        self.balancer = await asyncio.start_server(
            lambda *client: forward_mqtt(*client, self.members), "127.0.0.1", self.mqtt
        )
        await self.start_servers(*self.members)
        await self.await_placement()

    async def certify(self):
        await self.certs(*(f"--server={server.name}=127.0.0.1,localhost" for server in self.servers))
        if not self.trust_store.exists():
            store = ["-keystore", self.trust_store, "-storepass", "public"]
            await execute("keytool", "-importcert", "-noprompt", "-file", self.ca, *store)
        self.tls = ssl.create_default_context(cafile=self.ca)

    async def await_placement(self):
        await self.api("STREAM.CREATE.READY", {"name": "READY", "num_replicas": len(self.members)})

    async def start_servers(self, *servers):
        for server in servers:
            server.start()
        for server in servers:
            await server.ready()

    async def stop(self):
        if self.balancer:
            self.balancer.close()
        for server in self.servers:
            if server.process:
                server.kill()
        await self.close()

    def urls(self):
        return ",".join(server.nats_url for server in self.members)

    def credentials(self, user):
        return {"tls": self.tls, "user": user, "password": "pw"}

    def settings(self):
        """The shop's addresses, and the variables that make each language trust the CA."""
        java = f"-Djavax.net.ssl.trustStore={self.trust_store} -Djavax.net.ssl.trustStorePassword=public"
        settings = {
            "NATS_URL": self.urls(),
            "MQTT_ADDRESS": f"127.0.0.1:{self.mqtt}",
            "SSL_CERT_FILE": str(self.ca),
            "NODE_EXTRA_CA_CERTS": str(self.ca),
            "JDK_JAVA_OPTIONS": java,
        }
        if self.is_levee:
            settings["KAFKA_BROKERS"] = ",".join(f"127.0.0.1:{server.kafka}" for server in self.members)
            settings["GATEWAY_URL"] = self.members[0].url
        return settings

    async def certs(self, *arguments):
        await execute(LEVEE, "certs", "--dir", self.ca.parent, "--site", self.site, *arguments)

    async def levee(self, *arguments, check=True, user="ops"):
        access = ["--no-context", "-s", self.urls(), "--tlsca", self.ca, f"--user={user}", "--password=pw"]
        return await execute(LEVEE, *arguments, *access, check=check)

    async def holders(self, stream):
        """The servers with a replica of the stream, its leader first."""

        async def with_leader():
            group = (await self.api(f"STREAM.INFO.{stream}"))["cluster"]
            return group.get("leader") and group

        group = await until(with_leader)
        names = [group["leader"], *(replica["name"] for replica in group.get("replicas", []))]
        return [server for name in names for server in self.servers if server.name == name]

    async def leader(self):
        return (await self.holders("ORDERS"))[0]
