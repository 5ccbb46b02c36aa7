"""One operator login in the commands and the console, and requests that permissions deny."""

import asyncio
import json
import re
import subprocess

import pytest
from pages import act, go, log_in, rows, top_bar
from playwright.async_api import expect
from servers import ACCOUNTS
from support.harness import LEVEE, TIMEOUT, basic, event, until

SHOP_ONLY = "account_access: [{ user: ops, accounts: [SHOP] }]"
EVERYWHERE = 'account_access: [{ user: ops, accounts: ["*"] }]'
RESTRICTED = ACCOUNTS.replace(
    "{ user: ops,",
    """{ user: mute, password: pw, permissions { publish { deny: ">" } } }
       { user: deaf, password: pw, permissions { subscribe { deny: ">" } } }
       { user: ops,""",
)


def login(user, account=None):
    return ["--no-context", "--user", user, "--password", "pw", *(["--account", account] if account else [])]


def changes(node):
    return re.findall(r'operator "ops" in account (.*)', node.log.read_text())


async def test_commands_act_in_a_granted_account_and_their_changes_are_logged(start, sink, tmp_path):
    node = await start(top=ACCOUNTS, levee=SHOP_ONLY)
    ann, ops, file = await node.login("ann"), login("ops", "SHOP"), tmp_path / "shop.json"
    streams = {"JOBS": {"subjects": ["jobs"]}, "FAILED": {"subjects": ["failed"]}}
    buses = {"orders": {"triggers": {"billing": {"sink": sink.url}}}}
    file.write_text(json.dumps({"streams": streams, "buses": buses}))

    await node.levee("apply", "-f", file, *ops)
    await node.levee("option", "set", "JOBS", "compression=zstd", *ops)
    await ann.publish(
        "failed", "secret payload", headers=[["Levee-Dead-Stream", "JOBS"], ["Levee-Dead-Subject", "jobs"]]
    )
    await node.send(event("a"), headers=basic("ann"))
    assert "zstd" in await node.levee("export", *ops)
    assert "billing" in await node.levee("trace", "orders", "a", *ops)
    await node.levee("site", "status", *ops)
    await node.levee("redrive", "FAILED", "--republish", *ops)

    assert (await ann.jetstream("STREAM.INFO.JOBS"))["state"]["messages"] == 1
    await until(lambda: 'SHOP: publish "$JS.API.STREAM.MSG.DELETE.FAILED"' in changes(node))
    assert {re.sub(r'\?[^"]*', "", change) for change in changes(node)} >= {
        'SHOP: publish "$JS.API.STREAM.CREATE.JOBS"',
        'SHOP: publish "$JS.API.STREAM.UPDATE.JOBS"',
        'SHOP: gateway "PUT /v1/buses/orders/triggers/billing"',
        'SHOP: publish "jobs"',
    }
    assert not re.search("INFO|GET|secret payload", str(changes(node)))


async def test_an_account_needs_a_grant_unless_it_is_the_users_own(start):
    node = await start(top=RESTRICTED, levee=SHOP_ONLY)

    for user, account in [("ops", "BANK"), ("ops", "MISSING"), ("bob", "SHOP"), ("mute", "SHOP")]:
        assert "account_access" in await node.levee("export", *login(user, account), expect=1)
        api = (await node.login(user)).with_headers({"levee-account": account})
        await api.jetstream("STREAM.NAMES", expect=403)
        await api.get("streams", expect=403)
    await node.levee("export", *login("ann", "SHOP"))
    assert "--account" in await node.levee("export", *login("ops"), expect=1)


async def test_a_reload_withdraws_the_grant_from_connections_sessions_and_triggers(start, nats, sink):
    node = await start(top=ACCOUNTS, levee=EVERYWHERE)
    bank, shop = [await nats(node, "ops", name=f"levee.account={account}") for account in ("BANK", "SHOP")]
    bob, ops = await node.login("bob"), (await node.login("ops")).with_headers({"levee-account": "BANK"})
    trigger = "gateway/v1/buses/orders/triggers/billing"
    await node.create("/v1/buses/orders", headers=basic("bob"))
    await ops.request("PUT", trigger, {"sink": sink.url}, expect=201)

    async def is_in(state):
        return (await bob.get(trigger))["status"]["state"] == state

    await until(lambda: is_in("running"))

    await node.reload(top=ACCOUNTS, levee=SHOP_ONLY)

    await until(lambda: bank.is_closed)
    await ops.jetstream("STREAM.NAMES", expect=403)
    await until(lambda: is_in("suspended"))
    info = await shop.request("$SYS.REQ.USER.INFO", timeout=TIMEOUT)
    assert json.loads(info.data)["data"]["account"] == "SHOP"


@pytest.mark.parametrize(
    ("grant", "cause"),
    [
        ("user: ann, accounts: [BANK]", 'no user "ann"'),
        ("user: mute, accounts: [BANK]", "has permissions"),
        ("user: ops, accounts: [BNAK]", '"BNAK" is not in'),
        ("user: ops", "a block such as"),
    ],
)
def test_a_mistaken_grant_is_refused(tmp_path, grant, cause):
    file = tmp_path / "levee.conf"
    file.write_text(f"{RESTRICTED}\nlevee {{ account_access: [{{ {grant} }}] }}")

    done = subprocess.run([LEVEE, "serve", "-t", "-c", file], capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert cause in done.stderr


async def test_a_denied_request_does_not_wait_for_its_timeout(start):
    node = await start(top=RESTRICTED)
    commands = """status, export, option list, redrive S, trace orders a, skip S --yes, site status, scrub,
        tier status, upgrade status, rebalance --dry-run, recover --dry-run, server drain n1 --yes"""

    for command in commands.split(","):
        for user, cause in [("mute", "lacks a permission for $"), ("deaf", "_INBOX")]:
            run = node.levee(*command.split(), *login(user), "--timeout", "1h", expect=1)
            assert cause in await asyncio.wait_for(run, TIMEOUT), command


async def test_the_pages_follow_the_account_switch_and_explain_a_missing_grant(start, page, sink):
    node = await start(top=ACCOUNTS, levee=EVERYWHERE)
    ann, bob = await node.login("ann"), await node.login("bob")
    for api in (ann, bob):
        await api.create_stream("JOBS", "jobs")
    await node.create("/v1/buses/orders", headers=basic("ann"))
    await node.create("/v1/buses/orders/triggers/billing", {"sink": sink.url}, basic("ann"))
    await page.goto(node.console)
    await log_in(page, "ops")
    switch, main = top_bar(page).get_by_label("Account"), page.get_by_role("main")

    await go(page, "Events")
    await expect(main).to_contain_text("No buses in account BANK")
    await switch.select_option("SHOP")
    await expect(rows(page, "Triggers")).to_contain_text(["billing"])
    await go(page, "Sites")
    await expect(main).to_contain_text("No links to other sites in account SHOP")

    await page.goto(node.console + "#/streams/JOBS?account=BANK")
    await expect(switch).to_have_value("BANK")
    await act(page, "Delete", confirm="JOBS")
    await bob.jetstream("STREAM.INFO.JOBS", expect=404)
    await ann.jetstream("STREAM.INFO.JOBS")
    await until(lambda: changes(node) == ['BANK: publish "$JS.API.STREAM.DELETE.JOBS"'])

    await node.reload(top=ACCOUNTS)
    await expect(switch).to_have_count(0)
    for section, what in [("Sites", "Replicated streams"), ("Events", "Buses and triggers")]:
        await go(page, section)
        await expect(main).to_contain_text(f"{what} belong to other accounts")
        await expect(main.get_by_role("alert")).to_have_count(0)


async def test_a_consumer_with_dead_letters_or_lost_messages_is_not_caught_up(node, nats, page):
    await node.api.create_stream("JOBS", "jobs", max_msgs=1)
    await node.api.create_stream("FAILED", "failed")
    await node.api.create_consumer("JOBS", "worker", max_deliver=1, metadata={"levee.dead_letter": "failed"})
    for _ in range(3):
        await node.api.publish("jobs")
    client = await nats(node)
    worker = await client.jetstream().pull_subscribe_bind("worker", "JOBS")
    await (await worker.fetch(1, timeout=TIMEOUT))[0].nak()

    await page.goto(node.console + "#/consumers")

    await expect(rows(page, "Consumers")).to_contain_text(["2 lost 1 dead letter"])
    await expect(rows(page, "Consumers")).not_to_contain_text(["Pending"])
    await expect(rows(page, "Consumers")).not_to_contain_text(["Caught up"])
