"""Access to the event gateway, as a browser and the console's pages meet it."""

from pages import go, log_in, rows
from playwright.async_api import expect
from servers import ACCOUNTS
from support.harness import basic, event, until

WITH_EVE = ACCOUNTS.replace("{ user: ann,", "{ user: eve, password: pw }\n{ user: ann,")
OPEN_READERS = """async ([gateway, headers]) => {
    const issue = (cookie) => fetch(`${gateway}/v1/tokens`, {
        method: "POST", headers, credentials: "include", body: JSON.stringify({ bus: "orders", cookie }),
    }).then((response) => response.json());
    const url = `${gateway}/v1/buses/orders/events?from=all`;
    const withToken = `${url}&access_token=${(await issue(false)).token}`;
    await issue(true);
    window.readers = [
        new EventSource(withToken),
        new EventSource(url, { withCredentials: true }),
        new WebSocket(withToken.replace("http", "ws")),
        new WebSocket(url.replace("http", "ws")),
    ];
    for (const reader of readers) {
        reader.ids = [];
        reader.onmessage = (message) => reader.ids.push(JSON.parse(message.data).id);
    }
}"""


async def test_readers_authenticate_resume_after_a_restart_and_end_with_their_user(start, page):
    node = await start(top=WITH_EVE)
    await node.create("/v1/buses/orders", headers=basic("ann"))
    await node.send(event("a"), headers=basic("ann"))
    await page.goto(node.url + "/v1/openapi.json")

    async def have(expression, values):
        return await page.evaluate(f"readers.map((reader) => {expression})") == values

    await page.evaluate(OPEN_READERS, [node.url, basic("eve")])
    await until(lambda: have("reader.ids.join()", ["a"] * 4))

    await node.restart(top=WITH_EVE)
    await node.ready()
    await node.send(event("b"), headers=basic("ann"))
    await until(lambda: have("reader.ids.join()", ["a,b", "a,b", "a", "a"]))

    await node.reload(top=ACCOUNTS)
    await until(lambda: have("reader.readyState === reader.CLOSED", [True] * 4))


async def test_a_suspended_trigger_shows_its_author_and_the_reason(start, page, sink):
    node = await start(top=WITH_EVE)
    await node.create("/v1/buses/orders", headers=basic("ann"))
    await node.create("/v1/buses/orders/triggers/billing", {"sink": sink.url}, basic("eve"))
    await node.reload(top=ACCOUNTS)

    await page.goto(node.console)
    await log_in(page, "ann")
    await go(page, "Events")

    await expect(rows(page, "Triggers").get_by_text("Suspended", exact=True)).to_be_visible()
    await expect(rows(page, "Triggers")).to_contain_text(["by eve"])
    await expect(rows(page, "Triggers")).to_contain_text(["no such user"])
