"""Replaces the picture of the console in the README and the manual.

Start `levee dev` and `deploy/shop`, and run this with the Python that `deploy/test --install` has set up.
"""

import argparse
import shutil
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

PICTURE = Path(__file__).resolve().parents[2] / "deploy/docs/operate/console.png"

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--url", default="http://127.0.0.1:8222/console")
parser.add_argument("--seconds", type=int, default=120, help="how long the charts fill")
parser.add_argument("--output", type=Path, default=PICTURE)
options = parser.parse_args()

with sync_playwright() as playwright:
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    browser = playwright.chromium.launch(executable_path=program)
    page = browser.new_page(viewport={"width": 1280, "height": 725}, color_scheme="light")
    page.goto(options.url)
    print(f"waiting {options.seconds} s for the charts", flush=True)
    page.wait_for_timeout(options.seconds * 1000)
    expect(page.get_by_text("No problems.")).to_be_visible()
    page.screenshot(path=options.output)
    print(options.output)
