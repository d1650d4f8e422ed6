"""Tests the documented programs: their installation, SIGTERM, and a handler that raises.

QUEEN_URL is a broker with an empty database, and QUEEN_BROKER is its executable.
"""

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from harness import wait_until
from queen_rpc import SyncClient

ROOT = Path(__file__).parents[2]
URL = os.environ["QUEEN_URL"]
PYTHON = [sys.executable, "-Buc"]
NODE = [os.getenv("QUEEN_TEST_NODE", "node"), "--input-type=module", "--eval"]
NPM = {"npm_config_prefer_offline": "true", "npm_config_audit": "false"}
TIMEOUT_S = 30
# Inserted into a handler, so that the signal arrives while it runs. A launcher sends it again.
SIGTERM = "import os" + 2 * "; os.kill(os.getpid(), 15); await asyncio.sleep(0.1)"
UNIQUE = "{uuid.uuid4().hex[:8]}"
CACHE = "clients/python/examples/cache_invalidation.py"
api = httpx.Client(base_url=f"{URL}/api/v1", timeout=TIMEOUT_S, trust_env=False)


def source(path, edits, containing=""):
    """Returns a program, or a code block of a page, with the keys of `edits` replaced by their values."""
    code = (ROOT / path).read_text()
    if path.endswith(".md"):
        [code] = [it for it in re.findall(r"```(?:python|js)\n(.*?)```", code, re.DOTALL) if containing in it]
    for old, new in edits.items():
        assert old in code, f"{path} does not contain {old}"
        code = code.replace(old, new)
    return code.replace("127.0.0.1:6632", URL.removeprefix("http://"))


def run(code):
    return subprocess.check_output([*PYTHON, code], text=True, timeout=TIMEOUT_S)


@pytest.fixture
def start():
    with ExitStack() as cleanup:

        def start(*command, **options):
            process = cleanup.enter_context(subprocess.Popen(command, text=True, **options))
            cleanup.callback(process.kill)
            return process

        yield start


@pytest.fixture
def name():
    return uuid.uuid4().hex


def stop(process):
    process.terminate()
    assert process.wait(TIMEOUT_S) == 0


def push(queue, partition, *payloads):
    """Also lowers `retryLimit`, because only the first retry has no delay."""
    api.post("configure", json={"queue": queue, "options": {"retryLimit": 1}}).raise_for_status()
    items = [{"queue": queue, "partition": partition, "payload": payload} for payload in payloads]
    api.post("push", json={"items": items}).raise_for_status()


def dead_letters(queue):
    return [letter["data"] for letter in api.get("dlq", params={"queue": queue}).json()["messages"]]


@pytest.fixture
def checkout(tmp_path):
    """A copy without node_modules, in which a link to the library does not find its dependencies."""
    for path in "clients/javascript", "examples/shop":
        shutil.copytree(ROOT / path, tmp_path / path, ignore=shutil.ignore_patterns("node_modules", ".venv"))
    shutil.copy(ROOT / "package.json", tmp_path)
    return tmp_path


def import_after_another_install(install, directory):
    script = f"mkdir other && (cd other && npm init -y) && {install} && npm install ./other"
    subprocess.check_call(script, shell=True, cwd=directory, env=os.environ | NPM)
    subprocess.check_call([*NODE, "import 'queen-rpc'"], cwd=directory)


@pytest.mark.parametrize("page", ["docs/guides/getting-started.md", "clients/javascript/README.md"])
def test_library_survives_another_npm_install(page, checkout, tmp_path_factory):
    [install] = re.findall(r"`(npm [^`]*CHECKOUT[^`]*)`", (ROOT / page).read_text())
    project = tmp_path_factory.mktemp("project")
    (project / "package.json").write_text("{}")
    import_after_another_install(install.replace("CHECKOUT", str(checkout)), project)


def test_shop_survives_another_npm_install(checkout):
    [install] = re.findall(r"npm install .*", (ROOT / "examples/shop/run.sh").read_text())
    import_after_another_install(install, checkout / "examples/shop")


def test_typescript_examples_compile_and_pass(tmp_path):
    guide = (ROOT / "docs/guides/testing.md").read_text()
    for file, code in re.findall(r"```ts\n// (\S+)\n(.*?)```", guide, re.DOTALL):
        (tmp_path / file).write_text(code)
    install, check = re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)
    script = f'npm init -y\nnpm install "$(npm pack "$0")"\n{install}{check}'
    subprocess.check_call(["bash", "-ec", script, ROOT], cwd=tmp_path, env=os.environ | NPM)


def test_sdk_worker_finishes_its_jobs_at_sigterm(name):
    edits = {'"videos"': repr(name), ".limit(1)": "", "for n in range(3)": "for n in [0]"}
    output = run(source("docs/reference/compatibility.md", edits | {"await asyncio.sleep(3)": SIGTERM}))
    assert "rendered 0 1" in output
    assert api.get(f"resources/queues/{name}/depth").json()["pending"] == 0


def test_sdk_worker_exits_at_a_second_interrupt(name):
    interrupts = "import os" + 2 * "; os.kill(os.getpid(), 2); await asyncio.sleep(0.7)"
    with pytest.raises(subprocess.CalledProcessError, match="SIGINT"):
        run(source("docs/reference/compatibility.md", {'"videos"': repr(name), "await asyncio.sleep(3)": interrupts}))


def test_readme_worker_commits_its_writes(start, name):
    push("payments", name, 450)
    worker = start(*PYTHON, source("README.md", {}))
    wait_until(lambda: api.get(f"kv/orders/{name}").json().get("value") == "paid", process=worker)


def test_booking_dead_letters_a_bad_event(name):
    push(f"bookings-{name}", "ada", "bad")
    output = run(source("examples/booking.py", {UNIQUE: name}))
    assert "ada: confirmed" in output and "bob: refunded" in output
    assert dead_letters(f"bookings-{name}") == ["bad"]


def test_booking_finishes_its_event_at_sigterm(name):
    run(source("examples/booking.py", {UNIQUE: name, "job.put(": f"{SIGTERM}; job.put("}))
    assert api.get(f"kv/bookings-{name}/ada").json()["value"] == "held"


def test_inbox_responder_survives_bad_requests(name):
    messages = [{"payload": None}, {"payload": {"replyTo": name, "numbers": "bad"}}]
    api.get("ephemeral/pop", params={"queue": f"add-{name}", "group": "workers"}).raise_for_status()
    api.post("ephemeral/push", json={"queue": f"add-{name}", "messages": messages}).raise_for_status()
    assert "2 + 3 = 5" in run(source("examples/inbox.py", {UNIQUE: name}))


def test_inbox_responder_replies_at_sigterm():
    line = 'request = message["payload"]'
    assert "2 + 3 = 5" in run(source("examples/inbox.py", {line: f"{line}; {SIGTERM}"}))


def test_cache_is_invalidated_after_a_bad_key():
    line = 'await client.publish("prices.changed", "tea")'
    run(source(CACHE, {line: f'await client.publish("prices.changed", []); {line}'}))


CANCEL_THE_FIRST_READER = """
async def check():
    async def slow_price(_):
        first.cancel()
        await cancelled.wait()
        return 3

    async def read(key):
        try:
            return await price(key)
        finally:
            cancelled.set()

    cancelled = asyncio.Event()
    async with client:
        await client.serve("catalog.price", slow_price, concurrency=1)
        await client.serve("cached.price", read, concurrency=11)
        first, *others = [asyncio.create_task(client.request("cached.price", "tea", 30)) for _ in range(11)]
        assert await asyncio.gather(*others) == [3] * 10 and first.cancelled()

asyncio.run(check())
"""


def test_cache_answers_other_readers_when_the_first_cancels():
    run(source(CACHE, {"asyncio.run(main())": CANCEL_THE_FIRST_READER}))


# Wraps a handler so that its first job is dead-lettered after it has run.
FAIL_ONCE = """
from queen_rpc import PermanentError

def fail_once(handler):
    errors = [PermanentError("failed after the handler")]

    def run(job):
        handler(job)
        if errors:
            raise errors.pop()

    return run
"""


def start_and_replay(start, queue, code):
    program = start(*PYTHON, FAIL_ONCE + code, stdout=subprocess.PIPE)
    wait_until(lambda: dead_letters(queue), process=program)
    subprocess.check_call([os.environ["QUEEN_BROKER"], "dlq", "replay", queue], timeout=TIMEOUT_S)
    return program


def test_idempotency_key_survives_a_replay(start, name):
    edits = {'"charges"': f'"{name}"', ", charge,": ", fail_once(charge),"}
    worker = start_and_replay(start, name, source("docs/guides/durable-queues.md", edits, containing="def charge"))
    wait_until(lambda: api.get(f"resources/queues/{name}/depth").json()["pending"] == 0, process=worker)
    stop(worker)
    first, replayed = worker.stdout.readlines()
    assert first == replayed


def test_result_is_found_after_a_replay(start, name):
    edits = {'"sums"': f'"{name}"', ", add,": ", fail_once(add),"}
    program = start_and_replay(start, name, source("docs/guides/recipes.md", edits, containing="wait_for_result"))
    assert program.communicate(timeout=TIMEOUT_S)[0] == "{'sum': 5}\n"


def test_stream_skips_bad_messages():
    assert "first minute: 12" in run(source("docs/guides/streams.md", {"sales = [": 'sales = [{"at": 0}, "bad", '}))


def test_session_worker_reports_an_error():
    code = source("docs/reference/sessions.md", {"payload: [2, 3]": "payload: null"})
    command = [*NODE, f"import WebSocket from 'ws';{code}"]
    output = subprocess.check_output(command, cwd=ROOT / "clients/javascript", text=True, timeout=TIMEOUT_S)
    assert output.startswith('failed: {"error":')


def test_shop_dead_letters_bad_events(start):
    def place(**fields):
        return {"event": "place", "order": {"item": "assam", "count": 1, "user": "ada"} | fields}

    # Two exceptions, and a rollback.
    bad = ["bad", place(count="one"), place(note="x" * 70_000)]
    push("orders", "ada:1", *bad, place())
    worker = start(sys.executable, "-B", ROOT / "examples/shop/orders.py")
    wait_until(lambda: api.get("kv/orders/ada:1").json()["found"], process=worker)
    assert len(dead_letters("orders")) == len(bad)
    wait_until(lambda: api.get("resources/queues/notifications/depth").json()["pending"] == 0, process=worker)
    stop(worker)


def test_shop_does_not_oversell(start):
    keys = [f"bob:{n}" for n in range(8)]
    for key in keys:
        push("orders", key, {"event": "place", "order": {"item": "puerh", "count": 1, "user": "bob"}})

    def states():
        return sorted((api.get(f"kv/orders/{key}").json().get("value") or {}).get("state", "") for key in keys)

    worker = start(sys.executable, "-B", ROOT / "examples/shop/orders.py", env=os.environ | {"SHOP_HOLD_S": "600"})
    wait_until(lambda: all(states()), process=worker)
    assert states() == 3 * ["held"] + 5 * ["sold out"]


@pytest.mark.parametrize(
    ("statement", "status"), [("throw new Error()", 500), ("process.kill(process.pid, 'SIGTERM')", 200)]
)
def test_shipping_server_responds(start, statement, status):
    code = source("examples/shop/shipping.js", {"await setTimeout": f"{statement}; await setTimeout"})
    url = start(*NODE, code, stdout=subprocess.PIPE).stdout.readline().strip()
    assert api.post(url, json={"country": "DE"}).status_code == status


def test_durable_fixture_runs_a_job_and_stops_postgresql():
    [test] = re.findall(r"```py\n(# test_jobs.py\n.*?)```", (ROOT / "docs/guides/testing.md").read_text(), re.DOTALL)
    fixtures = {}
    exec(source("clients/python/examples/testing/conftest.py", {'@pytest.fixture(scope="session")': ""}), fixtures)
    exec(test, fixtures)
    fixture = fixtures["durable_url"]()
    for url in fixture:
        fixtures["test_job_is_delivered"](url)
        [pid_file] = Path(fixture.gi_frame.f_locals["directory"]).rglob("postmaster.pid")
        pid = int(pid_file.read_text().split()[0])
    # The fixture has deleted the file. A process that has exited has no working directory.
    if os.path.exists(f"/proc/{pid}/cwd"):
        os.kill(pid, signal.SIGQUIT)
        pytest.fail("PostgreSQL is still running")


def test_gateway_calls_streams_and_cancels(start):
    started, cancelled = threading.Semaphore(0), threading.Semaphore(0)

    def hang(context):
        started.release()
        deadline = time.monotonic() + TIMEOUT_S
        while not context.cancelled and time.monotonic() < deadline:
            time.sleep(0.01)
        if context.cancelled:
            cancelled.release()

    def answer(question, context):
        return hang(context) if question == "hang" else 1 / int(question)

    def spell(word, context):
        yield word[0]
        yield hang(context) if word == "hang" else word[1]

    with socket.create_server(("127.0.0.1", 0)) as listener, SyncClient(URL) as client:
        client.serve("answers", answer, concurrency=2)
        client.serve("spelling", spell, concurrency=2)
        address, fd = listener.getsockname(), listener.fileno()
        command = [sys.executable, "-Bm", "uvicorn", "gateway:app", "--fd", str(fd)]
        start(*command, cwd=ROOT / "clients/python/examples", pass_fds=[fd])

        def get(path):
            return api.get(f"http://127.0.0.1:{address[1]}{path}")

        assert get("/answer?question=2").json() == 0.5
        assert get("/answer?question=0").status_code == 502
        assert get("/spell?word=hi").text == 'data: "h"\n\ndata: "i"\n\nevent: end\ndata: {}\n\n'
        assert get("/spell?word=h").text == 'data: "h"\n\nevent: error\ndata: "handler_error"\n\n'
        for path in "/answer?question=hang", "/spell?word=hang":
            with socket.create_connection(address) as connection:
                connection.sendall(f"GET {path} HTTP/1.1\r\nHost: gateway\r\n\r\n".encode())
                assert started.acquire(timeout=TIMEOUT_S)
            assert cancelled.acquire(timeout=TIMEOUT_S), path


def test_recipe_shows_the_tested_gateway():
    assert (ROOT / "clients/python/examples/gateway.py").read_text() in (ROOT / "docs/guides/recipes.md").read_text()


def test_table_for_bullmq_names_what_the_library_has(name):
    page = (ROOT / "docs/guides/coming-from-nats-or-redis.md").read_text()
    table = page.split("\n## BullMQ\n")[1].split("\n## ")[0]
    # This cell explains one of BullMQ's options.
    ours = " ".join(re.findall(r"^\|.*?\|(.*)\|$", table, re.MULTILINE)).replace("`attempts` minus one", "")
    names = set(re.findall(r"\w+", " ".join(re.findall(r"`(.*?)`", ours)))) - {"client", "job"}
    types = (ROOT / "clients/javascript/index.d.ts").read_text()
    declared = re.findall(r"(\w+)[<(?:]", types) + re.findall(r"class (\w+)", types)
    options = api.post("/configure", json={"queue": name, "options": {}}).json()["options"]
    assert {"pushMany", "PermanentError", "retryLimit"} <= names <= {*declared, *options}


def test_runbook_frees_a_stuck_job(name):
    runbook = (ROOT / "docs/operations/runbook.md").read_text()
    [block] = [it for it in re.findall(r"```sh\n(.*?)```", runbook, re.DOTALL) if "queen group skip" in it]
    # `queen status` names the group only after QUEEN_STALL_MS, so cli_operations.rs tests it.
    _status, show, retry, skip, replay = block.replace("orders", name).splitlines()

    def queen(line, *flags):
        command = [os.environ["QUEEN_BROKER"], *shlex.split(line, comments=True)[1:], *flags]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_S)

    def pop(outcome):
        response = api.get(f"/pop/queue/{name}?consumerGroup=billing&subscriptionMode=all&batch=1")
        messages = response.json()["messages"] if response.content else []
        for message in messages:
            ack = {key: message[key] for key in ("transactionId", "partitionId", "leaseId", "consumerGroup")}
            api.post("/ack", json=ack | {"status": outcome, "error": "card declined"}).raise_for_status()
        return [message["data"] for message in messages]

    api.post("/configure", json={"queue": name, "options": {"retryDelay": 600_000}}).raise_for_status()
    api.post("/push", json={"items": [{"queue": name, "payload": it} for it in ("bad", "next")]}).raise_for_status()
    assert pop("failed") == ["bad"]
    assert pop("failed") == []
    assert "card declined" in queen(show)
    queen(retry, "--yes")
    assert pop("failed") == ["bad"]
    queen(skip, "--yes")
    assert pop("completed") == ["next"]
    queen(replay, "--yes")
    assert pop("completed") == ["bad"]
