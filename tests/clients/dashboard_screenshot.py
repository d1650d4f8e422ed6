"""Takes a screenshot of the overview while some services fail. Run by dashboard_screenshot.sh.

Usage: dashboard_screenshot.py URL FILE
"""

import shutil
import sys

from dashboard_services import PROBLEMS, services
from playwright.sync_api import expect, sync_playwright

URL, FILE = sys.argv[1:]
WIDTH = 1360
# Long enough to draw the charts.
SETTLE_MS = 60_000

with sync_playwright() as playwright, services(URL, {}):
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
    page = browser.new_page(viewport={"width": WIDTH, "height": 1000})
    page.goto(URL)
    page.wait_for_timeout(SETTLE_MS)
    for problem in PROBLEMS.values():
        expect(page.get_by_label("Needs attention")).to_contain_text(problem, timeout=60_000)
    charts = page.get_by_role("heading", name="Busiest queues").bounding_box()
    page.set_viewport_size({"width": WIDTH, "height": int(charts["y"])})
    page.screenshot(path=FILE)
