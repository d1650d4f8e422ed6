"""What is specific to the large requests of the JavaScript library. test_uploads.py has the rest."""

import subprocess
from pathlib import Path

from harness import wait_until
from remote import NODE
from servers import LONG, Broker, Proxy
from test_session_requests import payloads

LIBRARY = (Path(__file__).parents[3] / "clients/javascript/index.js").as_uri()


def run(proxy: Proxy, queue: str, code: str) -> None:
    """Runs a module that has `client`, `push` and `large`. Its process must end by itself."""
    script = f"""
        import assert from "node:assert/strict";
        import {{ Client }} from "{LIBRARY}";
        const client = new Client("{proxy.url}");
        const push = (payload, signal) => client.ephemeral.push("{queue}", payload, {{ signal, timeoutMs: 600_000 }});
        const large = "x".repeat(100_000);
        {code}
    """
    subprocess.run([NODE, "--input-type=module", "--eval", script], check=True, timeout=LONG)


def test_upload_session_does_not_hold_the_process(proxy: Proxy, name: str) -> None:
    code = """
        await push(1);
        await push(large);
        assert.deepEqual(process.getActiveResourcesInfo().filter((type) => /TCP|Timeout/.test(type)), []);
    """
    run(proxy, name, code)
    assert proxy.connections == 2


def test_close_ends_the_upload_session(proxy: Proxy, name: str) -> None:
    code = """
        const sockets = [];
        (await import("node:diagnostics_channel")).subscribe("net.client.socket", ({ socket }) => sockets.push(socket));
        await Promise.all([push(1), push(large), client.close()]);
        assert.deepEqual(sockets.map((socket) => socket.writable), [false, false]);
    """
    run(proxy, name, code)
    wait_until(lambda: not proxy.sessions)


def test_aborted_pushes_delay_no_others(proxy: Proxy, broker: Broker, name: str) -> None:
    code = """
        await assert.rejects(push(large, AbortSignal.abort()));
        const controller = new AbortController();
        const aborted = [push(1, controller.signal), push(large, controller.signal)];
        const later = [push(2), push(large)];
        controller.abort();
        await Promise.all([...aborted.map((each) => assert.rejects(each)), ...later]);
        await push(3);
    """
    run(proxy, name, code)
    assert (payloads(broker, name), proxy.connections) == ([2, "x" * 100_000, 3], 2)
