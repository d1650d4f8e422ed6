"""Drives every view and action of the dashboard in Chromium. Run by dashboard.sh.

Usage: dashboard.py URL QUEEN_BINARY SCREENSHOT_DIR
"""

import base64
import os
import pathlib
import re
import shutil
import subprocess
import sys
from urllib.parse import quote

from dashboard_charts import check_time_axis
from dashboard_checks import fill
from dashboard_dialogs import DialogChecks
from dashboard_forms import FormChecks
from dashboard_groups import GroupChecks
from dashboard_losses import LossChecks
from dashboard_payloads import PayloadChecks
from dashboard_scenario import CLIENTS, SERVICE_WORKERS, WORKER_ERROR, push_all, scenario
from dashboard_services import HANDLER_ERROR, PROBLEMS, SLOW_HOST, services
from dashboard_tables import TableChecks
from harness import Broker, Connection, Http, wait_until
from playwright.sync_api import expect, sync_playwright

URL, QUEEN, SCREENSHOT_DIR = sys.argv[1:]
MARKUP = "<img src=x onerror=alert(1)>"
TIMEOUT_MS = 60_000
DETECTION_MS = 30_000
TENANT, OTHER_TENANT, SCENARIO_TENANT, SERVICES_TENANT = (f"6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e9{n}" for n in range(4))


def queen(*arguments):
    return subprocess.check_output([QUEEN, *arguments], text=True).strip()


TOKEN = queen("token", "admin", "--tenant", "*")


def headers(tenant):
    return {"authorization": f"Bearer {TOKEN}", "x-queen-tenant": tenant}


def api(path, body=None, method=None, tenant=TENANT):
    return Http(URL, headers(tenant)).call(method or ("POST" if body else "GET"), path, body)


def see(text):
    expect(page.locator("main")).to_contain_text(text)


def visit(location, text):
    print("visiting", location, flush=True)
    page.goto(f"{URL}/#/{quote(location)}")
    see(text)
    page.screenshot(path=f"{SCREENSHOT_DIR}/{location.replace('/', '-') or 'overview'}.png")


def act(label, **fields):
    page.get_by_role("button", name=label, exact=True).first.click()
    fill(page.locator("dialog"), fields)
    page.locator("dialog [type=submit]").click()
    expect(page.locator("dialog")).to_have_count(0)


def sort_by(heading, first_queue):
    page.get_by_role("button", name=heading, exact=True).click()
    expect(page.locator("tbody a").first).to_have_text(first_queue)


def see_value(name, pattern):
    expect(page.locator(f"dt:text-is('{name}') + dd")).to_have_text(re.compile(pattern))


def problem(label, name=""):
    return (
        page.get_by_label("Needs attention")
        .get_by_role("listitem")
        .filter(has=page.get_by_text(label, exact=True), has_text=name)
        .first
    )


def row(text):
    return page.locator("tbody tr").filter(has=page.get_by_text(text, exact=True))


def chart(title):
    return page.locator(".charts section").filter(has=page.get_by_role("heading", name=title, exact=True))


def dead_letter(queue, count):
    for _ in range(count):
        [message] = api(f"pop/queue/{queue}?consumerGroup=billing&subscriptionMode=all&batch=1")["messages"]
        ack = {key: message[key] for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"]}
        api("ack", {**ack, "status": "dlq", "error": "card declined"})


def check_login():
    visit("durable", "Sign in")
    act("Sign in", token=TOKEN)
    expect(page.locator("main [role=alert]")).to_contain_text("tenant")
    api("push", {"items": [{"queue": MARKUP, "payload": 1}]}, tenant=OTHER_TENANT)
    act("Sign in", tenant=OTHER_TENANT)
    see(MARKUP)
    act("Set token or tenant", token=queen("token", "read-only", "--tenant", OTHER_TENANT), tenant=TENANT)
    see("Sign in")
    act("Sign in", tenant="")
    see(MARKUP)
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
        page.get_by_role("link", name="Partitions").click()
        see("Default")
        act("Configure")
        act("Configure", **{option: "1"})
        page.get_by_role("button", name="Push message").click()
        page.locator("dialog [type=submit]").click()
        expect(page.locator("dialog [role=alert]")).to_contain_text("Maximum length")
        page.keyboard.press("Escape")
        expect(page.locator("dialog")).to_have_count(0)
        act("Delete queue")
        expect(page.locator("h1")).to_have_text(f"{section.title()} queues")
        visit(f"{section}/{MARKUP}", re.compile("not found|does not exist", re.IGNORECASE))


def check_durable_data():
    api("push", {"items": [{"queue": "orders", "payload": {"order": n, "note": MARKUP}} for n in range(5)]})
    dead_letter("orders", 2)
    visit("durable/orders/Messages", MARKUP)
    visit("dlq", "card declined")
    act("Replay")
    expect(page.locator("tbody tr")).to_have_count(1)
    act("Delete")
    see("No dead letters")
    visit("groups", "billing")
    act("Seek")
    assert len(api("pop/queue/orders?consumerGroup=billing")["messages"]) == 6
    assert len(api("pop/queue/orders")["messages"]) == 5, "viewing consumed nothing, and the replay is for billing"


def check_failing_jobs():
    api("push", {"items": [{"queue": "jobs", "payload": n} for n in range(5)]})
    for _ in range(5):
        [message] = api("pop/queue/jobs?batch=1")["messages"]
        ack = {key: message[key] for key in ["transactionId", "partitionId"]}
        api("ack", {**ack, "status": "dlq", "error": MARKUP})
    visit("durable/jobs/Groups", "Failed/s")
    see(MARKUP)
    expect(row("(default)")).to_contain_text("Failing")
    visit("dlq", MARKUP)
    for group, count in [("other", 0), ("(default)", 5)]:
        page.get_by_label("Group", exact=True).fill(group)
        expect(row("(default)")).to_have_count(count)
    visit("durable/jobs", "Jobs/s")
    act("Delete queue")
    expect(page.locator("h1")).to_have_text("Durable queues")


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
        # Unlike a click, this does not wait for the page to stop moving.
        next_page.dispatch_event("click")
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
    api("timers", [{**timer, "txn": "t", "payload": base64.b64encode('{"to":"Zoë"}'.encode()).decode()}])
    visit("kv", "carts")
    visit("kv/carts", MARKUP)
    visit("durable/orders/Timers", "reminder")
    page.get_by_role("button", name="Show").click()
    see('{"to":"Zoë"}')
    act("Cancel timer")
    see("No pending timers")


def check_problems_are_on_the_first_screen():
    visit("", "Needs attention")
    queues = {
        "Stuck group": "orders",
        "Full queue": "telemetry",
        "Dead letters": "payments",
        "No consumers": "exports.",
    }
    for label, queue in queues.items():
        expect(problem(label)).to_contain_text(queue)
    for label in queues:
        expect(problem(label)).to_be_in_viewport(ratio=1)
    expect(page.get_by_role("listitem").first).to_contain_text("billing")
    expect(problem("Dead letters")).to_contain_text("140")
    expect(problem("Stuck group").locator("code").first).to_have_text("queen group show")
    expect(page.get_by_label("Needs attention")).not_to_contain_text("`")
    expect(page.locator("h2").first).to_have_text("Needs attention")
    expect(page.locator("tbody").first).to_contain_text("pricing")
    page.screenshot(path=f"{SCREENSHOT_DIR}/overview-problems.png")


def check_queue_activity():
    problem("Full queue").get_by_role("link").click()
    see_value("Fill", "100%")
    see_value("Rejected", "^[1-9]")
    visit("ephemeral", f"Inboxes ({CLIENTS})")
    expect(page.locator("tbody tr")).to_have_count(3)
    sort_by("Fill", "telemetry")
    sort_by("Consumers", "pricing")
    visit("ephemeral/pricing", "Messages/s")
    see_value("Pushed/s", "^[1-9]")
    see_value("Consumers", f"^{SERVICE_WORKERS}$")
    visit("durable", "of 63")
    sort_by("Dead letters", "payments")
    expect(row("payments").locator("td").nth(1)).to_have_text("0")
    sort_by("Pending", "orders")
    visit("durable/payments", "Stored")
    for name, count in {"Pending": 0, "Stored": 140, "Dead letters": 140, "Dropped": 0}.items():
        see_value(name, rf"^{count}\s*$")
    expect(chart("Pending messages")).to_contain_text(re.compile(r"pending\s*0$"))


def check_stuck_group():
    visit("", "Needs attention")
    problem("Stuck group").get_by_role("link").click()
    see("Blocking message")
    see_value("Last error", WORKER_ERROR)
    see_value("Attempts", "^[1-9]")
    see_value("Payload", '{"id":0}')
    page.screenshot(path=f"{SCREENSHOT_DIR}/group.png")
    act("Skip message")
    see_value("Payload", '{"id":1}')


def check_dot_segments():
    """Browsers shorten such a path, so the request would reach another route."""
    pop = "pop/queue/dots?consumerGroup=..&subscriptionMode=all&autoAck=true"
    api("push", {"items": [{"queue": "dots", "payload": 1}]})
    api(pop)
    visit("durable/dots/Groups", "Seek")
    page.get_by_role("button", name="Seek").click()
    page.locator("dialog [type=submit]").click()
    alert = page.locator("dialog [role=alert]")
    expect(alert).to_contain_text("curl --path-as-is")
    method, path, body = alert.inner_text().split(": ")[-1].split()
    page.keyboard.press("Escape")

    flags = [f"-H{name}: {value}" for name, value in headers(TENANT).items()]
    subprocess.check_output(["curl", "-sf", "--path-as-is", *flags, "-X", method, "-d", body, URL + path])
    assert api(pop)["messages"][0]["data"] == 1
    api("resources/queues/dots", method="DELETE")


def check_ignored_tenant():
    def proxy(route):
        route.continue_(headers=route.request.headers | {"x-queen-tenant": OTHER_TENANT})

    expect(page.locator("aside")).to_contain_text(TENANT)
    page.route("**/api/v1/**", proxy)
    page.reload()
    expect(page.locator(".banner")).to_contain_text("is ignored")
    expect(page.locator("aside")).not_to_contain_text(TENANT)
    page.screenshot(path=f"{SCREENSHOT_DIR}/ignored-tenant.png")
    act("Change tenant", tenant="")
    expect(page.locator(".banner")).to_have_count(0)
    page.unroute("**/api/v1/**")
    act("Set token or tenant", tenant=TENANT)
    expect(page.locator("aside")).to_contain_text(TENANT)


def check_scenario():
    api(f"system/grants/{SCENARIO_TENANT}", {"enabled": True}, "PUT")
    with scenario(URL, headers(SCENARIO_TENANT)):
        act("Set token or tenant", tenant=SCENARIO_TENANT)
        check_problems_are_on_the_first_screen()
        check_queue_activity()
        check_stuck_group()
    act("Delete")
    see("mailer")
    expect(page.locator("main")).not_to_contain_text("billing")
    act("Set token or tenant", tenant=TENANT)


def check_only_the_problems_are_named():
    visit("", "Needs attention")
    names = page.get_by_label("Needs attention").locator("b")
    expect(names.filter(has_text=re.compile("|".join(PROBLEMS)))).to_have_count(len(PROBLEMS), timeout=DETECTION_MS)
    assert sorted(names.all_inner_texts()) == sorted(PROBLEMS)
    for name, label in PROBLEMS.items():
        expect(problem(label, name)).to_be_in_viewport(ratio=1)
    see_value("Calls/s", "^[1-9]")
    see_value("Failures/s", "^[1-9]")
    expect(page.locator("main")).not_to_contain_text(re.compile("Latency p99|Call latency"))
    page.screenshot(path=f"{SCREENSHOT_DIR}/overview-services.png")


def check_service_pages():
    problem("Failing service").get_by_role("link").click()
    see_value("Success", "^0%$")
    expect(row("handler_error")).to_be_visible()
    visit("services/checkout", HANDLER_ERROR)
    visit("services", "quotes")
    expect(row("accounts")).to_contain_text(re.compile(r"([45]\d(\.\d)?%\s*){2}.*unknown_account"))
    expect(row("warehouse").locator(".critical")).to_have_text("0%")
    sort_by("Service", "accounts")
    visit("services/warehouse", "Oldest running calls")
    expect(page.locator("[data-label='Caller']").first).to_contain_text("backend")
    visit("services/chat", "First part")
    visit("services/quotes", "Outcomes")
    see_value("Latency p99", r"\d m?s$")
    slow_workers = page.locator("tr:has([data-label='Mean handler time'] .warning)")
    expect(slow_workers).to_have_text([re.compile(SLOW_HOST)])
    expect(chart("Call latency")).to_contain_text(re.compile(r"p99\s*[\d.]+ m?s"))
    for label, interval in [("Last 24 h", "hour"), ("Last 1 h", "minute"), ("Last 5 min", "second")]:
        with page.expect_response(f"**/activity/services?*interval={interval}"):
            page.get_by_label("Time range").select_option(label=label)
        expect(chart("Calls/s")).to_contain_text(re.compile(r"calls\s*\d"))
    slow_workers.get_by_role("link").click()
    see("1 connection")
    expect(row(SLOW_HOST)).to_contain_text(re.compile("queen-python.*quotes"))


def check_worker_states():
    def change_workers(route):
        body = route.fetch().json()
        body["services"][0]["workerList"][0]["avoided"] = True
        route.fulfill(json=body)

    page.route("**/activity/services?*service=quotes*", change_workers)
    visit("services/quotes", "Gets fewer calls")
    page.unroute_all(behavior="wait")


def check_topic_pages():
    visit("", "Needs attention")
    problem("Lost messages").get_by_role("link").click()
    see_value("Lost", "^[1-9]")
    visit("ephemeral", "No queues yet")
    visit("topics", "prices")
    sort_by("Lost/s", "audit")
    sort_by("Subscribers", "prices")
    visit("topics/prices", "Messages/s")
    see_value("Subscribers", "^2$")
    see_value("Delivered", "^[1-9]")
    see_value("Lost", r"^0\s*$")


def check_disconnect():
    def ids():
        return [one["id"] for one in api("activity/connections?search=ticker-1", tenant=SERVICES_TENANT)["connections"]]

    visit("connections", "gateway")
    page.keyboard.type("/ticker-1")
    expect(page.locator("tbody tr")).to_have_count(1)
    [closed] = ids()
    act("Disconnect")
    wait_until(lambda: closed not in ids(), "the connection is closed", interval_s=0.1)


def check_services():
    api(f"system/grants/{SERVICES_TENANT}", {"enabled": True}, "PUT")
    act("Set token or tenant", tenant=SERVICES_TENANT)
    with services(URL, headers(SERVICES_TENANT), token=TOKEN, tenant=SERVICES_TENANT):
        check_only_the_problems_are_named()
        check_service_pages()
        check_worker_states()
        check_topic_pages()
        check_only_the_problems_are_named()
        check_disconnect()
    act("Set token or tenant", tenant=TENANT)


def check_many_queues():
    connection = Connection(URL)
    for first in range(0, 100_000, 50):
        pushes = [{"queue": f"device.{n:05}", "messages": [{"payload": n}]} for n in range(first, first + 50)]
        push_all(connection, headers(TENANT), pushes)
    visit("ephemeral", "of 100,0")
    sort_by("Queue", "device.00000")
    page.get_by_role("button", name="Next").click()
    expect(page.locator("main")).not_to_contain_text("device.00000")
    page.keyboard.type("/CE.99999")
    expect(page.locator("tbody tr")).to_have_count(1)
    visit("ephemeral/device.99999/Partitions", "Default")


def check_overview():
    page.get_by_label("Theme").select_option("dark")
    visit("", "core 0")
    see("this broker")
    expect(page.locator("canvas")).to_have_count(6)
    api("system/maintenance/pop", {"enabled": True})
    see("Broker paused")
    expect(problem("Paused")).to_be_in_viewport()
    expect(page.locator("main")).not_to_contain_text("healthy")
    api("system/maintenance/pop", {"enabled": False})
    held = []
    page.route("**/health", lambda route: held.append(route))
    expect(page.locator(".banner")).to_contain_text("not responding")
    expect(page.locator("main")).not_to_contain_text("healthy")
    page.screenshot(path=f"{SCREENSHOT_DIR}/overview-hung.png")
    page.unroute("**/health")
    expect(page.locator("main")).to_contain_text("healthy", timeout=30_000)


def check_unknown_queues():
    def without_durable(route):
        route.fulfill(json=route.fetch().json() | {"durableUnavailable": True, "sampledAt": None, "queues": []})

    page.route("**/activity/queues?limit=5", without_durable)
    visit("", "Durable queues are missing")
    expect(page.locator("main")).not_to_contain_text("No queues yet")
    page.unroute_all(behavior="wait")


def check_first_call(base, path):
    """The empty overview shows commands that work."""
    page.goto(base)
    see("Make a first call")
    page.screenshot(path=f"{SCREENSHOT_DIR}/overview-empty.png")
    script = page.locator("main pre").inner_text() + "\nkill $!"
    page.request.post(f"{base}/api/v1/ephemeral/configure", data={"queue": "first"})
    expect(page.locator("main")).not_to_contain_text("Make a first call")
    page.request.delete(f"{base}/api/v1/ephemeral/queue/first")
    see("Make a first call")
    assert '{"payload":"Hello!"}' in subprocess.check_output(script, shell=True, env=path, text=True)
    expect(page.locator("main")).not_to_contain_text("Make a first call")


def check_pages_without_database(base):
    page.goto(f"{base}/#/durable")
    see("needs PostgreSQL")
    expect(page.locator("main button")).to_have_count(0)
    page.screenshot(path=f"{SCREENSHOT_DIR}/durable-off.png")


def check_frozen_broker(base, broker):
    page.goto(f"{base}/#/services")
    see("Sampled at")
    with broker.frozen():
        # The page needs 7 s. The other requests would time out after 60 s.
        expect(page.locator(".banner")).to_contain_text("not responding", timeout=DETECTION_MS)
        page.screenshot(path=f"{SCREENSHOT_DIR}/services-frozen.png")
    expect(page.locator(".banner")).to_have_count(0)


def check_plain_broker():
    """A broker without authentication or a database."""
    path = {"PATH": f"{pathlib.Path(QUEEN).parent}:{os.defpath}"}
    with Broker(QUEEN, path) as broker:
        check_first_call(broker.url, path)
        check_pages_without_database(broker.url)
        check_frozen_broker(broker.url, broker)
        act("Set token or tenant", tenant=TENANT)
        expect(page.locator(".banner")).to_contain_text("QUEEN_TENANCY_HEADER is off")


with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(TIMEOUT_MS)
    expect.set_options(timeout=TIMEOUT_MS)
    errors = []
    page.on("pageerror", lambda error: errors.append(error))
    page.on("console", lambda message: "Content Security" in message.text and errors.append(message.text))
    try:
        check_login()
        check_time_axis(page)
        check_queue_lifecycle()
        for checks in FormChecks, PayloadChecks, DialogChecks, LossChecks, TableChecks:
            checks(page, api, act, see, visit).run()
        check_durable_data()
        check_failing_jobs()
        check_paging()
        check_keys_and_timers()
        check_dot_segments()
        GroupChecks(page, api, visit).run()
        check_ignored_tenant()
        check_scenario()
        check_services()
        check_many_queues()
        check_overview()
        check_unknown_queues()
        check_plain_broker()
    except Exception:
        print(errors, page.inner_text("body"))
        raise
    assert not errors, errors
