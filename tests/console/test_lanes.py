"""`levee lanes` and a consumer's page show whose messages wait, and why."""

from pages import fact, first_column, rows
from playwright.async_api import expect
from support.harness import TIMEOUT, until

MARKUP = "<b>bolt</b>"


async def test_the_command_and_the_page_show_the_largest_lanes_and_why_they_wait(node, nats, page):
    await node.api.create_stream("S", "s.*")
    await node.api.create_consumer("S", "shared", max_ack_pending=1, metadata={"levee.fair": "token:2"})
    await node.api.create_consumer("S", "plain")
    client = await nats(node)
    for key in ["acme"] * 5 + [MARKUP] * 2:
        await client.jetstream().publish(f"s.{key}", b"x", timeout=TIMEOUT)

    async def printed(text):
        output = await node.levee("lanes", "S", "shared")
        return text in output and output

    output = await until(lambda: printed("2 lanes with a backlog. It waits for a worker"))
    assert [line.split()[:3] for line in output.splitlines()[1:3]] == [["acme", "5", "0"], [MARKUP, "2", "0"]]
    assert "7 pending messages in no lane" in await node.levee("lanes", "S", "plain")
    assert "consumer not found" in await node.levee("lanes", "S", "missing", expect=1)

    await page.goto(node.console + "#/consumers/S/shared")
    await expect(first_column(page, "Lanes")).to_have_text(["acme", MARKUP])
    await expect(rows(page, "Lanes").locator("td:nth-child(2)")).to_have_text(["5", "2"])
    await expect(rows(page, "Lanes").locator("time")).to_have_count(2)

    await (await client.jetstream().pull_subscribe_bind("shared", "S")).fetch(timeout=TIMEOUT)
    await until(lambda: printed("max_ack_pending allows no"))
    await expect(fact(page, "Waits for")).to_contain_text("max_ack_pending allows no")
