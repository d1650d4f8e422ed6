"""Takes a screenshot of the overview during the scenario. Run by dashboard_screenshot.sh.

Usage: dashboard_screenshot.py URL FILE
"""

import shutil
import sys

from dashboard_scenario import scenario
from playwright.sync_api import expect, sync_playwright

URL, FILE = sys.argv[1:]
CHART_HISTORY_MS = 45_000

with sync_playwright() as playwright, scenario(URL, {}):
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
    page = browser.new_page(viewport={"width": 1440, "height": 1000})
    page.goto(URL)
    page.wait_for_timeout(CHART_HISTORY_MS)
    for problem in ["Stuck group", "Full queue", "Dead letters", "No consumers"]:
        expect(page.get_by_label("Needs attention")).to_contain_text(problem, timeout=60_000)
    page.screenshot(path=FILE)
