"""The pages behind a list: a consumer's workers, settings and dead letters, an account's users, and a server."""

import json
import re
import signal

from pages import button, fact, first_column, go, log_in, region, rows, setting
from playwright.async_api import expect
from servers import ACCOUNTS
from support.harness import freeze

SECOND = 10**9
# The bcrypt hash of a password that no test uses.
HASH = "$2a$04$PuWAkeHKzTVVNjUZLvAkQ.9eYaEQuJ3fSEEwSLGKAXQAvmd1R0E1K"
USERS = f"""
    accounts {{
      SHOP {{
        default_permissions {{ publish: "orders.>", subscribe: {{ deny: ["orders.secret", "jobs audit"] }} }}
        users [
          {{ user: ann, password: pw }}
          {{ user: meter, password: "{HASH}", allowed_connection_types: [MQTT], permissions {{}} }}
          {{ user: service, password: open-sesame, permissions {{ subscribe: price, allow_responses: true }} }}
        ]
      }}
      BANK {{ users [{{ user: bob, password: pw }}] }}
      OPS {{ users [{{ user: ops, password: pw }}] }}
    }}
    system_account: OPS
"""
IMPORTS = """
    accounts {
      SHOP {
        jetstream: enabled, users [{ user: ann, password: pw }]
        exports [{ service: "$JS.API.>", response_type: stream }]
      }
      BANK {
        users [{ user: bob, password: pw }]
        imports [{ service: { account: SHOP, subject: "$JS.API.>" }, to: "shop.>" }]
      }
      OPS { users [{ user: ops, password: pw }] }
    }
    system_account: OPS
"""


def link(within, name):
    return within.get_by_role("link", name=name, exact=True)


async def pull(client, consumer):
    """Only an inbox of its own gets the message, which keeps its subject."""
    return await client.request(f"$JS.API.CONSUMER.MSG.NEXT.{consumer}", b"1", timeout=60, old_style=True)


async def poll(client, consumer, prefix="$JS.API"):
    """Pulls from an empty stream, which leaves no trace in the consumer's state."""
    subject = f"{prefix}.CONSUMER.MSG.NEXT.{consumer}"
    await client.request(subject, b'{"batch": 1, "no_wait": true}', timeout=60, old_style=True)


async def has_worker(api, stream):
    return [consumer["has_worker"] for consumer in (await api.get("consumers", stream=stream))["items"]]


async def test_a_consumer_names_its_workers_on_all_servers_or_says_that_it_has_none(start, nats, page):
    first, second, third = await start(3, top=ACCOUNTS)
    ann = await first.login("ann")
    await ann.create_stream("ORDERS", "orders.*", num_replicas=3)
    for name in ["pack", "pack-eu"]:
        await ann.create_consumer("ORDERS", name, ack_wait=SECOND)
    await ann.create_consumer("ORDERS", "mail", deliver_subject="mail", deliver_group="mailers")
    await ann.publish("orders.1")
    status, workers = page.locator(".page-header .badge"), rows(page, "Workers")
    await page.goto(first.console + "#/consumers/ORDERS/pack")
    await log_in(page, "ann")
    await expect(status).to_have_text("No worker")
    await expect(region(page, "Workers")).to_contain_text("No connected client pulls")

    # Neither has a request waiting, as when a worker is busy or hangs.
    packer, other = await nats(second, "ann", name="packer"), await nats(third, "ann", name="other")
    await pull(packer, "ORDERS.pack")
    await pull(other, "ORDERS.pack-eu")
    await expect(workers).to_have_text([re.compile(r"packer.*127\.0\.0\.1.*n2.*ann.*(ago|just now)")])
    await expect(status).to_have_text("Pending")
    await packer.close()
    await expect(status).to_have_text("No worker")

    await go(page, "Consumers")
    await expect(rows(page, "Consumers")).to_contain_text(["mail", "pack", "pack-eu"])
    await expect(rows(page, "Consumers").locator(".badge")).to_have_text(
        ["No worker", "No worker", "Pending"]
    )
    await link(page, "mail").click()
    await expect(region(page, "Workers")).to_contain_text("No client subscribes to mail")
    await (await nats(first, "ann", name="bystander")).subscribe("mail")
    await other.subscribe("mail", queue="mailers")
    await expect(workers).to_have_text([re.compile("other.*n3")])
    await link(workers, "other").click()
    await expect(rows(page, "Subscriptions")).to_contain_text(["mailers"])

    name = {"stream": "ORDERS", "consumer": "mail", "account": "SHOP"}
    await (await first.login("bob")).get("workers", 404, **name)
    await (await first.login("bob")).get("settings", 404, **name)
    await (await first.login("clerk")).get("workers", 403, **name)
    assert await first.api.names("workers", **name) == []


async def test_a_worker_of_another_account_counts_but_is_hidden_from_ordinary_users(start, nats):
    node = await start(top=IMPORTS)
    ann, ops = await node.login("ann"), await node.login("ops")
    await ann.create_stream("S", "s")
    await ann.create_consumer("S", "pack")
    assert await has_worker(ann, "S") == [False]

    await poll(await nats(node, "bob", name="teller"), "S.pack", prefix="shop")

    name = {"stream": "S", "consumer": "pack", "account": "SHOP"}
    assert await has_worker(ann, "S") == [True]
    assert await ann.get("workers", **name) == {"scope": "cluster", "total": 0, "items": []}
    assert await ops.names("workers", **name) == ["teller"]


async def test_a_partition_has_the_workers_of_its_stream(node, nats):
    await node.api.create_stream("P", "p.*", metadata={"levee.partitions": "2"})
    await node.api.create_consumer("P", "pack")

    await poll(await nats(node, name="packer"), "P.pack")

    for stream in ["P", "P~1"]:
        assert await has_worker(node.api, stream) == [True]
        assert await node.api.names("workers", stream=stream, consumer="pack") == ["packer"]


async def test_a_worker_on_a_server_that_the_viewer_does_not_see_is_not_called_missing(start, nats):
    first, second, _ = await start(3, top=ACCOUNTS)
    ann = await first.login("ann")
    await ann.create_stream("S", "s", num_replicas=1, placement={"tags": ["az:1"]})
    await ann.create_consumer("S", "pack")
    assert await has_worker(first.api, "S") == [False]

    await poll(await nats(second, "ann"), "S.pack")
    assert await has_worker(first.api, "S") == [True]

    freeze(second)
    try:
        assert await has_worker(first.api, "S") == [None]
    finally:
        second.process.send_signal(signal.SIGCONT)


async def test_settings_show_the_values_in_effect_and_their_sources(node, page):
    defaults = {"levee.consumer.max_deliver": "2", "levee.consumer.nak_delays": "1s,30s"}
    await node.api.create_stream(
        "S",
        "s",
        max_age=36 * 3600 * SECOND,
        consumer_limits={"max_ack_pending": 50},
        compression="s2",
        metadata={**defaults, "levee.compression": "zstd"},
    )
    await node.api.create_stream("BRIEF", "brief", max_age=90 * SECOND)
    await node.api.create_consumer("S", "plain")
    await node.api.create_consumer("S", "field", max_deliver=7, backoff=[90 * SECOND, 300 * SECOND])
    await node.api.create_consumer("S", "option", max_deliver=7, metadata={"levee.max_deliver": "-1"})

    async def shows(path, settings):
        await page.goto(node.console + path)
        for label, cells in settings.items():
            await expect(setting(page, label)).to_have_text(cells)

    await shows(
        "#/streams/S",
        {
            "Maximum age": ["36 h", "Stream"],
            "Maximum size": ["unlimited", "Default"],
            "Duplicate window": ["2 min", "Default"],
            "Compression": ["zstd", "Option"],
        },
    )
    await shows("#/streams/BRIEF", {"Duplicate window": ["90 s", "Default"]})
    await shows(
        "#/consumers/S/field",
        {
            "Maximum deliveries": ["7", "Consumer"],
            "Ack wait": ["90 s", "First backoff"],
            "Backoff": ["90 s, 5 min", "Consumer"],
        },
    )
    await shows(
        "#/consumers/S/option", {"Maximum deliveries": [re.compile("^unlimited.*7"), "Consumer’s option"]}
    )
    await shows(
        "#/consumers/S/plain",
        {
            "Maximum deliveries": ["2", "Stream’s option"],
            "Delays after a nak": ["1s,30s", "Stream’s option"],
            "Maximum unacknowledged": ["50", "Stream’s limit"],
            "Ack wait": ["30 s", "Default"],
        },
    )
    await button(page, "JSON").click()
    await expect(region(page, "Configuration as JSON")).to_contain_text('"max_deliver": -1')


async def test_a_count_of_dead_letters_leads_to_exactly_those_letters(node, nats, page):
    await node.api.create_stream("FAILED", "failed.>")
    client = await nats(node)
    for stream, consumers in [("JOBS", ["pack", "pack-eu"]), ("JOBS2", ["pack"])]:
        await node.api.create_stream(stream, stream, metadata={"levee.consumer.dead_letter": "failed.jobs"})
        await node.api.publish(stream)
        for name in consumers:
            await node.api.create_consumer(stream, name)
            message = await pull(client, f"{stream}.{name}")
            await client.request(message.reply, f"+TERM {name} of {stream} failed".encode(), timeout=60)
    letters = rows(page, "Dead letters")

    await page.goto(node.console + "#/consumers/JOBS/pack")
    await link(page, "1 dead letter").click()
    await expect(letters).to_have_text([re.compile("pack of JOBS failed")])
    await link(page, "Show all").click()
    await expect(letters).to_have_count(3)

    await go(page, "Overview", "Dead letters of pack-eu")
    await expect(letters).to_have_text([re.compile("pack-eu of JOBS failed")])


async def test_an_operator_sees_all_users_and_a_user_only_itself(start, page):
    node = await start(top=USERS)
    users = rows(page, "Users")
    await page.goto(node.console)
    await go(page, "Accounts", "SHOP")
    await expect(page.get_by_text("Log in to see the users.")).to_be_visible()

    await log_in(page, "ops")
    await expect(first_column(page, "Users")).to_have_text(
        ["annPassword", "meterHashed passwordOnly MQTT", "servicePassword"]
    )
    await expect(users.locator("td:nth-child(2)")).to_have_text(
        ["orders.>", "Every subject", "Responses to requests"]
    )
    await expect(users.locator("td:nth-child(3)")).to_have_text(
        ["Every subjectexceptorders.secretjobs audit", "Every subject", "price"]
    )

    ops, ann = await node.login("ops"), await node.login("ann")
    everything = json.dumps(await ops.get("users", account="SHOP"))
    assert not any(secret in everything for secret in ['"pw"', "open-sesame", HASH[7:]])
    own = await ann.get("users")
    assert own["only_own"] and own["items"] == json.loads(everything)["items"][:1]
    await ann.get("users", 403, account="BANK")
    await ann.get("users", 403, account="MISSING")
    await ops.get("users", 404, account="MISSING")
    await node.api.get("users", 401, account="SHOP")


async def test_a_token_is_listed_without_its_value(start):
    node = await start(top="authorization { token: open-sesame }")
    session = await node.api.post("session", {"token": "open-sesame"})

    users = await node.api.with_headers({"levee-session": session["token"]}).get("users")

    assert [(user["name"], user["credential"]) for user in users["items"]] == [(None, "token")]
    assert "open-sesame" not in json.dumps(users)


async def test_a_servers_name_leads_to_its_page(start, nats, page):
    first, second, third = await start(3)
    await first.api.create_stream("ALL", "all", num_replicas=3)
    await first.api.create_stream("ONE", "one", num_replicas=1, placement={"tags": ["az:3"]})
    await nats(second, name="till")
    await nats(third, name="scale")
    tabs = page.get_by_role("navigation", name="Server")
    await page.goto(first.console)
    await expect(fact(page, "Streams")).to_have_text("2 working")

    await link(rows(page, "Servers"), "n2").click()
    await expect(fact(page, "Tags")).to_have_text("az:2")
    await link(tabs, "Clients").click()
    await expect(rows(page, "Clients")).to_have_text([re.compile("till")])
    await link(tabs, "Streams").click()
    await expect(first_column(page, "Streams")).to_have_text(["ALL"])
    await link(rows(page, "Streams"), "n3").click()
    await expect(fact(page, "Tags")).to_have_text("az:3")

    third.kill()
    await expect(region(page, "Problems")).to_contain_text("server n3 is offline")
    await expect(page.get_by_text("The server does not respond")).to_be_visible()
    await go(page, "Overview")
    await expect(fact(page, "Streams")).to_have_text("1 at risk, 1 down")
    await go(page, "Streams")
    await expect(rows(page, "Streams")).to_contain_text(["Down", "At risk"])
