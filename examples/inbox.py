"""Request/reply with the published SDK: each request names a new queue, its inbox, for the reply.

    pip install queen-mq
    python examples/inbox.py [URL]

The broker removes empty inboxes. A reply that arrives after its requester has given up stays, so
create this policy once for each installation (see "Inboxes" in docs/guides/ephemeral-queues.md):

    curl -X PUT localhost:6632/api/v1/policies/inboxes \\
        -d '{"pattern": "^inbox[.]", "class": "ephemeral", "definition": {"expires": 3000}}'
"""

import asyncio
import signal
import sys
import uuid

from queen import Queen

REQUESTS = f"add-{uuid.uuid4().hex[:8]}"


async def respond(ephemeral, stopping):
    while not stopping.is_set():
        popped = await ephemeral.pop(REQUESTS, group="workers", wait=True, timeout=1000, commit_on_delivery=True)
        for message in popped["messages"]:
            request = message["payload"]
            try:
                await ephemeral.push(request["replyTo"], [{"payload": sum(request["numbers"])}])
            except Exception as error:
                # Only this request fails, with a timeout.
                print(f"cannot reply: {error!r}", file=sys.stderr)


async def request(ephemeral, numbers, timeout_ms=10_000):
    inbox = f"inbox.{uuid.uuid4()}"
    await ephemeral.push(REQUESTS, [{"payload": {"replyTo": inbox, "numbers": numbers}}])
    popped = await ephemeral.pop(inbox, wait=True, timeout=timeout_ms, commit_on_delivery=True)
    if not popped["messages"]:
        raise TimeoutError(f"no reply within {timeout_ms} ms")
    return popped["messages"][0]["payload"]


def stop(stopping):
    stopping.set()
    # A second Ctrl-C ends the process at once. The delay skips a copy of the first from a launcher.
    asyncio.get_running_loop().call_later(0.5, signal.signal, signal.SIGINT, signal.SIG_DFL)


async def main(url="http://127.0.0.1:6632"):
    async with Queen(url) as queen:
        # Install these after Queen(), whose own handlers exit at once.
        stopping = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop, stopping)
        responder = asyncio.create_task(respond(queen.ephemeral, stopping))
        print("2 + 3 =", await request(queen.ephemeral, [2, 3]))
        stopping.set()
        await responder


asyncio.run(main(*sys.argv[1:]))
