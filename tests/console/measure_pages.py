"""Times the pages with 2,000 streams and a stream of 10 million messages. Not a test: see benches/README.md."""

import asyncio
import statistics
import time

from pages import first_column
from playwright.async_api import expect
from support.harness import until

STREAMS = 2000
MESSAGES = 10_000_000
LOADS = 5
FIRST_PAINT = """() => new Promise((resolve) => new PerformanceObserver((list) => {
    for (const entry of list.getEntriesByName("first-contentful-paint")) resolve(entry.startTime);
}).observe({ type: "paint", buffered: true }))"""


async def fill(node, js):
    """Publishes to `big.0` to `big.999` in turn, without waiting for acks."""
    await js.add_stream(name="BIG", subjects=["big.*"])
    chunk = b"".join(b"PUB big.%d 128\r\n%0128d\r\n" % (number, number) for number in range(1000))
    _, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b'CONNECT {"verbose":false}\r\n')
    for _ in range(MESSAGES // 1000):
        writer.write(chunk)
        await writer.drain()

    async def is_full():
        return (await js.stream_info("BIG")).state.messages == MESSAGES

    await until(is_full)
    writer.close()


async def load(browser, url, table, first_row):
    """Opens a page in a new profile. Returns the milliseconds until its first paint, and until its rows."""
    context = await browser.new_context()
    page = await context.new_page()
    begun = time.monotonic()
    await page.goto(url)
    await first_column(page, table).first.wait_for()
    elapsed = (time.monotonic() - begun) * 1000
    await expect(first_column(page, table).first).to_have_text(first_row)
    paint = await page.evaluate(FIRST_PAINT)
    await context.close()
    return paint, elapsed


async def test_pages(node, browser, nats):
    js = (await nats(node)).jetstream(timeout=60)
    await fill(node, js)
    for number in range(1, STREAMS):
        await js.add_stream(name=f"S{number:04}", subjects=[f"s.{number}"])

    print("\n| page | first paint, ms | rows shown, ms |\n|---|--:|--:|")
    for view, table, first_row in [
        ("overview", "Servers", "n1"),
        ("streams?sort=name", "Streams", "BIG"),
        ("streams?q=S1999", "Streams", "S1999"),
        ("messages/BIG", "Messages", str(MESSAGES)),
        (f"messages/BIG?from={MESSAGES // 2}", "Messages", str(MESSAGES // 2)),
        ("messages/BIG?subject=big.7", "Messages", str(MESSAGES - 992)),
    ]:
        times = [await load(browser, f"{node.console}#/{view}", table, first_row) for _ in range(LOADS)]
        paint, shown = (statistics.median(column) for column in zip(*times, strict=True))
        print(f"| `{view}` | {paint:.0f} | {shown:.0f} |")
