"""Drives the console's pages by roles and labels, as a screen reader finds them."""

from playwright.async_api import expect


async def go(page, *links):
    """Opens a section from the navigation, and follows links on its pages."""
    await page.get_by_role("navigation", name="Sections").get_by_role("link", name=links[0]).click()
    for link in links[1:]:
        await page.get_by_role("main").get_by_role("link", name=link, exact=True).click()


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def top_bar(page):
    return page.get_by_role("banner").first


def rows(page, table):
    return page.get_by_role("table", name=table, exact=True).locator("tbody tr")


def first_column(page, table):
    return rows(page, table).locator("td:first-child")


def fact(page, label):
    """The value beside or below a label."""
    return page.locator(f"dt:has(:text-is('{label}')) + dd")


def setting(page, label):
    """The value and the source of a setting."""
    return rows(page, "Settings").filter(has=page.get_by_text(label, exact=True)).locator("td + td")


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


async def fill(within, fields):
    for label, value in fields.items():
        field = within.get_by_label(label, exact=True)
        is_select = await field.evaluate("field => field.tagName") == "SELECT"
        for folded in await field.locator("xpath=ancestor::details[not(@open)]/summary").all():
            await folded.click()
        await (field.select_option(label=value) if is_select else field.fill(value))


async def submit(page, fields=None, confirm=None):
    """Submits the open dialog. With `confirm`, checks that it refuses until that name is typed."""
    dialog = page.get_by_role("dialog")
    await fill(dialog, fields or {})
    if confirm is not None:
        await fill(dialog, {"Name to confirm": confirm[:-1]})
        await expect(dialog.locator("[type=submit]")).to_be_disabled()
        await fill(dialog, {"Name to confirm": confirm})
    await dialog.locator("[type=submit]").click()


async def act(page, name, fields=None, confirm=None):
    """Performs the action behind a button, which must succeed."""
    await button(page, name).click()
    await submit(page, fields, confirm)
    await expect(page.locator("dialog:not(:has([role=alert]))")).to_have_count(0)
    left_open = await page.get_by_role("dialog").all_inner_texts()
    assert left_open == [], left_open[0][-300:]


async def refused(page, name, fields, error, confirm=None):
    """Tries the action behind a button, which must fail with this error."""
    await button(page, name).click()
    await submit(page, fields, confirm)
    await expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text(error)
    await button(page, "Cancel").click()


async def log_in(page, user):
    await button(top_bar(page), "Log in").click()
    await submit(page, {"User": user, "Password": "pw"})
    await expect(top_bar(page)).to_contain_text(user)
