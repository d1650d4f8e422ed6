"""The JavaScript library over the broker's Unix socket."""

import os
import re
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote

import pytest
from harness import HOST, reserve_port, temporary_directory, token
from remote import NODE
from servers import LONG, Broker, cluster
from test_operations import SECRET

LIBRARY = Path(__file__).parents[3] / "clients/javascript"
PRELUDE = """
import assert from "node:assert/strict";
import {{ once }} from "node:events";
import {{ Client }} from "{module}";
const [LONG, urls] = [{{ timeoutMs: 600_000 }}, process.argv.slice(1)];
"""


def url_of(path):
    return f"unix://{quote(str(path), safe='/:')}"


@contextmanager
def script(code, *urls, module="index.js", **env):
    """Runs the code during the block, and then expects it to end by itself."""
    code = PRELUDE.format(module=(LIBRARY / module).as_uri()) + code
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [NODE, "--input-type=module", "--eval", code, *urls]
    with subprocess.Popen(command, env={"PATH": os.environ["PATH"]} | env, **pipes) as process:
        try:
            yield process
            process.stdin.close()
            assert process.wait(LONG) == 0
        finally:
            process.kill()


def run(code, *urls, **options):
    with script(code, *urls, **options):
        pass


@pytest.fixture
def directory():
    with temporary_directory() as directory:
        yield directory


@pytest.fixture(scope="module")
def url():
    """Of a broker with a database. `ws` would end its path at the colon."""
    with temporary_directory() as directory, cluster(1, QUEEN_SOCKET=(path := directory / "a b:?%41é.sock")):
        yield url_of(path)


def test_every_kind_of_operation_works_and_ignores_proxies_and_tls(url):
    code = """
    await using client = new Client({ tls: { ca: "invalid" }, onConnected: console.log });
    await client.serve("echo", (payload) => payload, { concurrency: 1 });
    const large = "x".repeat(3 << 20);
    assert.ok((await client.request("echo", large, LONG)) === large);

    const subscription = await client.subscribe("news");
    await client.publish("news", "hello", LONG);
    assert.equal((await subscription.next()).value, "hello");

    for (const queues of [client, client.ephemeral]) {
      const { promise, resolve } = Promise.withResolvers();
      await queues.push("jobs", 7, LONG);
      await queues.work("jobs", ({ payload }) => resolve(payload), { concurrency: 1 });
      assert.equal(await promise, 7);
    }

    await client.kv.put("settings", "key", 8, { ...LONG, ttlMs: Infinity });
    assert.equal((await client.http("GET", "/api/v1/kv/settings/key", null, LONG)).value, 8);
    """
    with reserve_port() as unused:
        proxy = f"http://{HOST}:{unused.getsockname()[1]}"
        for proxies in {"http_proxy": proxy, "NODE_USE_ENV_PROXY": "1"}, {"all_proxy": f"socks5://{HOST}"}:
            with script(code, QUEEN_URL=url, **proxies) as process:
                assert process.stdout.readline().endswith("/a b:?%41é.sock\n")


def test_token_is_required_and_sent(directory):
    code = """
    for (const send of [
      (client) => client.publish("news", 1, LONG),
      (client) => client.ephemeral.push("jobs", 1, LONG),
      (client) => client.http("GET", "/api/v1/ephemeral/queues", null, LONG),
    ]) {
      await using anonymous = new Client(urls);
      await assert.rejects(send(anonymous), { status: 401 });
      await using client = new Client(urls, { token: process.env.TOKEN });
      await send(client);
    }
    """
    with Broker(QUEEN_SOCKET=(path := directory / "sock"), JWT_ENABLED="on", JWT_SECRET=SECRET):
        run(code, url_of(path), TOKEN=token(SECRET, sub="test", role="read-write"))


def test_client_and_its_service_outlast_restarts(directory):
    code = """
    await using client = new Client(urls, { onError() {} });
    await client.serve("echo", (payload) => payload, { concurrency: 1 });
    // A request that is written before the client has seen the end of its session has an unknown outcome.
    const repeat = (send) => send().catch((error) => (assert.equal(error.code, "outcome_unknown"), send()));
    for (let start = 0; start < 3; start++) {
      if (start) await once(process.stdin, "data");
      assert.equal(await repeat(() => client.request("echo", 1, { ...LONG, waitForResponder: true })), 1);
      await repeat(() => client.ephemeral.push("jobs", 1, LONG));
      await client.http("GET", "/livez", null, LONG);
      console.log("served");
    }
    """
    with Broker(QUEEN_SOCKET=(path := directory / "sock")) as broker, script(code, url_of(path)) as process:
        for end in broker.kill, broker.stop:
            assert process.stdout.readline() == "served\n"
            end()
            broker.start()
            print(file=process.stdin, flush=True)


def test_dead_sockets_in_a_list_are_skipped(url, broker, directory):
    code = """
    for (const send of [
      (client) => client.publish("news", 1, LONG),
      (client) => client.ephemeral.push("skipped", 1, LONG),
      (client) => client.http("POST", "/api/v1/ephemeral/reset", { queue: "skipped" }, LONG),
    ]) {
      await using client = new Client({ shuffleUrls: false });
      await send(client);
    }
    """
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(directory / "stale"))
    for live in url, broker.url:
        run(code, QUEEN_URL=f"{url_of(directory / 'missing')}, {url_of(directory / 'stale')}, {live}")


def test_requests_name_localhost(directory):
    code = """
    const { createServer } = await import("node:http");
    const server = createServer(({ headers }, response) => {
      response.writeHead(403, { "content-type": "application/json" });
      response.end(JSON.stringify({ code: "seen", error: headers.host }));
    });
    await once(server.listen(process.env.SOCKET).unref(), "listening");
    await using client = new Client(urls);
    await assert.rejects(client.publish("news", 1, LONG), { message: "localhost" });
    await assert.rejects(client.http("GET", "/livez", null, LONG), { message: "localhost" });
    """
    run(code, url_of(directory / "sock"), SOCKET=str(directory / "sock"))


@pytest.mark.parametrize(
    "cause", ["no such file", "nobody is listening", "permission denied", "the path is too long", "backlog is full"]
)
def test_error_names_the_path_and_the_cause(directory, cause):
    code = """
    // Root may open any socket, and another user perhaps not the modules.
    await import("undici");
    if (process.getuid() === 0 && process.env.CAUSE === "permission denied") process.setuid(65534);
    await using client = new Client(urls);
    async function errorOf(send) {
      // On a busy machine, the time can end before the first attempt has.
      for (let timeoutMs = 200; ; timeoutMs *= 2) {
        const { code, message } = await send({ timeoutMs }).catch((error) => error);
        if (!message.includes("timed out")) return `${code}: ${message}`;
      }
    }
    console.log(await errorOf((options) => client.request("echo", 1, options)));
    console.log(await errorOf((options) => client.ephemeral.push("jobs", 1, options)));
    console.log(await errorOf((options) => client.http("POST", "/", null, options)));
    """
    path = str(directory / ("x" * 200 if "long" in cause else "sock"))
    with ExitStack() as stack:
        listener, waiting = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2))
        if cause in ("nobody is listening", "permission denied", "backlog is full"):
            listener.bind(path)
        if cause == "permission denied":
            os.chmod(path, 0)
        if cause == "backlog is full":
            listener.listen(0)
            waiting.connect(path)
        process = stack.enter_context(script(code, url_of(path), CAUSE=cause))
        for _ in range(3):
            assert re.match(f"unavailable: .*{re.escape(path)}: .*{cause}", process.stdout.readline())


def test_invalid_url_is_refused_with_the_right_form():
    code = """
    const error = { name: "TypeError", message: /^expected .*unix:\\/\\/\\/run\\/queen\\/queen.sock, got / };
    for (const url of urls) assert.throws(() => new Client(url), error);
    """
    malformed = ["unix://relative/x", "unix:x", "unix:/x", "unix://", "/run/queen.sock", "http+unix:///x"]
    run(code, *malformed, "unix:///x?y", "unix:///x#y", "unix:///x%00y", "unix:///100%")


def test_entry_point_for_browsers_refuses_a_socket():
    code = "assert.throws(() => new Client(urls), { name: 'TypeError', message: /^a browser cannot .* Unix socket/ });"
    run(code, "unix:///run/queen/queen.sock", module="client.js")
