import os
import shutil
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp
import pytest
from playwright.async_api import async_playwright, expect
from servers import ACCOUNTS, Node
from support.harness import TIMEOUT, Sink, until

expect.set_options(timeout=TIMEOUT * 1000)


@pytest.fixture
async def start(tmp_path):
    """Starts a cluster, by default without users and with `read_write`. A failed test shows its logs."""
    nodes = []
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT)) as http:

        async def start(count=1, each=lambda _: {}, **settings):
            """`each` returns the settings that a server has of its own."""
            nodes.extend(Node(tmp_path, f"n{number + 1}", http) for number in range(count))
            for node in nodes:
                node.configure(nodes, **settings, **each(node))
                node.start()
            for node in nodes:
                await node.ready()
                await until(lambda node=node: node.knows(count))
            return nodes if count > 1 else nodes[0]

        yield start
    for node in nodes:
        node.kill()
    for node in nodes:
        log = node.log.read_text()
        print(f"--- {node.name}\n{log[-3000:]}")
        assert "panicked" not in log


@pytest.fixture
async def node(start):
    """One server without users."""
    return await start()


@pytest.fixture
async def secured(start):
    """One server with the users of `ACCOUNTS`."""
    return await start(top=ACCOUNTS)


@pytest.fixture
async def nats():
    """Connects to a server as a NATS client, until the end of the test."""
    clients = []

    async def connect(node, user=None, **options):
        clients.append(await node.nats(user=user, password=user and "pw", **options))
        return clients[-1]

    yield connect
    for client in clients:
        await client.close()


@pytest.fixture
async def sink():
    sink = await Sink().start()
    yield sink
    await sink.runner.cleanup()


@pytest.fixture(scope="session")
async def browser():
    """The distribution's Chromium."""
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    assert program, "Chromium is not installed; deploy/test installs it"
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program)
        yield browser
        await browser.close()


@pytest.fixture
async def context(browser):
    """An empty browser profile. With CONSOLE_ASSETS, the pages come from that directory."""
    context = await browser.new_context()
    context.set_default_timeout(TIMEOUT * 1000)
    if assets := os.environ.get("CONSOLE_ASSETS"):

        async def serve(route):
            name = urlsplit(route.request.url).path.rsplit("/", 1)[1] or "index.html"
            served = await route.fetch(headers={"accept-encoding": "identity"})
            headers = {
                key: value for key, value in served.headers.items() if key.endswith(("type", "policy"))
            }
            await route.fulfill(headers=headers, body=(Path(assets) / name).read_bytes())

        def is_built(url):
            directory, name = urlsplit(url).path.rsplit("/", 1)
            return directory.endswith("/console") and (Path(assets) / name).exists()

        await context.route(is_built, serve)
    yield context
    await context.close()


@pytest.fixture
async def page(context):
    """A tab. An uncaught error or a violation of the content security policy fails the test."""
    page, errors = await context.new_page(), []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda line: "Content Security Policy" in line.text and errors.append(line.text))
    yield page
    assert errors == []
