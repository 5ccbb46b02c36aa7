"""The chart's release with the values of deploy/container, and the commands of deploy/docs/operate/kubernetes.md."""

import asyncio
import json
import os
from pathlib import Path

import node
from node import get, kubectl, poll
from shop.cluster import Client, execute
from support.harness import LEVEE, free_port

CHART = os.environ["LEVEE_NATS_CHART"]
CONTAINER = Path(__file__).parents[2] / "deploy/container"
VALUES = [
    CONTAINER / "helm-values.yaml",
    CONTAINER / "helm-values-kafka.yaml",
    Path(__file__).with_name("values.yaml"),
]
SERVERS = "app.kubernetes.io/component=nats"


class Release(Client):
    is_levee = True

    def __init__(self, directory):
        super().__init__()
        self.directory = directory

    async def install(self, *settings):
        certs = self.directory / "certs"
        await execute(LEVEE, "certs", "--dir", certs, "--server", "kafka=kafka.example.com")
        files = {"tls.crt": "main/kafka.pem", "tls.key": "main/kafka.key", "ca.crt": "ca.pem"}
        sources = [f"--from-file={key}={certs / file}" for key, file in files.items()]
        await kubectl("create", "secret", "generic", "kafka-tls", *sources)
        await kubectl("create", "secret", "generic", "nats-cluster", "--from-literal=password=1e3k-route")
        await node.add_volumes(3)
        await self.helm("install", *(f"--values={file}" for file in VALUES), *settings_of(settings))
        await poll(self.are_services_reachable)

    async def are_services_reachable(self):
        """The names may still give the addresses of an earlier release, and kube-proxy follows the pods a little later."""
        for address in [("nats", 4222), ("nats-kafka", 9092)]:
            try:
                _, writer = await asyncio.wait_for(asyncio.open_connection(*address), 5)
            except OSError:
                return False
            writer.close()
        return True

    async def upgrade(self, *settings):
        await self.helm("upgrade", "--reuse-values", *settings_of(settings))

    async def helm(self, command, *arguments):
        await execute("helm", command, "nats", CHART, *arguments)
        await self.rolled_out()

    async def rolled_out(self):
        await kubectl("rollout", "status", "statefulset/nats", f"--timeout={node.PATIENCE}s")

    async def uninstall(self):
        await self.close()
        await execute("helm", "uninstall", "nats", "--ignore-not-found")
        await kubectl("delete", "pods", "--selector", SERVERS, "--now")
        await kubectl("delete", "pvc,secret", "--all")

    async def pods(self):
        return {pod["metadata"]["name"]: pod for pod in (await get("pods", "--selector", SERVERS))["items"]}

    async def delete(self, *names, crash=False):
        """Deletes pods at the same time, and waits until their successors are ready."""
        old = {pod["metadata"]["uid"] for name, pod in (await self.pods()).items() if name in names}
        if crash:
            # A frozen server cannot stop in order, so the kubelet kills it.
            freeze = "kill -STOP $(cat /var/run/nats/nats.pid)"
            await asyncio.gather(*(self.in_pod(name, "sh", "-c", freeze) for name in names))
        await kubectl("delete", "pod", *names, "--wait=false", *(["--now"] if crash else []))

        async def are_replaced():
            new = {
                name: pod for name, pod in (await self.pods()).items() if pod["metadata"]["uid"] not in old
            }
            return all(name in new and is_ready(new[name]) for name in names)

        await poll(are_replaced)

    async def restarts(self):
        """The last state of each container that the kubelet has had to restart."""
        return {
            name: container["lastState"]
            for name, pod in (await self.pods()).items()
            for container in pod["status"]["containerStatuses"]
            if container["restartCount"]
        }

    async def in_pod(self, name, *command):
        return await kubectl("exec", name, "-c", "nats", "--", *command)

    async def operate(self, *arguments):
        """Runs `levee` as the manual does."""
        output = await self.in_pod("nats-0", "levee", *arguments)
        with (self.directory / "commands.log").open("a") as log:
            print("$ levee", *arguments, f"\n{output}", file=log)
        return output

    async def levee(self, *arguments, check=True):
        """Runs `levee` outside the pods, so that it also works while one is down."""
        return await execute(LEVEE, *arguments, "--no-context", "-s", self.urls(), check=check)

    async def monitor(self, name, path):
        return json.loads(
            await kubectl("get", "--raw", f"/api/v1/namespaces/default/pods/{name}:8222/proxy{path}")
        )

    async def leader(self):
        async def named():
            return (await self.api("STREAM.INFO.ORDERS"))["cluster"].get("leader")

        return await poll(named)

    def urls(self):
        return "nats://nats:4222"

    def credentials(self, _user):
        """The chart configures no accounts."""
        return {}

    def settings(self):
        """The shop knows only the Services."""
        return {
            # With a single address, nats.go waits 2 s before it reconnects.
            "NATS_URL": f"{self.urls()},nats://nats.default:4222",
            "MQTT_ADDRESS": "nats:1883",
            "KAFKA_BROKERS": "nats-kafka:9092",
            "GATEWAY_URL": "http://nats:8080",
            "WEBHOOK_ADDRESS": f"{node.ADDRESS}:{free_port()}",
        }


def settings_of(settings):
    return [f"--set={setting}" for setting in settings]


def is_ready(pod):
    return any(
        one["type"] == "Ready" and one["status"] == "True" for one in pod["status"].get("conditions", [])
    )
