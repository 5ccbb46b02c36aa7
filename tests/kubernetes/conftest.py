"""The shop on a real Kubernetes node, with the NATS Helm chart. Run it with `deploy/test --kubernetes`."""

import asyncio
import contextlib
import os

import pytest

if "LEVEE_NODE_STATE" not in os.environ:
    pytest.exit("these tests would change the host outside `isolated`: run `deploy/test --kubernetes`", 2)

import images
import node
import scenarios
from release import Release
from shop.parts import Shop
from shop.run import Run
from support.harness import LEVEE


class Deployment:
    """A release and its shop. They are kept from one scenario to the next, unless one fails."""

    def __init__(self, directories):
        self.directories, self.run, self.cleanup = directories, None, contextlib.AsyncExitStack()

    async def install(self, *settings):
        await self.uninstall()
        directory = self.directories.mktemp("release")
        self.cleanup.callback(asyncio.create_task(node.keep_pod_logs(directory)).cancel)
        release = Release(directory)
        self.cleanup.push_async_callback(release.uninstall)
        await release.install(*settings)
        shop = Shop(directory, release.settings())
        self.cleanup.push_async_callback(shop.stop)
        await shop.start()
        self.run = Run(release, shop, self.cleanup, scenarios.PLANNED)

    async def uninstall(self):
        self.run = None
        await self.cleanup.aclose()

    async def check(self, scenario):
        if not self.run:
            await self.install()
        run, self.run = self.run, None
        await run.begin()
        report = await run.through(scenario)
        print(f"\n--- {scenario.__name__}\n{report}")
        logs = f"the logs are in {run.cluster.directory}"
        assert report.violations == {}, logs
        assert await run.cluster.restarts() == {}, logs
        await scenarios.check_orders(run)
        await run.cluster.operate("upgrade", "status", "--wait", "2m")
        self.run = run


@pytest.fixture(scope="session")
async def deployment(tmp_path_factory):
    await node.start(tmp_path_factory.mktemp("node"))
    await images.add_pause()
    await images.add_reloader()
    await images.add_server("nats-server", LEVEE)
    deployment = Deployment(tmp_path_factory)
    yield deployment
    await deployment.uninstall()
