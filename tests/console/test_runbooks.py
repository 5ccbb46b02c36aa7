"""The console renders only a part of Markdown, so this fails for a runbook that uses more."""

import re

import pytest
from pages import region
from playwright.async_api import expect

SHOW = """async (name) => {
    location.hash = `#/overview/runbooks/${name}`;
    const find = (selector) => document.querySelector(`main ${selector}`);
    while (find("h1").textContent !== name || find(".loading")) await new Promise((go) => setTimeout(go));
    const copy = find("[aria-label=Runbook]").cloneNode(true);
    for (const code of copy.querySelectorAll("code")) code.replaceWith("code");
    return copy.textContent;
}"""
UNRENDERED = re.compile(r"[`*|\\]|\]\(|\(\)|^\s*(-|>|\d+\.) ", re.MULTILINE)


async def test_a_runbook_has_tables_lists_and_links(node, page):
    await page.goto(node.console + "#/overview/runbooks/LeveeServersPartitioned")
    runbook = region(page, "Runbook")
    await expect(runbook.get_by_role("columnheader")).to_have_text(["what", "effect"])
    await runbook.get_by_role("link", name="reported as offline").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("LeveeServerDown")
    await expect(runbook.locator("ol code").first).to_have_text("levee status")
    await expect(runbook).to_contain_text("(operate/cluster.md)")


@pytest.mark.slow
async def test_every_runbook_is_rendered(node, page):
    await page.goto(node.console + "#/overview/runbooks/LeveeServerDown")
    await expect(region(page, "Runbook")).to_be_visible()
    async with node.http.get(node.console + "runbooks.md") as response:
        names = re.findall(r"^### (.+)", await response.text(), re.MULTILINE)
    assert names
    for name in names:
        text = await page.evaluate(SHOW, name)
        assert not UNRENDERED.search(text), (name, text)
