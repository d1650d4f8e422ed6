"""Subscribes with curl and with Chromium's EventSource: directly, over TLS and through nginx. Run by browser.sh.

Usage: event_streams.py BROKER

nginx has its default proxy settings, so it buffers responses and speaks HTTP/1.0 to the broker.
"""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path
from tempfile import TemporaryDirectory

from harness import Broker, free_port, is_listening, running, wait_until
from playwright.sync_api import sync_playwright

(BROKER,) = sys.argv[1:]
API = "/api/v1/ephemeral"
CURL = ["curl", "--silent", "--fail", "--insecure", "--noproxy", "*", "--max-time", "120"]
PAYLOADS = [*range(500), {"text": "é\n"}, ["x" * 100_000], None]

LISTEN = """(url) => {
  window.events = [];
  window.source = new EventSource(url);
  source.addEventListener("gap", () => events.push("gap"));
  source.onmessage = ({ data }) => events.push(JSON.parse(data));
  source.onerror = ({ data }) => data && events.push(JSON.parse(data).code);
}"""


def request(url, *options, body=None):
    return subprocess.run([*CURL, *options, url], input=body, text=True, check=True, capture_output=True).stdout


def start_broker(has_tls):
    return stack.enter_context(Broker(BROKER, {"QUEEN_SHARDS": 2, "QUEEN_CORS_ORIGINS": "*"}, has_tls=has_tls))


def start_nginx(upstream):
    plain, secure = free_port(), free_port()
    paths = "".join(f"{name}_temp_path nginx;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    Path(directory, "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
        http {{ {paths} access_log off; server {{
            listen 127.0.0.1:{plain};
            listen 127.0.0.1:{secure} ssl http2;
            ssl_certificate {certificate};
            ssl_certificate_key {key};
            location / {{ proxy_pass {upstream}; }}
        }} }}""")
    nginx = shutil.which("nginx", path=os.environ["PATH"] + ":/usr/sbin")
    process = stack.enter_context(running([nginx, "-p", directory, "-c", "nginx.conf"]))
    wait_until(lambda: is_listening(plain) and is_listening(secure), "nginx listens", process=process)
    return [f"http://127.0.0.1:{plain}", f"https://127.0.0.1:{secure}"]


def send(broker, queue, is_publish):
    body = {"queue": queue, "publish": is_publish, "messages": [{"payload": payload} for payload in PAYLOADS]}
    # The indentation puts line breaks into the payloads.
    request(f"{broker}{API}/push", "--data-binary", "@-", body=json.dumps(body, indent=1))


def check(url, broker, queue):
    def read_event():
        lines = list(takewhile(str.strip, curl.stdout))
        return read_event() if lines[0].startswith(":") else lines

    def take_events(count):
        page.wait_for_function(f"events.length >= {count}", timeout=60_000)
        return page.evaluate("events.splice(0)")

    target = f"{url}{API}/subscribe?queue={queue}"
    page = browser.new_page(ignore_https_errors=True)
    # The page is on the plain broker, so all other URLs are cross-origin.
    page.goto(f"{plain_broker}/livez")
    page.evaluate(LISTEN, target)
    assert take_events(1) == ["gap"]
    messages = [{"payload": payload, "subject": None} for payload in PAYLOADS]
    with running([*CURL, "--no-buffer", target], stdout=subprocess.PIPE) as curl:
        assert read_event() == ["event: gap\n", "data: {}\n"]
        for is_publish in (True, False):
            send(broker, queue, is_publish)
            assert [json.loads(read_event()[0].removeprefix("data: ")) for _ in messages] == messages
            assert take_events(len(messages)) == messages

    # The browser reconnects by itself, and gets another gap.
    connections = f"{broker}/api/v1/activity/connections"
    oldest = json.loads(request(f"{connections}?search={queue}"))["connections"][0]
    request(f"{connections}/{oldest['id']}", "--request", "DELETE")
    assert take_events(2) == ["ephemeral_unavailable", "gap"]
    page.close()


with ExitStack() as stack:
    directory = stack.enter_context(TemporaryDirectory())
    plain_broker, tls_broker = start_broker(has_tls=False).url, start_broker(has_tls=True)
    certificate, key = tls_broker.env["QUEEN_TLS_CERT"], tls_broker.env["QUEEN_TLS_KEY"]
    chromium = stack.enter_context(sync_playwright()).chromium
    browser = chromium.launch(executable_path=shutil.which("chromium"), args=["--no-proxy-server"])
    check(plain_broker, plain_broker, "direct")
    check(tls_broker.url, tls_broker.url, "secure")
    for number, url in enumerate(start_nginx(plain_broker)):
        check(url, plain_broker, f"proxied.{number}")
print("ok")
