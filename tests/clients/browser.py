"""Loads the JavaScript library in Chromium, as plain modules. Run by browser.sh.

Usage: browser.py URL TOKEN

The pages are on http://app.example, which the broker allows, and on http://other.example.
Both are insecure origins, which lack parts of the Web Crypto API.
The example of docs/guides/browsers.md runs on localhost, with a broker of its own.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from select import select
from threading import Thread

from harness import Broker, free_port, running
from playwright.sync_api import expect, sync_playwright

URL, TOKEN = sys.argv[1:]
TENANT = "6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e90"
CHAT = Path("clients/javascript/examples/chat")
TOKEN_LIFETIME_S = 10

REQUEST_REPLY = """async () => {
  await client.serve("echo", async (data) => data, { concurrency: 8 });
  const payloads = [...Array(100).keys(), "é".repeat(1_000_000)];
  const calls = payloads.map((data) => client.request("echo", data, { timeoutMs: 60_000 }));
  return (await Promise.all(calls)).every((reply, index) => reply === payloads[index]);
}"""

BYTES = """async () => {
  const bytes = Uint8Array.from({ length: 200_000 }, (_, index) => index).subarray(1);
  const reply = await client.request("echo", bytes, { timeoutMs: 60_000 });
  return reply instanceof Uint8Array && reply.join() === bytes.join() && reply.buffer.byteLength === bytes.length;
}"""

CANCEL = """async () => {
  const controller = new AbortController();
  const cancelled = Promise.withResolvers();
  await client.serve("cancelled", (_, { signal, headers }) => {
    signal.onabort = () => cancelled.resolve([signal.reason.code, headers.trace]);
    controller.abort();
    return cancelled.promise;
  }, { concurrency: 64 });
  const options = { timeoutMs: 600_000, signal: controller.signal, headers: { trace: "é" } };
  return [await client.request("cancelled", null, options).catch((error) => error.name), ...(await cancelled.promise)];
}"""

ABORT_SUBSCRIPTION = """async () => {
  const controller = new AbortController();
  const next = (await client.subscribe("aborted", { signal: controller.signal })).next();
  controller.abort();
  return [await next, await client.request("echo", new Date(0), { timeoutMs: 60_000 })];
}"""

CLOSE_IN_HANDLER = """async () => {
  const service = await client.serve("once", async () => {
    await new Promise((resolve) => setTimeout(resolve));
    await service.close();
    return "closed";
  }, { concurrency: 64 });
  return client.request("once", null, { timeoutMs: 60_000 });
}"""

JOBS = """async () => {
  const options = { timeoutMs: 60_000 };
  const reminder = Promise.withResolvers();
  const remind = (job) => job.schedule("reminders", job.payload, { key: job.key, delayMs: 0 });
  await client.work("payments", remind, { concurrency: 1 });
  await client.work("reminders", (job) => reminder.resolve(job.payload), { concurrency: 1 });
  await client.push("payments", "é", options);
  setTimeout(reminder.resolve, options.timeoutMs);
  return [await reminder.promise, await client.ephemeral.depth("absent", options).catch((error) => error.code)];
}"""

SUBSCRIBE = """async () => {
  window.subscription = await client.subscribe("news", { label: "ada" });
  await client.publish("news", { title: "hello" }, { timeoutMs: 60_000 });
  return (await subscription.next()).value;
}"""

# Once the marker has arrived, the broker has sent the prices. The stall outlasts any error in the estimate of its clock.
STALL = """async () => {
  const started = Date.now();
  const prices = await client.subscribe("prices");
  const options = { timeoutMs: 60_000 };
  for (const price of [1, 2]) await client.publish("prices", price, { ...options, ttlMs: 0 });
  await client.publish("prices", "lasting", options);
  const marker = await client.subscribe("prices");
  await client.publish("prices", "marker", options);
  await marker.next();
  for (const end = 2 * Date.now() - started + 150; Date.now() < end;);
  return [await prices.next().catch((error) => error.code), (await prices.next()).value];
}"""

NEXT_CHANGE = """Promise.race([
  watch.next().then(({ value }) => [value.type, value.member.label]),
  new Promise((resolve) => setTimeout(resolve, 30_000)),
])"""

# A user can run any code with the page's token.
MISBEHAVE = """async () => {
  const [{ Client }, { brokerUrl }] = await Promise.all([import("queen-rpc"), import("/config.js")]);
  const token = () => fetch(`/token${location.search}`).then((response) => response.text());
  const client = new Client(brokerUrl, { token });
  await client.subscribe("room:lobby", { label: { subject: "eve" } });
  await client.publish("room:lobby", { subject: "ada", payload: "forged" });
  await client.publish("room:lobby", "I am ada");
  const attempts = [client.serve("room:lobby", () => {}, { concurrency: 64 }), client.subscribe("greeter")];
  return Promise.all(attempts.map((attempt) => attempt.then(() => "accepted", (error) => error.code)));
}"""

LABELS = "client.members('news', { timeoutMs: 60_000 }).then((all) => all.map(({ label }) => label))"
SERVE_ERROR = "client.serve('refused', () => {}, { concurrency: 64 }).then(() => 'accepted', (error) => error.code)"
REQUEST_ERROR = "client.request('refused', null, { timeoutMs: 1000 }).catch((error) => error.code)"
# The page's own server stands for a proxy, whose `Host` the broker does not allow.
PROXY_ERROR = """Promise.race([
  new client.constructor(location.origin).subscribe("refused").catch((error) => error.code),
  new Promise((resolve) => setTimeout(resolve, 30_000)),
])"""


class Files(SimpleHTTPRequestHandler):
    def do_GET(self):
        if not self.path.startswith("/api/"):
            return super().do_GET()
        self.send_response(403)
        self.end_headers()
        self.wfile.write(b'{"error":"not this host","code":"host_not_allowed"}')

    def log_message(self, *_):
        pass


def open_page(host, token, init_script=""):
    page = browser.new_page()
    page.add_init_script(init_script)
    page.on("pageerror", lambda error: errors.append(error))
    page.expose_function("report", lambda message: errors.append(message))
    page.goto(f"http://{host}/")
    assert not page.evaluate("isSecureContext")
    page.evaluate(
        """async ([url, token, tenant]) => {
          const { Client } = await import("/client.js");
          window.client = new Client(url, { token, tenant, onError: (error) => report(`${error}`) });
        }""",
        [URL, token, TENANT],
    )
    return page


@contextmanager
def chat_example():
    """Starts a broker and the backend as the guide does, and yields the link of each user."""
    backend_port = free_port()
    secret = {"JWT_SECRET": os.environ["JWT_SECRET"]}
    settings = {"JWT_ENABLED": "on", "QUEEN_CORS_ORIGINS": f"http://localhost:{backend_port}", "JWT_CLOCK_SKEW": 0}
    settings |= {"QUEEN_USER_MAX_SESSIONS": 2, "QUEEN_SHARDS": 2}
    with (
        Broker(os.environ["QUEEN_TEST_BROKER"], settings | secret) as broker,
        running(
            ["node", CHAT / "backend.js", broker.url, backend_port, TOKEN_LIFETIME_S],
            env={"PATH": os.environ["PATH"]} | secret,
            stdout=subprocess.PIPE,
        ) as backend,
    ):
        assert select([backend.stdout], [], [], 60)[0], "the backend has not started"
        yield dict(backend.stdout.readline().strip().split(": ") for _ in range(2))


def open_chat(link):
    page = browser.new_page()
    page.on("pageerror", lambda error: errors.append(error))
    page.goto(link)
    return page


def send(page, text):
    page.get_by_label("Message").fill(text)
    page.get_by_role("button", name="Send").click()
    expect(page.get_by_label("Message")).to_be_empty()


def check_allowed_origin():
    page = open_page("app.example", TOKEN)
    assert page.evaluate(STALL) == ["gap", "lasting"]
    assert page.evaluate(REQUEST_REPLY)
    assert page.evaluate(BYTES)
    assert page.evaluate(CANCEL) == ["AbortError", "cancelled", "é"]
    assert page.evaluate(ABORT_SUBSCRIPTION) == [{"done": True}, "1970-01-01T00:00:00.000Z"]
    assert page.evaluate(CLOSE_IN_HANDLER) == "closed"
    assert page.evaluate(JOBS) == ["é", "ephemeral_queue_not_found"]
    assert page.evaluate(SUBSCRIBE) == {"title": "hello"}
    assert page.evaluate(LABELS) == ["ada"]
    page.evaluate("subscription.close()")
    assert page.evaluate("subscription.next()") == {"done": True}
    page.evaluate("Promise.all([client.run(), new client.constructor().close(), client.close()])")


def check_guide_quotes_the_example():
    sources = [path.read_text() for path in CHAT.iterdir()]
    blocks = re.findall(r"```javascript\n(.*?)```", Path("docs/guides/browsers.md").read_text(), re.DOTALL)
    assert blocks
    for block in blocks:
        assert any(block in source for source in sources), block


def check_chat(links):
    def expect_items(pages, selector, texts):
        for page in pages:
            expect(page.locator(f"{selector} li")).to_have_text(texts)

    ada = open_chat(links["ada"])
    expect(ada.locator("#greeting")).to_have_text("Hello, ada!")
    expect_items([ada], "#members", ["ada"])
    bob = open_chat(links["bob"])
    expect(bob.locator("#greeting")).to_have_text("Hello, bob!")
    expect_items([ada, bob], "#members", ["ada", "bob"])
    first_tokens_expire_at = time.time() + TOKEN_LIFETIME_S

    markup = "<img src=x onerror=alert(1)>"
    send(ada, markup)
    assert bob.evaluate(MISBEHAVE) == ["forbidden", "scope_denied"]
    # Bob now has two sessions, which is the limit.
    expect(open_chat(links["bob"]).get_by_role("alert")).to_contain_text("QUEEN_USER_MAX_SESSIONS")
    expect(open_chat(links["ada"] + "0").get_by_role("alert")).to_contain_text("cannot get a token")

    # A page that had to reconnect would show a gap among the messages.
    while time.time() < first_tokens_expire_at + 2:
        ada.wait_for_timeout(100)
    send(bob, "still here")
    expect_items([ada, bob], "#messages", [f"ada: {markup}", "bob: I am ada", "bob: still here"])
    expect_items([ada, bob], "#members", ["ada", "bob"])
    bob.close()
    expect_items([ada], "#members", ["ada"])
    for context in browser.contexts:
        context.close()


def check_frozen_and_hidden_pages():
    # Chromium runs the timers of a page that has long been hidden once a minute.
    throttle = "const original = setInterval; window.setInterval = (run) => original(run, 60_000)"
    hidden = open_page("app.example", TOKEN, throttle)
    frozen, observer = (open_page("app.example", TOKEN) for _ in range(2))
    hidden.evaluate("client.subscribe('tabs', { label: 'hidden' }).then(() => {})")
    observer.wait_for_timeout(2000)
    frozen.evaluate("client.subscribe('tabs', { label: 'frozen' }).then(() => {})")
    observer.evaluate("client.watchMembers('tabs').then((watch) => (window.watch = watch).next())")
    # This stops the page's scripts, while the browser still answers pings.
    debugger = frozen.context.new_cdp_session(frozen)
    debugger.send("Debugger.enable")
    debugger.send("Debugger.pause")
    assert observer.evaluate(NEXT_CHANGE) == ["left", "frozen"]


def check_refusals():
    assert open_page("app.example", "invalid").evaluate(SERVE_ERROR) == "unauthorized"
    assert open_page("app.example", TOKEN).evaluate(PROXY_ERROR) == "host_not_allowed"
    # A page of another origin cannot read why a handshake failed.
    assert open_page("other.example", TOKEN).evaluate(REQUEST_ERROR) == "unavailable"


files = ThreadingHTTPServer(("127.0.0.1", 0), partial(Files, directory="clients/javascript"))
Thread(target=files.serve_forever, daemon=True).start()
errors = []
expect.set_options(timeout=60_000)
with sync_playwright() as playwright:
    arguments = ["--no-proxy-server", f"--host-resolver-rules=MAP *.example 127.0.0.1:{files.server_port}"]
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=arguments)
    check_guide_quotes_the_example()
    with chat_example() as links:
        check_chat(links)
    check_allowed_origin()
    check_frozen_and_hidden_pages()
    check_refusals()
    assert not errors, errors
print("ok")
