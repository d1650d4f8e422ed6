"""Drives every view and action of the dashboard in Chromium. Run by dashboard.sh.

Usage: dashboard.py URL TOKEN SCREENSHOT_DIR
"""

import json
import shutil
import sys
from urllib.parse import quote
from urllib.request import Request, urlopen

from playwright.sync_api import expect, sync_playwright

URL, TOKEN, SCREENSHOT_DIR = sys.argv[1:]
MARKUP = "<img src=x onerror=alert(1)>"
TIMEOUT_MS = 60_000


def api(path, body=None, method=None):
    data = body and json.dumps(body).encode()
    request = Request(f"{URL}/api/v1/{path}", data, {"authorization": f"Bearer {TOKEN}"}, method=method)
    with urlopen(request) as response:
        return json.load(response)


def see(text):
    expect(page.locator("main")).to_contain_text(text)


def visit(location, text):
    print("visiting", location, flush=True)
    page.goto(f"{URL}/#/{quote(location)}")
    see(text)
    page.screenshot(path=f"{SCREENSHOT_DIR}/{location.replace('/', '-') or 'overview'}.png")


def act(label, **fields):
    page.get_by_role("button", name=label, exact=True).first.click()
    for name, value in fields.items():
        page.locator(f"dialog [name={name}]").fill(value)
    page.locator("dialog [type=submit]").click()
    expect(page.locator("dialog")).to_have_count(0)


def check_login():
    visit("durable", "Sign in")
    act("Sign in", token=TOKEN)
    see("No queues yet")


def check_queue_lifecycle():
    for section, option in [("durable", "maxSize"), ("ephemeral", "maxLength")]:
        visit(section, "No queues yet")
        act("Push message", queue=MARKUP)
        page.get_by_role("link", name=MARKUP).click()
        see("Default")
        act("Configure")
        act("Configure", options=json.dumps({option: 1}))
        page.get_by_role("button", name="Push message").click()
        page.locator("dialog [type=submit]").click()
        expect(page.locator("dialog [role=alert]")).to_contain_text(option)
        page.keyboard.press("Escape")
        expect(page.locator("dialog")).to_have_count(0)
        act("Delete queue")
        see("No queues yet")


def check_durable_data():
    api("push", {"items": [{"queue": "orders", "payload": {"order": n, "note": MARKUP}} for n in range(5)]})
    for _ in range(2):
        [message] = api("pop/queue/orders?consumerGroup=billing&subscriptionMode=all&batch=1")["messages"]
        ack = {key: message[key] for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"]}
        api("ack", {**ack, "status": "dlq", "error": "card declined"})
    visit("durable", "orders")
    visit("durable/orders/Messages", MARKUP)
    visit("dlq", "card declined")
    act("Replay")
    expect(page.locator("tbody tr")).to_have_count(1)
    act("Delete")
    see("No dead letters")
    visit("groups", "billing")
    act("Seek")
    assert len(api("pop/queue/orders?consumerGroup=billing")["messages"]) == 6
    assert len(api("pop/queue/orders")["messages"]) == 6, "viewing consumed nothing"


def check_keys_and_timers():
    api("kv/carts/ada", {"value": MARKUP, "ttlSeconds": 3600}, "PUT")
    timer = {"op": "schedule", "queue": "orders", "timerKey": "reminder", "delayMs": 3_600_000}
    api("timers", [{**timer, "txn": "t", "payload": ""}])
    visit("kv", "carts")
    visit("kv/carts", MARKUP)
    visit("durable/orders/Timers", "reminder")
    act("Cancel timer")
    see("No pending timers")


def check_many_queues():
    for first in range(0, 100_000, 50):
        pushes = [{"queue": f"inbox.{n:05}", "messages": [{"payload": n}]} for n in range(first, first + 50)]
        api("ephemeral/exchange", {"pushes": pushes})
    visit("ephemeral", "inbox.00000")
    page.get_by_role("button", name="Next").click()
    expect(page.locator("main")).not_to_contain_text("inbox.00000")
    page.keyboard.type("/inbox.99999")
    expect(page.locator("tbody tr")).to_have_count(1)
    visit("ephemeral/inbox.99999", "Default")


def check_overview():
    page.get_by_label("Theme").select_option("dark")
    visit("", "core 0")
    see("this broker")
    expect(page.locator("canvas")).to_have_count(6)


with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(TIMEOUT_MS)
    expect.set_options(timeout=TIMEOUT_MS)
    errors = []
    page.on("pageerror", lambda error: errors.append(error))
    page.on("console", lambda message: "Content Security" in message.text and errors.append(message.text))
    try:
        check_login()
        check_queue_lifecycle()
        check_durable_data()
        check_keys_and_timers()
        check_many_queues()
        check_overview()
    except Exception:
        print(errors, page.inner_text("body"))
        raise
    assert not errors, errors
