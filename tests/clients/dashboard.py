"""Drives every view and action of the dashboard in Chromium. Run by dashboard.sh.

Usage: dashboard.py URL QUEEN_BINARY SCREENSHOT_DIR
"""

import json
import shutil
import subprocess
import sys
from urllib.parse import quote
from urllib.request import Request, urlopen

from playwright.sync_api import expect, sync_playwright

URL, QUEEN, SCREENSHOT_DIR = sys.argv[1:]
MARKUP = "<img src=x onerror=alert(1)>"
TIMEOUT_MS = 60_000
TENANT, OTHER_TENANT = (f"6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e9{n}" for n in range(2))


def queen(*arguments):
    return subprocess.check_output([QUEEN, *arguments], text=True).strip()


TOKEN = queen("token", "admin")


def api(path, body=None, method=None, tenant=TENANT):
    data = body and json.dumps(body).encode()
    headers = {"authorization": f"Bearer {TOKEN}", "x-queen-tenant": tenant}
    request = Request(f"{URL}/api/v1/{path}", data, headers, method=method)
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


def dead_letter(queue, count):
    for _ in range(count):
        [message] = api(f"pop/queue/{queue}?consumerGroup=billing&subscriptionMode=all&batch=1")["messages"]
        ack = {key: message[key] for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"]}
        api("ack", {**ack, "status": "dlq", "error": "card declined"})


def check_login():
    visit("durable", "Sign in")
    act("Sign in", token=TOKEN)
    expect(page.locator("main [role=alert]")).to_contain_text("tenant")
    api("push", {"items": [{"queue": "private", "payload": 1}]}, tenant=OTHER_TENANT)
    act("Sign in", tenant=OTHER_TENANT)
    see("private")
    act("Set token or tenant", token=queen("token", "read-only", "--tenant", OTHER_TENANT), tenant=TENANT)
    see("Sign in")
    act("Sign in", tenant="")
    see("private")
    page.goto(f"{URL}/#/")
    see("Durable messages/s")
    page.screenshot(path=f"{SCREENSHOT_DIR}/overview-tenant.png")
    api(f"system/grants/{TENANT}", {"enabled": True}, "PUT")
    act("Set token or tenant", token=TOKEN, tenant=TENANT)
    visit("durable", "No queues yet")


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


def check_configure_keeps_policies_apart():
    api("policies/ttl", {"pattern": "^limited$", "class": "ephemeral", "definition": {"message-ttl": 500_000}}, "PUT")
    api("ephemeral/push", {"queue": "limited", "messages": [{"payload": 1}]})
    for option in ["retryLimit", "maxLength"]:
        visit("ephemeral/limited", "Depth")
        page.reload()
        page.get_by_role("button", name="Configure").click()
        options = json.loads(page.input_value("dialog textarea"))
        page.screenshot(path=f"{SCREENSHOT_DIR}/configure.png")
        page.keyboard.press("Escape")
        act("Configure", options=json.dumps({**options, option: 7}))
    [queue] = api("ephemeral/queues")["queues"]
    assert queue["options"]["ttlMs"] == 500_000
    declared = {name: value for name, value in queue["declaredOptions"].items() if isinstance(value, int)}
    assert declared == {"retryLimit": 7, "maxLength": 7}, declared


def check_durable_data():
    api("push", {"items": [{"queue": "orders", "payload": {"order": n, "note": MARKUP}} for n in range(5)]})
    dead_letter("orders", 2)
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


def check_paging():
    name = "W" * 255
    next_page = page.get_by_role("button", name="Next")
    for _ in range(3):
        api("push", {"items": [{"queue": name, "payload": "x" * (4 << 20)}]})
    dead_letter(name, 3)
    visit("dlq", "Page 1")
    expect(page.get_by_role("button", name="Delete").first).to_be_in_viewport()
    next_page.click()
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(next_page).to_be_disabled()

    # The first page is short, so the last one must stop at the broker's limit of 2,000.
    for payloads in [range(2100), ["x" * (8 << 20)]]:
        api("push", {"items": [{"queue": "many", "payload": payload} for payload in payloads]})
    visit("durable/many/Messages", "Page 1")
    for first in range(2099, 100, -50):
        next_page.click()
        expect(page.locator("tbody code").first).to_have_text(str(first))
    expect(page.locator("tbody code").last).to_have_text("101")
    expect(next_page).to_be_disabled()

    page.route("**/messages?*", lambda route: route.fulfill(status=502, body="<html>"))
    see("HTTP 502")
    page.unroute("**/messages?*")
    page.get_by_role("button", name="Previous").click()
    see("Page 40")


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
    held = []
    page.route("**/health", lambda route: held.append(route))
    see("not responding")
    page.screenshot(path=f"{SCREENSHOT_DIR}/overview-hung.png")
    page.unroute("**/health")
    expect(page.locator("main")).to_contain_text("healthy", timeout=30_000)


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
        check_configure_keeps_policies_apart()
        check_durable_data()
        check_paging()
        check_keys_and_timers()
        check_many_queues()
        check_overview()
    except Exception:
        print(errors, page.inner_text("body"))
        raise
    assert not errors, errors
