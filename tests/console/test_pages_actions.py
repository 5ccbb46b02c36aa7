"""The other pages and actions, each once, on one server."""

import asyncio
import random
import subprocess
from pathlib import Path

import pytest
from nats.js.errors import KeyNotFoundError, ObjectNotFoundError
from pages import act, button, fact, fill, first_column, go, log_in, region, rows, setting, submit
from playwright.async_api import expect
from servers import ACCOUNTS, Node
from support.harness import LEVEE, free_port, until


async def test_an_edit_keeps_what_the_form_does_not_know(node, page):
    unknown = {"max_msg_size": 1234, "metadata": {"owner": "billing"}, "max_bytes": -1, "max_msgs": 2**62 + 1}
    await node.api.create_stream("S", "s.*", **unknown)
    await page.goto(node.console + "#/streams/S")

    async def config():
        return (await node.api.jetstream("STREAM.INFO.S"))["config"]

    await button(page, "Edit").click()
    await submit(page, {"Maximum age": "soon"})
    await expect(page.get_by_role("alert")).to_contain_text("Maximum age must be a duration")
    before = {**await config(), "allow_direct": True}
    await node.api.jetstream("STREAM.UPDATE.S", before)
    await submit(page, {"Maximum age": "365d", "Description": "orders"}, confirm="S")

    await expect(setting(page, "Maximum age")).to_have_text(["365 d", "Stream"])
    assert await config() == {**before, "max_age": 365 * 86_400 * 10**9, "description": "orders"}
    await button(page, "JSON").click()
    await expect(region(page, "Configuration as JSON")).to_contain_text(str(2**62 + 1))


async def test_streams_are_paged_searched_purged_and_deleted(node, page, nats):
    names = [f"S{number:02}" for number in range(52)]
    js = (await nats(node)).jetstream(timeout=60)
    await asyncio.gather(*(js.add_stream(name=name, subjects=[f"{name}.*"]) for name in names))
    for subject in ["S07.a", "S07.b"]:
        await node.api.publish(subject)

    await page.goto(node.console + "#/streams?sort=name")
    await expect(first_column(page, "Streams")).to_have_text(names[:50])
    await button(page, "Next").click()
    await expect(first_column(page, "Streams")).to_have_text(names[50:])
    await page.get_by_role("searchbox").fill("s07")
    await expect(first_column(page, "Streams")).to_have_text(["S07"])
    await page.get_by_role("link", name="S07").click()

    await expect(fact(page, "Messages")).to_have_text("2")
    await act(page, "Purge", {"Only this subject": "S07.a"}, confirm="S07")
    await expect(fact(page, "Messages")).to_have_text("1")
    await act(page, "Delete", confirm="S07")
    await expect(page.get_by_text("of 51")).to_be_visible()


async def test_a_consumer_is_inspected_paused_reset_and_deleted(node, page, nats):
    await node.api.create_stream("S", "s")
    await node.api.create_consumer("S", "worker", ack_wait=3600 * 10**9, max_ack_pending=1)
    for _ in range(5):
        await node.api.publish("s")
    js = (await nats(node)).jetstream(timeout=60)
    worker = await js.pull_subscribe_bind("worker", "S")
    await (await worker.fetch(1, timeout=60))[0].ack_sync(timeout=60)
    await (await worker.fetch(1, timeout=60))[0].nak()
    await worker.fetch(1, timeout=60)

    await page.goto(node.console)
    await go(page, "Consumers", "worker")
    await expect(fact(page, "Lag")).to_have_text("4")
    await expect(fact(page, "Redelivered")).to_have_text("1")
    await expect(fact(page, "Oldest unacknowledged")).to_contain_text("#2")

    await act(page, "Pause", {"Duration": "2h"})
    assert (await js.consumer_info("S", "worker")).paused
    await act(page, "Resume")
    assert not (await js.consumer_info("S", "worker")).paused
    await act(page, "Reset", {"Continue at": "5"}, confirm="worker")
    await expect(fact(page, "Lag")).to_have_text("1")
    await act(page, "Delete", confirm="worker")
    await expect(page.get_by_text("No consumers")).to_be_visible()


async def test_keys_are_put_edited_and_deleted(node, page, nats):
    bucket = await (await nats(node)).jetstream(timeout=60).create_key_value(bucket="flags", history=5)
    await page.goto(node.console)
    await go(page, "Buckets", "flags")

    await act(page, "Put key", {"Key": "shop/color", "Value": "red"})
    await page.get_by_role("link", name="shop/color").click()
    await act(page, "Edit", {"Value": "blue"})
    await expect(rows(page, "History")).to_contain_text(["blue", "red"])
    assert (await bucket.get("shop/color")).value == b"blue"

    await button(page, "Edit").click()
    await bucket.put("shop/color", b"green")
    await submit(page, {"Value": "stale"})
    await expect(page.get_by_role("alert")).to_contain_text("has changed since you opened it")
    await button(page, "Cancel").click()

    await act(page, "Delete", confirm="shop/color")
    await expect(rows(page, "History")).to_contain_text(["Deleted", "green", "blue", "red"])
    with pytest.raises(KeyNotFoundError):
        await bucket.get("shop/color")


async def test_objects_are_put_downloaded_and_deleted(node, page, nats):
    store = await (await nats(node)).jetstream(timeout=60).create_object_store("files")
    await store.put("a b.bin", b"old")
    content = random.randbytes(300_000)
    await page.goto(node.console + "#/buckets/object/files")

    await button(page, "Put object").click()
    file = {"name": "a b.bin", "mimeType": "text/html", "buffer": content}
    await page.get_by_label("File", exact=True).set_input_files(file)
    await submit(page)
    await expect(page.get_by_role("alert")).to_contain_text("already exists")
    await submit(page, confirm="a b.bin")
    await expect(rows(page, "Objects")).to_contain_text(["293 KiB"])
    assert (await store.get("a b.bin")).data == content

    async with page.expect_download() as download:
        await button(page, "Download a b.bin").click()
    assert Path(await (await download.value).path()).read_bytes() == content
    await act(page, "Delete a b.bin", confirm="a b.bin")
    with pytest.raises(ObjectNotFoundError):
        await store.get_info("a b.bin")


async def test_a_client_is_disconnected(node, page, nats):
    kept, dropped = await nats(node, name="kept"), await nats(node, name="dropped")
    await page.goto(node.console + "#/clients")

    await act(page, "Disconnect dropped", confirm="dropped")

    await until(lambda: dropped.is_closed)
    await expect(first_column(page, "Clients")).to_contain_text(["kept"])
    assert kept.is_connected


async def test_the_filter_tester_evaluates_a_sample_and_names_errors(node, page):
    await page.goto(node.console + "#/events/tester")

    for filters, outcome in [
        ('[{"cesql": "source = \'/shop\'"}]', "The event matches."),
        ('[{"suffix": {"type": ".paid"}}]', "The event does not match."),
        ("[{", "The filters must be JSON"),
    ]:
        await fill(page, {"Filters": filters})
        await button(page, "Test").click()
        await expect(page.get_by_text(outcome)).to_be_visible()


async def test_sites_show_links_roles_and_lag(node, page, tmp_path):
    certs = tmp_path / "certs"
    names = ["--site", "east", "--site", "west", "--server", "n1"]
    await asyncio.to_thread(subprocess.run, [LEVEE, "certs", "--dir", certs, *names], check=True)
    ports, sites = {"east": free_port(), "west": free_port()}, {}
    try:
        for site, other in [("east", "west"), ("west", "east")]:
            (tmp_path / site).mkdir()
            server = sites[site] = Node(tmp_path / site, "n1", node.http)
            pem = certs / site / "n1"
            links = f"""links {{
                listen: '127.0.0.1:{ports[site]}'
                tls {{ cert_file: '{pem}.pem', key_file: '{pem}.key', ca_file: '{certs}/ca.pem' }}
                remotes: [{{ site: {other}, urls: ['quic://127.0.0.1:{ports[other]}'], accounts: ['$G'] }}]
            }}"""
            server.configure([server], levee=links)
            server.config.write_text(
                server.config.read_text().replace("jetstream {", f"jetstream {{ domain: {site},")
            )
            server.start()
        for server in sites.values():
            await server.ready()
        await sites["east"].api.create_stream("ORDERS", "orders")

        await page.goto(sites["west"].console + "#/sites")
        await expect(rows(page, "Links")).to_contain_text(["eastUp"])
        await sites["west"].levee("site", "protect", "--from", "east", "--all", "--keep-clients", "--yes")
        await expect(rows(page, "Replicated streams")).to_contain_text(["ORDERSStandbyfrom eastReplicating"])
        await go(page, "Streams", "ORDERS")
        await expect(page.get_by_text("This stream is a standby of the site east.")).to_be_visible()
        await expect(button(page, "Purge")).to_have_count(0)
        await page.get_by_role("link", name="Browse messages").click()
        await expect(button(page, "Publish")).to_be_disabled()
        await go(page, "Sites")
        sites["east"].kill()
        await expect(rows(page, "Replicated streams")).to_contain_text(["Disconnected"])

        await sites["west"].levee("site", "promote", "--from", "east", "--all", "--keep-clients", "--yes")
        sites["east"].start()
        await sites["east"].ready()
        await page.goto(sites["east"].console + "#/streams/ORDERS")
        await expect(page.get_by_text("refuses writes because the site west has taken over")).to_be_visible()
        await expect(button(page, "Purge")).to_have_count(0)
    finally:
        for server in sites.values():
            server.kill()


async def test_read_only_and_logged_out_states_explain_themselves(start, page, nats):
    node = await start(top=ACCOUNTS, mode=None)
    js = (await nats(node, "ann")).jetstream(timeout=60)
    await js.add_stream(name="S", subjects=["s"])
    await js.publish("s", b"hello")
    await page.goto(node.console + "#/messages/S?seq=1")

    await fill(page, {"User": "ann", "Password": "wrong"})
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_be_visible()
    await log_in(page, "ann")
    await expect(region(page, "Payload")).to_have_text("hello")
    await expect(page.get_by_role("banner")).to_contain_text("Read-only")
    await expect(button(page, "Publish")).to_be_disabled()
    await button(page, "Replay from here").click()
    await expect(button(page, "Create consumer")).to_be_disabled()
    await expect(region(page, "nats")).to_contain_text("--user=ann")

    # After a reload the page has no password to log in with again.
    await page.reload()
    await expect(region(page, "Payload")).to_have_text("hello")
    node.kill()
    node.start()
    await expect(page.get_by_text("Your session has ended.")).to_be_visible()


async def test_the_keyboard_reaches_rows_and_dialogs_and_the_theme_persists(node, page):
    await node.api.create_stream("S", "s")
    await page.goto(node.console)
    await expect(fact(page, "Servers online")).to_have_text("1 of 1")

    await page.keyboard.type("gs")
    await expect(rows(page, "Streams")).to_have_count(1)
    await page.keyboard.type("j\n")
    await expect(button(page, "Edit")).to_be_visible()
    for key in ["Tab", "Tab", "Tab", "Enter"]:
        await page.keyboard.press(key)
    await expect(page.get_by_role("dialog").get_by_label("Subjects")).to_be_focused()
    await page.keyboard.press("Escape")
    await expect(button(page, "Edit")).to_be_focused()

    await button(page, "Use the dark theme").click()
    await page.reload()
    await expect(page.locator("html")).to_have_css("color-scheme", "dark")


async def test_no_page_logs_an_error_or_overflows_a_phone(node, page, nats):
    errors = []
    page.on("console", lambda line: line.type == "error" and errors.append(line.text))
    long = "x" * 200
    await node.api.create_stream(long, long)
    await node.api.create_consumer(long, long)
    await node.api.publish(long, long * 10)
    await nats(node, name=long)
    await page.set_viewport_size({"width": 360, "height": 700})
    # Neighbors have different titles, so a title shows that its page has opened.
    views = [
        ("overview", "Overview"),
        (f"streams/{long}", long),
        ("streams", "Streams"),
        (f"messages/{long}?seq=1", long),
        ("leaves", "Leaf links"),
        (f"messages/{long}?payload=x", long),
        ("clusters", "Super-cluster"),
        ("events/tester", "Events"),
        (f"consumers/{long}/{long}", long),
        *(
            (name.lower(), name)
            for name in ["Messages", "Consumers", "Buckets", "Events", "Sites", "Clients"]
        ),
        *((name.lower(), name) for name in ["Watch", "Storage", "Accounts", "Kafka"]),
    ]

    for view, title in views:
        await page.goto(f"{node.console}#/{view}")
        await expect(page.get_by_role("heading", level=1)).to_have_text(title)
        await expect(page.get_by_text("Loading…")).to_have_count(0)
        assert await page.evaluate("document.documentElement.scrollWidth") == 360, view
    assert errors == []
