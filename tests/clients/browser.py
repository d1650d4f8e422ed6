"""Loads the JavaScript library in Chromium, as plain modules. Run by browser.sh.

Usage: browser.py URL TOKEN

The pages are on http://app.example, which the broker allows, and on http://other.example.
Both are insecure origins, which lack parts of the Web Crypto API.
"""

import json
import shutil
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from playwright.sync_api import expect, sync_playwright

URL, TOKEN = sys.argv[1:]
TENANT = "6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e90"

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
  });
  const options = { timeoutMs: 600_000, signal: controller.signal, headers: { trace: "é" } };
  return [await client.request("cancelled", null, options).catch((error) => error.name), ...(await cancelled.promise)];
}"""

CLOSE_IN_HANDLER = """async () => {
  const service = await client.serve("once", async () => {
    await new Promise((resolve) => setTimeout(resolve));
    await service.close();
    return "closed";
  });
  return client.request("once", null, { timeoutMs: 60_000 });
}"""

SUBSCRIBE = """async () => {
  window.subscription = await client.subscribe("news", { label: "ada" });
  await client.publish("news", { title: "hello" }, { timeoutMs: 60_000 });
  return (await subscription.next()).value;
}"""

NEXT_CHANGE = """Promise.race([
  watch.next().then(({ value }) => [value.type, value.member.label]),
  new Promise((resolve) => setTimeout(resolve, 30_000)),
])"""

LABELS = "client.members('news', { timeoutMs: 60_000 }).then((all) => all.map(({ label }) => label))"
SERVE_ERROR = "client.serve('refused', () => {}).then(() => 'accepted', (error) => error.code)"
REQUEST_ERROR = "client.request('refused', null, { timeoutMs: 1000 }).catch((error) => error.code)"


class Files(SimpleHTTPRequestHandler):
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


def join_room(name):
    """Opens the example with this broker's address and credentials in place of the defaults."""
    source = Path("clients/javascript/examples/room.html").read_text()
    arguments = f"{json.dumps(URL)}, {{ token: {json.dumps(TOKEN)}, tenant: {json.dumps(TENANT)},"
    source = source.replace('"http://127.0.0.1:6632", {', arguments)
    page = browser.new_page()
    page.on("pageerror", lambda error: errors.append(error))
    page.goto("http://app.example/examples/")
    page.set_content(source)
    page.get_by_label("Your name").fill(name)
    page.get_by_role("button", name="Join").click()
    return page


def check_allowed_origin():
    page = open_page("app.example", TOKEN)
    assert page.evaluate(REQUEST_REPLY)
    assert page.evaluate(BYTES)
    assert page.evaluate(CANCEL) == ["AbortError", "cancelled", "é"]
    assert page.evaluate(CLOSE_IN_HANDLER) == "closed"
    assert page.evaluate(SUBSCRIBE) == {"title": "hello"}
    assert page.evaluate(LABELS) == ["ada"]
    page.evaluate("subscription.close()")
    assert page.evaluate("subscription.next()") == {"done": True}
    page.evaluate("client.close()")


def check_room():
    markup = "<img src=x onerror=alert(1)>"
    ada = join_room("ada")
    other = join_room(markup)
    # Any client can join with any label.
    stranger = open_page("app.example", TOKEN)
    stranger.evaluate("Promise.all([null, { name: {} }].map((label) => client.subscribe('room.7', { label })))")
    for page in [ada, other]:
        expect(page.get_by_role("listitem")).to_have_text([markup, "ada"], timeout=60_000)
    other.close()
    expect(ada.get_by_role("listitem")).to_have_text(["ada"], timeout=60_000)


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
    # A browser does not tell a page why a handshake failed.
    assert open_page("other.example", TOKEN).evaluate(REQUEST_ERROR) == "unavailable"


files = ThreadingHTTPServer(("127.0.0.1", 0), partial(Files, directory="clients/javascript"))
Thread(target=files.serve_forever, daemon=True).start()
errors = []
with sync_playwright() as playwright:
    arguments = ["--no-proxy-server", f"--host-resolver-rules=MAP *.example 127.0.0.1:{files.server_port}"]
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=arguments)
    check_allowed_origin()
    check_room()
    check_frozen_and_hidden_pages()
    check_refusals()
    assert not errors, errors
print("ok")
