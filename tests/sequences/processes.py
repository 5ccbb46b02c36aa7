"""Two sites of real servers, and the real commands."""

import asyncio
import functools
import json
import shutil
import signal
import subprocess
import time
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp
import nats
from deployment import SITES, Deployment, other
from support.harness import LEVEE, Node, free_port, freeze
from support.sites import Relay

LOOPBACK = "127.0.0.1"
REQUEST_TIMEOUT = 10


@asynccontextmanager
async def processes(directory):
    print(f"the servers' logs are in {directory}")
    async with aiohttp.ClientSession() as http:
        sites = Processes(directory, http)
        try:
            await sites.start()
            yield sites
        finally:
            await sites.close()


class Processes(Deployment):
    now, sleep = staticmethod(time.time), staticmethod(asyncio.sleep)

    def __init__(self, directory, http):
        self.directory, self.relay, self.clients = directory, Relay(free_port()), {}
        self.nodes = {site: Node(directory, site, http) for site in SITES}

    async def start(self):
        port, certs = free_port(), Path(certificates().name)
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self.relay, (LOOPBACK, port))
        ends = {
            "east": f"listen: '{LOOPBACK}:{self.relay.east[1]}', remotes: [{{ site: west }}]",
            "west": f"remotes: [{{ site: east, urls: ['quic://{LOOPBACK}:{port}'] }}]",
        }
        for site, node in self.nodes.items():
            own = certs / site / site
            tls = f"tls {{ cert_file: '{own}.pem', key_file: '{own}.key', ca_file: '{certs}/ca.pem' }}"
            node.configure([node], jetstream=f"domain: {site}", levee=f"links {{ {ends[site]}, {tls} }}")
            await self.start_server(site)

    async def start_server(self, site):
        self.nodes[site].start()
        await self.nodes[site].ready()
        self.clients[site] = await self.nodes[site].nats(connect_timeout=REQUEST_TIMEOUT)

    async def destroy_server(self, site):
        if client := self.clients.pop(site, None):
            await client.close()
        if self.nodes[site].process:
            self.nodes[site].kill()
        shutil.rmtree(self.nodes[site].store, ignore_errors=True)

    async def close(self):
        for site in SITES:
            await self.destroy_server(site)
            shutil.rmtree(self.directory / f"{site}.saved", ignore_errors=True)
        self.relay.transport.close()

    async def requests(self, site, requests):
        async def request(subject, body):
            try:
                return (await self.clients[site].request(subject, body.encode(), REQUEST_TIMEOUT)).data
            except (nats.errors.NoRespondersError, TimeoutError):
                return ""

        return await asyncio.gather(*(request(*one) for one in requests))

    async def pull(self, site, subject, body):
        try:
            job = await self.clients[site].request(subject, body.encode(), REQUEST_TIMEOUT, old_style=True)
        except (nats.errors.NoRespondersError, TimeoutError):
            return "", ""
        return job.subject, job.reply

    async def problems(self, site):
        _, output, errors = await self.levee(site, "status", "--json")
        assert output, errors
        return json.loads(output)["problem_details"]

    async def site_command(self, site, command, stream=None):
        """Whether it succeeded, and what it printed."""
        selection = ["--stream", stream] if stream else ["--all", "--keep-clients"]
        flags = ["--yes", "--no-gap"] if command == "promote" else ["--yes"]
        status, *printed = await self.levee(site, "site", command, "--from", other(site), *flags, *selection)
        return status == 0, "".join(printed)

    async def backup(self, site):
        return await self.report(site, "create", "--to", self.directory / f"{site}.backups", "--wait", "5s")

    async def restore(self, site, repository, **flags):
        words = ["--from", self.directory / f"{repository}.backups", "--overwrite", "--no-gap"]
        for name, value in flags.items():
            if value:
                words.append("--" + name.replace("_", "-") + ("" if value is True else f"={value}"))
        return await self.report(site, "restore", *words)

    async def report(self, site, *words):
        status, output, errors = await self.levee(site, "backup", *words, "--json")
        report = json.loads(output) if output else {"error": errors}
        assert (status == 0) == (report.get("left_out") == []), f"exit status {status} with {report}"
        return report

    async def levee(self, site, *words):
        return await run(*words, "-s", self.nodes[site].nats_url, "--no-context")

    def set_link(self, is_up):
        self.relay.is_up = is_up

    def save_disk(self, site):
        node = self.nodes[site]
        freeze(node)
        copy(node.store, self.directory / f"{site}.saved")
        node.process.send_signal(signal.SIGCONT)

    async def start_from_saved_disk(self, site):
        await self.destroy_server(site)
        copy(self.directory / f"{site}.saved", self.nodes[site].store)
        await self.start_server(site)


@functools.cache
def certificates():
    """One directory for all sequences, which is removed at the exit."""
    directory = TemporaryDirectory()
    for site in SITES:
        words = ["certs", "--dir", directory.name, "--site", site, "--server", site]
        subprocess.run([LEVEE, *words], stdout=subprocess.DEVNULL, check=True)
    return directory


def copy(store, to):
    subprocess.run(["cp", "-a", "--sparse=always", store, to], check=True)


async def run(*words):
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = await asyncio.create_subprocess_exec(LEVEE, *words, env={"LEVEE_BACKUP_KEY": "k" * 64}, **pipes)
    try:
        output, errors = await asyncio.wait_for(process.communicate(), 180)
    finally:
        if process.returncode is None:
            process.kill()
    return process.returncode, output.decode(), errors.decode()
