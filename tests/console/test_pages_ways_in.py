"""The pages with a JWT or an auth callout, over HTTPS and behind a proxy, and with a worker behind a leaf link."""

import base64
import json
from types import SimpleNamespace

from aiohttp import web
from pages import act, button, fact, first_column, go, log_in, region, submit, top_bar
from playwright.async_api import expect
from servers import ACCOUNTS, Node
from support.harness import TIMEOUT, free_port, until
from support.operator_mode import NKey
from support.services import Certificates

UNLIMITED = dict.fromkeys(["subs", "data", "payload"], -1)


async def create_stream(page):
    """Checks that the user can change something, and read it back."""
    await go(page, "Streams")
    await act(page, "Create stream", {"Name": "S", "Subjects": "s"})
    await expect(fact(page, "Messages")).to_have_text("0")


async def test_a_bearer_jwt_logs_in_and_another_jwt_does_not(start, page, tmp_path):
    operator, system, shop, user = (NKey(tmp_path, kind) for kind in "OAAU")
    limits = UNLIMITED | dict.fromkeys(["conn", "disk_storage", "streams", "consumer"], -1)
    node = await start(
        top=f"""
        operator: '{operator.issue(operator, type="operator")}'
        system_account: {system.public}, resolver: MEMORY
        resolver_preload {{
          {system.public}: '{operator.issue(system, type="account")}'
          {shop.public}: '{operator.issue(shop, type="account", limits=limits)}'
        }}"""
    )
    bearer, plain = (shop.issue(user, type="user", bearer_token=on, **UNLIMITED) for on in (True, False))
    await page.goto(node.console)
    await button(top_bar(page), "Log in").click()
    await button(page, "Token or JWT").click()

    await submit(page, {"Token": plain})
    await expect(page.get_by_role("alert")).to_contain_text("the credentials are wrong")
    await submit(page, {"Token": bearer})
    await expect(page.get_by_role("dialog")).to_have_count(0)

    await create_stream(page)
    assert [one["account"] for one in (await node.api.get("streams"))["items"]] == [shop.public]


async def test_an_auth_callout_decides_on_a_login(start, page, nats, tmp_path):
    issuer = NKey(tmp_path, "A")
    node = await start(
        top=f"""
        accounts {{ AUTH {{ users [{{ user: auth, password: pw }}] }}, SHOP {{ jetstream: enabled }} }}
        authorization {{
          timeout: {TIMEOUT}, auth_callout {{ issuer: {issuer.public}, account: AUTH, auth_users: [auth] }}
        }}"""
    )

    async def decide(message):
        request = json.loads(base64.urlsafe_b64decode(message.data.split(b".")[1] + b"=="))
        user, name = (
            SimpleNamespace(public=request["nats"]["user_nkey"]),
            request["nats"]["connect_opts"]["user"],
        )
        granted = issuer.issue(user, {"aud": "SHOP", "name": name}, type="user", **UNLIMITED)
        verdict = {"jwt": granted} if name == "ann" else {"error": "unknown user"}
        response = issuer.issue(user, {"aud": request["iss"]}, type="authorization_response", **verdict)
        await message.respond(response.encode())

    service = await nats(node, "auth")
    await service.subscribe("$SYS.REQ.USER.AUTH", cb=decide)
    await service.flush(TIMEOUT)
    await node.api.post("session", {"user": "eve", "password": "pw"}, expect=401)
    await page.goto(node.console)

    await log_in(page, "ann")

    await create_stream(page)
    assert [one["account"] for one in (await node.api.get("streams"))["items"]] == ["SHOP"]


async def test_the_pages_work_over_https(node, browser, tmp_path):
    files = ", ".join(f"{key}: '{path}'" for key, path in Certificates(tmp_path).mutual.items())
    await node.restart(top=f"{ACCOUNTS}\ntls {{ {files} }}", scheme="https")

    async with await browser.new_context(ignore_https_errors=True) as context:
        page = await context.new_page()
        await page.goto(node.console)
        await log_in(page, "ann")
        await create_stream(page)


async def test_the_pages_work_below_the_path_of_a_proxy(secured, page):
    async def forward(request):
        url = f"http://127.0.0.1:{secured.monitoring}{request.path_qs.removeprefix('/tools/levee')}"
        headers = {name: value for name, value in request.headers.items() if name != "Host"}
        options = {"headers": headers | {"X-Forwarded-For": "192.0.2.1"}, "allow_redirects": False}
        async with secured.http.request(
            request.method, url, data=await request.read(), auto_decompress=False, **options
        ) as response:
            return web.Response(status=response.status, headers=response.headers, body=await response.read())

    proxy, port = web.ServerRunner(web.Server(forward)), free_port()
    await proxy.setup()
    try:
        await web.TCPSite(proxy, "127.0.0.1", port).start()
        await page.goto(f"http://127.0.0.1:{port}/tools/levee/console")
        await log_in(page, "ann")
        await create_stream(page)
        assert page.url == f"http://127.0.0.1:{port}/tools/levee/console/#/streams/S"
    finally:
        await proxy.cleanup()


async def test_a_worker_behind_a_leaf_link_is_not_called_missing(start, page, nats, tmp_path):
    port = free_port()
    hub = await start(top=f"leafnodes {{ listen: '127.0.0.1:{port}' }}", jetstream="domain: hub")
    await hub.api.create_stream("S", "s")
    await hub.api.create_consumer("S", "C", ack_wait=3600 * 10**9)
    await hub.api.publish("s")
    leaf = Node(tmp_path, "l1", hub.http)
    leaf.configure([leaf], top=f"leafnodes {{ remotes: [{{ url: 'nats://127.0.0.1:{port}' }}] }}")
    leaf.start()
    try:
        await leaf.ready()
        worker = await nats(leaf)
        jobs = await worker.subscribe("inbox")

        async def has_job():
            await worker.publish("$JS.hub.API.CONSUMER.MSG.NEXT.S.C", b'{"no_wait": true}', reply="inbox")
            return (await jobs.next_msg(TIMEOUT)).subject == "s"

        await until(has_job)
        await page.goto(hub.console + "#/consumers/S/C")
        await expect(page.locator(".page-header .badge")).to_have_text("Pending")
        await expect(region(page, "Workers")).to_contain_text("through a leaf link")
        await expect(first_column(page, "Workers")).to_have_count(0)
    finally:
        leaf.kill()
