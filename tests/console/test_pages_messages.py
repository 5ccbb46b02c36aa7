"""Browsing messages: paging, views, hostile text, and the commands for replaying."""

import asyncio
import os
import signal
from pathlib import Path

import pytest
from pages import act, button, fact, fill, first_column, go, log_in, region, rows, submit
from playwright.async_api import expect
from support.harness import TIMEOUT

HTML = "<img src=x onerror=alert(1)><script>alert(2)</script>"
# A stream's name has no spaces, dots, slashes or `>`. A parser would still read this as a tag.
HTML_NAME = "<svg&#x20;onload=\"alert('1')\"?%"


def sequences(first, last):
    step = 1 if first < last else -1
    return [str(seq) for seq in range(first, last + step, step)]


async def test_html_in_names_subjects_headers_and_payloads_stays_text(node, page, nats):
    dialogs = []
    page.on("dialog", dialogs.append)
    await nats(node, name=HTML)
    await page.goto(node.console + "#/streams")

    await act(page, "Create stream", {"Name": HTML_NAME, "Subjects": "<b>.*", "Description": HTML})
    await expect(page.get_by_role("heading", level=1)).to_have_text(HTML_NAME)
    await expect(fact(page, "Description")).to_have_text(HTML)
    await go(page, "Messages", HTML_NAME)
    await act(page, "Publish", {"Subject": "<b>.<i>x</i>", "Headers": f"Note: {HTML}", "Payload": HTML})
    await page.get_by_role("link", name=HTML).click()

    await expect(region(page, "Payload")).to_have_text(HTML)
    await expect(fact(page, "Subject")).to_have_text("<b>.<i>x</i>")
    await expect(fact(page, "Note")).to_have_text(HTML)
    await expect(page.locator("body :is(script, [onerror], [onload]), main :is(img, b, i)")).to_have_count(0)
    await go(page, "Clients")
    await expect(rows(page, "Clients")).to_contain_text([HTML])
    assert dialogs == []


async def test_payloads_are_shown_exactly(node, page, nats):
    first = 2**62 + 1
    await node.api.create_stream("S", "s.*", first_seq=first)
    js = (await nats(node)).jetstream(timeout=60)
    payloads = [b'{"id":18446744073709551615,"id":1.10,"e":[ ]}', "a\u202eb\x1b".encode(), b"\x00\xffA"]
    for payload in [*payloads, b"x" * 900_000]:
        await js.publish("s.1", payload)

    async def show(number):
        await page.get_by_role("link", name=str(first + number), exact=True).click()
        await expect(page.get_by_role("heading", name=f"Message {first + number}")).to_be_visible()
        return region(page, "Payload")

    await page.goto(node.console + "#/messages/S")
    await expect(await show(0)).to_have_text('{ "id": 18446744073709551615, "id": 1.10, "e": [] }')
    await expect(await show(1)).to_have_text("a\\u{202e}b\\u{1b}")
    await expect(await show(2)).to_have_text("000000 00 ff 41 ..A")
    await show(3)
    await expect(page.get_by_text("Showing the first 256 KiB of 879 KiB.")).to_be_visible()
    async with page.expect_download() as download:
        await button(page, "Download").click()
    assert Path(await (await download.value).path()).read_bytes() == b"x" * 900_000
    await act(page, "Replay from here", {"Consumer name": "late"})
    assert (await js.consumer_info("S", "late")).config.opt_start_seq == first + 3


async def test_pages_start_at_a_sequence_or_a_time_and_have_links(node, page, nats):
    await node.api.create_stream("S", "s.*")
    client = await nats(node)
    for seq in range(1, 120):
        await client.publish(f"s.{seq % 2}")
    await client.jetstream().publish("s.0", timeout=60)
    shown = first_column(page, "Messages")

    await page.goto(node.console + "#/messages/S")
    await expect(shown).to_have_text(sequences(120, 71))
    await button(page, "Older").click()
    await expect(shown).to_have_text(sequences(70, 21))
    await button(page, "Older").click()
    await expect(shown).to_have_text(sequences(20, 1))
    await expect(button(page, "Older")).to_be_disabled()
    await button(page, "Newer").click()
    await expect(shown).to_have_text(sequences(21, 70))

    await fill(page, {"Subject": "s.1", "Start at": "Sequence", "Sequence": "114"})
    await button(page, "Show").click()
    await expect(shown).to_have_text(["115", "117", "119"])
    await page.reload()
    await expect(shown).to_have_text(["115", "117", "119"])

    await fill(page, {"Subject": "", "Start at": "Time", "Local time": "2020-01-01T00:00"})
    await button(page, "Show").click()
    await expect(shown).to_have_text(sequences(1, 50))
    await fill(page, {"Local time": "2200-01-01T00:00"})
    await button(page, "Show").click()
    await expect(page.get_by_text("No matching messages")).to_be_visible()

    await fill(page, {"Subject": "s..1"})
    await button(page, "Show").click()
    await expect(page.get_by_role("alert")).to_contain_text("subject")


async def test_following_continues_after_a_restart_without_another_login(secured, page):
    ann = await secured.login("ann")
    await ann.create_stream("S", "s")
    await page.goto(secured.console + "#/messages/S")
    await log_in(page, "ann")
    await button(page, "Follow live").click()
    await expect(page.get_by_text("Waiting for messages")).to_be_visible()
    await ann.publish("s", "before")
    await expect(rows(page, "Messages")).to_contain_text(["before"])
    status = page.get_by_role("status", name="Connection")

    secured.kill()
    await expect(status).to_contain_text("Reconnecting")
    secured.start()
    await secured.ready()
    await (await secured.login("ann")).publish("s", "after")

    await expect(status).to_have_text("Connected to n1")
    await expect(rows(page, "Messages")).to_contain_text(["after", "before"])


async def first_output(line, wanted, **variables):
    """What a shell command prints, up to the line that contains `wanted`."""
    path = f"{Path(os.environ['LEVEE_NATS_CLI']).parent}:{os.environ['PATH']}"
    shell = await asyncio.create_subprocess_exec(
        *["bash", "-c", line],
        env={"PATH": path, **variables},
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        return (await asyncio.wait_for(shell.stdout.readuntil(wanted.encode()), TIMEOUT)).decode()
    finally:
        os.killpg(shell.pid, signal.SIGKILL)
        await shell.wait()


@pytest.mark.parametrize("token", [None, "s3cret"])
async def test_the_replay_commands_run_in_a_shell(start, page, nats, token, tmp_path):
    node = await start(top=f"authorization {{ token: {token} }}" if token else "")
    stream, subject = "-it's$(false)`x`;\"!", "-a'$b&c"
    js = (await nats(node, token=token)).jetstream(timeout=60)
    await js.add_stream(name=stream, subjects=[f"{subject}.*"])
    for last_token, payload in [(1, b"early"), (1, b"start"), (2, b"other"), (1, b"final")]:
        await js.publish(f"{subject}.{last_token}", payload)

    await page.goto(node.console + "#/messages")
    if token:
        await button(page.get_by_role("banner"), "Log in").click()
        await button(page.get_by_role("dialog"), "Token or JWT").click()
        await submit(page, {"Token": token})
    await page.get_by_role("link", name=stream).click()
    await page.get_by_role("link", name="2", exact=True).click()
    await button(page, "Replay from here").click()
    await fill(page, {"Subject filter": f"{subject}.1"})

    for program in ["nats", "curl"]:
        line = await region(page, program).inner_text()
        output = await first_output(line, "final", HOME=str(tmp_path), NATS_TOKEN=token or "")
        assert [word for word in ["early", "start", "other"] if word in output] == ["start"], line


async def test_tabs_share_a_login_its_renewal_and_its_end(secured, page, context):
    await (await secured.login("ann")).create_stream("S", "s")
    await page.goto(secured.console)
    await log_in(page, "ann")
    other = await context.new_page()
    await other.goto(secured.console + "#/messages/S?live=1")
    await expect(other.get_by_text("Waiting for messages")).to_be_visible()

    secured.kill()
    secured.start()
    await secured.ready()
    await (await secured.login("ann")).publish("s", "after")
    await expect(rows(other, "Messages")).to_contain_text(["after"])

    await button(page, "Log out").click()
    await expect(other.get_by_label("Password")).to_be_visible()
    await expect(rows(other, "Messages")).to_have_count(0)
