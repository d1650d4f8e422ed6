"""Uses each feature of examples/shop in Chromium, and replaces each worker under load. Run by shop.sh.

Usage: shop.py SCREENSHOT
"""

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from urllib.parse import urlsplit
from uuid import uuid4

from harness import Http, free_port, wait_until
from playwright.sync_api import expect, sync_playwright

WORKERS = ["quotes", "advice", "shipping", "orders"]
CART = {"item": "assam", "count": 1, "country": "DE"}
TIMEOUT_S = 60

CONNECT = """async () => {
  const { Client } = await import("/queen-rpc/client.js");
  const { broker, token } = await (await fetch("/api/session", { method: "POST" })).json();
  window.client = new Client(broker, { token });
}"""

# Four overlapping streams, so that the old worker is always in the middle of one.
START_STREAMS = """() => {
  window.streams = Promise.all([0, 250, 500, 750].map(async (delayMs) => {
    await new Promise((resolve) => setTimeout(resolve, delayMs));
    const replies = [];
    while (!window.stopped) replies.push((await Array.fromAsync(client.requestStream("advice", "assam"))).join(""));
    return replies;
  }));
}"""


def fetch(url, body=None, **headers):
    target = urlsplit(url)._replace(scheme="", netloc="").geturl()
    return Http(url, {"content-type": "application/json", **headers}).call(
        "GET" if body is None else "POST", target, body
    )


class Shop:
    def __init__(self, cleanup):
        self.cleanup = cleanup
        self.directory = Path(cleanup.enter_context(TemporaryDirectory(prefix="the shop ")))
        os.environ.update(SHOP_DIR=str(self.directory), SHOP_PORT=str(free_port()), PORT="0", SHOP_HOLD_S="8")
        self.process = self.run(stdout=subprocess.PIPE, text=True)
        printed = {}
        while "Its token" not in printed:
            line = self.process.stdout.readline()
            assert line, "the shop did not start"
            name, _, value = line.partition(":")
            printed[name] = value.strip()
        self.url, self.broker, self.token = printed["Shop"], printed["Dashboard"], printed["Its token"]

    def run(self, *arguments, **options):
        process = subprocess.Popen(["examples/shop/run.sh", *arguments], start_new_session=True, **options)
        self.cleanup.callback(process.wait, TIMEOUT_S)
        self.cleanup.callback(process.terminate)
        return process

    def members(self, queue):
        url = f"{self.broker}api/v1/ephemeral/queues/{queue}/members"
        return fetch(url, authorization=f"Bearer {self.token}")["members"]

    def redeploy(self, worker):
        old = int((self.directory / f"{worker}.pid").read_text())
        new = self.run(worker)
        # Events wait in their durable queue until the new worker is up.
        wait_until(
            lambda: worker == "orders" or len(self.members(worker)) == 2, f"{worker} has two workers", interval_s=0.1
        )
        os.kill(old, signal.SIGTERM)
        wait_until(lambda: not Path(f"/proc/{old}").exists(), f"the old {worker} worker has exited", interval_s=0.1)
        return new

    def processes(self):
        """Returns the processes that have inherited the shop's environment."""
        setting = f"SHOP_DIR={self.directory}".encode()
        found = subprocess.run(["grep", "-lsFz", setting, *Path("/proc").glob("*/environ")], capture_output=True)
        own = ("/proc/self/", "/proc/thread-self/")
        return [path for path in found.stdout.decode().split() if not path.startswith(own)]


def visit(browser, shop):
    page = browser.new_page(viewport={"width": 1000, "height": 760})
    page.goto(shop.url)
    expect(page.locator("#status")).to_contain_text("Connected as guest-")
    expect(page.locator("#total")).to_have_text("€8.40 with shipping")
    return page


def order(page, item, count):
    page.get_by_label("Packs").fill(str(count))
    page.locator("[name=item]").select_option(item)
    page.get_by_role("button", name="Order").click()
    return page.locator("#orders li", has_text=f"{count} × {item}")


def stock(page, name):
    return page.locator("#products li", has_text=name)


def quotes_include_shipping(page, shop):
    page.get_by_label("Ship to").select_option("JP")
    expect(page.locator("#total")).to_have_text("€13.50 with shipping")
    for field, value, problem in [("count", -1, "count"), ("count", 2**70, "cart"), ("item", "coffee", "do not sell")]:
        response = page.request.post(f"{shop.url}api/quote", data=CART | {field: value})
        assert response.status == 422 and problem in response.json()["detail"], response.text()


def large_bodies_are_rejected(shop):
    body = json.dumps(CART | {"padding": "x" * 20_000}).encode()
    chunked = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    for path in ("/api/quote", "/api/orders"):
        for data, headers in [(body, {}), (chunked, {"transfer-encoding": "chunked"})]:
            with closing(http.client.HTTPConnection(urlsplit(shop.url).netloc, timeout=TIMEOUT_S)) as connection:
                connection.request("POST", path, data, {"content-type": "application/json", **headers})
                assert connection.getresponse().status == 413, (path, headers)


def advice_arrives_in_parts(page):
    user = page.locator("#status").inner_text().split()[-1]
    page.get_by_role("button", name="Ask").click()
    text = f"Hello, {user}! Assam is malty and strong. Steep it for three minutes."
    expect(page.locator("#advice")).to_have_text(text)
    assert page.evaluate("document.querySelector('#advice').childNodes.length") == len(text.split())


def page_token_reaches_only_its_own_queues(page):
    page.evaluate(CONNECT)
    for call in ["request('shipping', {})", "publish('shop', 1)", "subscribe('user:other')"]:
        assert page.evaluate(f"client.{call}.catch((error) => error.code)") == "scope_denied", call


def orders_invalidate_the_cached_stock(ada, bob, shop):
    wait_until(lambda: fetch(f"{shop.url}api/products")["cached"], "the stock is cached", interval_s=0.1)
    paid = order(ada, "puerh", 2)
    paid.get_by_role("button", name="Pay").click()
    expect(paid).to_contain_text("paid")
    expect(stock(bob, "pu-erh")).to_contain_text("1 left")
    expect(order(bob, "puerh", 3)).to_contain_text("sold out")
    expect(bob.locator("#orders li")).to_have_count(1)
    [paid] = ada.request.get(f"{shop.url}api/orders").json()
    assert bob.request.post(f"{shop.url}api/orders/{paid['id']}/pay").status == 404


def retried_order_is_placed_once(page):
    def lose_response(route):
        route.fetch()
        route.abort()

    page.route(lambda url: url.endswith("/api/orders"), lose_response, times=1)
    unpaid = order(page, "sencha", 5)
    expect(page.get_by_role("alert")).not_to_be_empty()
    with page.expect_response(lambda response: response.status == 202):
        page.get_by_role("button", name="Order").click()
    expect(unpaid).to_contain_text("held")
    expect(stock(page, "Sencha")).to_contain_text("395 left")


def unpaid_order_expires(page):
    expect(page.locator("#orders li")).to_contain_text(["expired", "paid"])
    expect(page.locator("#orders li")).to_have_count(2)
    expect(stock(page, "Sencha")).to_contain_text("400 left")


def redeploys_fail_no_call(page, shop):
    """Returns the new workers."""
    [cookie] = page.context.cookies()
    call = partial(fetch, cookie=f"shop={cookie['value']}")
    stopped = Event()

    def request_quotes():
        while not stopped.is_set():
            assert call(f"{shop.url}api/quote", CART)["total"] == 840

    def place_orders():
        keys = []
        while not stopped.wait(0.2):
            keys.append(str(uuid4()))
            call(f"{shop.url}api/orders", CART, **{"idempotency-key": keys[-1]})
        return keys

    page.evaluate(START_STREAMS)
    with ThreadPoolExecutor() as threads:
        loads = [threads.submit(load) for load in (place_orders, *[request_quotes] * 3)]
        try:
            workers = [shop.redeploy(worker) for worker in WORKERS]
        finally:
            stopped.set()
    keys, *_ = [load.result() for load in loads]
    replies = page.evaluate("async () => { window.stopped = true; return (await streams).flat(); }")
    assert replies and all(reply.endswith("three minutes. ") for reply in replies), replies

    def expired():
        return {order["id"] for order in call(f"{shop.url}api/orders") if order["state"] == "expired"}

    # The stock is restored only if each event has had its effect exactly once.
    wait_until(lambda: keys and expired() >= set(keys), "all orders have expired", interval_s=0.1)
    expect(stock(page, "Assam")).to_contain_text("900 left")
    print(f"{len(keys)} orders and {len(replies)} streams during the redeploys")
    return workers


def interrupt_stops_everything(shop, workers):
    for process in [*workers, shop.process]:
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0, process.args
    wait_until(lambda: not shop.processes(), "no process of the shop is left", interval_s=0.1)
    assert not list(shop.directory.iterdir())


def main(screenshot):
    # A background job ignores SIGINT, and the shop's scripts would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    expect.set_options(timeout=1000 * TIMEOUT_S)
    with ExitStack() as cleanup:
        shop = Shop(cleanup)
        large_bodies_are_rejected(shop)
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-proxy-server"])
            ada, bob = visit(browser, shop), visit(browser, shop)
            expect(ada.locator("#visitors li")).to_have_count(2)
            quotes_include_shipping(ada, shop)
            advice_arrives_in_parts(ada)
            page_token_reaches_only_its_own_queues(bob)
            orders_invalidate_the_cached_stock(ada, bob, shop)
            retried_order_is_placed_once(ada)
            ada.screenshot(path=screenshot)
            workers = redeploys_fail_no_call(bob, shop)
            unpaid_order_expires(ada)
            expect(bob.get_by_role("alert")).to_be_empty()
            bob.close()
            expect(ada.locator("#visitors li")).to_have_count(1)
        interrupt_stops_everything(shop, workers)
    print("the shop passed")


main(*sys.argv[1:])
