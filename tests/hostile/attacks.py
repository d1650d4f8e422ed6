"""Attacks of anonymous clients and end users. check.py runs each in a process of its own.

Usage: attacks.py URL ATTACK CONNECTION_LIMIT

Prints a line once every client has made its first attempt, and continues until it is killed.
A client that the broker disconnects starts again.
"""

import asyncio
import itertools
import os
import socket
import ssl
import sys
from contextlib import suppress
from urllib.parse import urlsplit

from harness import token
from harness.frames import (
    BINARY,
    CALL,
    JSON,
    PART,
    PING,
    PUBLISH,
    WAIT,
    Frame,
    encode_frames,
    encode_operations,
    upgrade_request,
    websocket_message,
)

SECRET = "a-secret-for-the-hostile-test-only"
ACCOUNTS = 50
SESSIONS_PER_ACCOUNT = 16
LARGE = b'"' + b"x" * 60_000 + b'"'


def user_token(subject):
    """The scope of docs/guides/browsers.md, with the private queues open to both actions."""
    own = "user:{sub}:*"
    scope = {"produce": ["blob", "slow", "stream", "room:lobby", own], "consume": ["room:lobby", own]}
    return token(SECRET, sub=subject, role="end-user", queen_scope={"ephemeral": scope})


def get(path, *headers):
    return "\r\n".join([f"GET {path} HTTP/1.1", "Host: localhost", *headers, "", ""]).encode()


UPGRADE = upgrade_request()
ids = itertools.count(1)


def frame(kind, queue, payload=b"0", flags=0, timeout_ms=300_000):
    value = timeout_ms if kind == CALL else 0
    return encode_frames([Frame(kind, JSON | flags, next(ids), 0, value, queue.encode(), payload=payload)])


def subscribe(queues, credit):
    return encode_operations(
        *({"op": "subscribe", "id": next(ids), "queue": queue, "credit": credit} for queue in queues)
    )


class Client(asyncio.Protocol):
    """One connection. It discards its input."""

    def __init__(self, subject, on_started):
        self.subject, self.on_started = subject, on_started
        self.has_input, self.can_write, self.is_closed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.can_write.set()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, _data):
        self.has_input.set()

    def pause_writing(self):
        self.can_write.clear()

    def resume_writing(self):
        self.can_write.set()

    def connection_lost(self, _error):
        for event in self.has_input, self.can_write, self.is_closed:
            event.set()

    def write(self, data):
        if self.is_closed.is_set() or self.transport.is_closing():
            raise ConnectionResetError
        self.transport.write(data)

    async def exchange(self, data):
        self.has_input.clear()
        self.write(data)
        await self.has_input.wait()

    async def connect(self):
        await self.exchange(UPGRADE)
        await self.exchange(
            encode_operations({"op": "connect", "id": 0, "version": 2, "token": user_token(self.subject)})
        )

    async def hold(self, data, *, reads=True):
        self.write(data)
        if not reads:
            self.transport.pause_reading()
        self.on_started()
        await self.is_closed.wait()

    async def repeat(self, create, interval_s, *, reads=True):
        """Sends the result of `create` again and again, as fast as the interval and TCP allow."""
        if not reads:
            self.transport.pause_reading()
        while True:
            self.write(create())
            self.on_started()
            await asyncio.sleep(interval_s)
            await self.can_write.wait()


# By name: the coroutine of one client, and a function from the connection limit to their number.
ATTACKS = {}


def anonymous(clients=lambda limit: limit + 50):
    return lambda run: ATTACKS.update({run.__name__: (run, clients)})


def end_users(sessions=1):
    def register(attack):
        async def run(client):
            await client.connect()
            await attack(client)

        ATTACKS[attack.__name__] = run, lambda _limit: ACCOUNTS * sessions

    return register


@anonymous()
async def silent_sockets(client):
    await client.hold(b"")


@anonymous()
async def unfinished_heads(client):
    await client.hold(get("/livez", "Cookie: " + "x" * 30_000)[:-2])


@anonymous()
async def unconnected_sessions(client):
    await client.hold(UPGRADE)


@anonymous(lambda _limit: 600)
async def unread_public_routes(client):
    client.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    path = "/openapi.json" if next(ids) % 10 == 0 else "/metrics/prometheus"
    await client.hold(get(path) * 200, reads=False)


@anonymous(lambda _limit: ACCOUNTS)
async def request_floods(client):
    requests = get("/api/v1/status", f"Authorization: Bearer {user_token(client.subject)}x") + get("/health")
    await client.repeat(lambda: requests * 100, 0.01)


@end_users(SESSIONS_PER_ACCOUNT)
async def idle_sessions(client):
    await client.repeat(lambda: websocket_message(PING), 2)


@end_users()
async def frame_floods(client):
    def frames():
        return (
            encode_operations(*[{"op": "ping", "id": 1}] * 500) + websocket_message(PING) * 500 + frame(CALL, "denied")
        )

    await client.repeat(frames, 0.01)


@end_users(SESSIONS_PER_ACCOUNT)
async def unfinished_messages(client):
    await client.hold(websocket_message(BINARY, bytes(250_000))[:-1])


@end_users(2)
async def unread_replies(client):
    await client.repeat(lambda: frame(CALL, "blob", b"500000"), 0.5, reads=False)


@end_users()
async def waiting_calls(client):
    queues = itertools.cycle(["slow", f"user:{client.subject}:calls"])
    await client.repeat(lambda: frame(CALL, next(queues), LARGE, WAIT), 0.1)


@end_users()
async def streams_without_credit(client):
    await client.repeat(lambda: b"".join(frame(CALL, "stream", flags=PART) for _ in range(32)), 2)


@end_users()
async def private_topics(client):
    queues = [f"user:{client.subject}:{number}" for number in range(128)]
    client.write(subscribe(queues, credit=0))
    await client.repeat(lambda: frame(PUBLISH, queues[next(ids) % len(queues)], LARGE), 0.2)


@end_users(4)
async def unread_room(client):
    client.write(subscribe(["room:lobby"] * 8, credit=1_000_000))
    await client.repeat(lambda: frame(PUBLISH, "room:lobby", LARGE), 2, reads=False)


async def main(url, name, connection_limit):
    url, loop = urlsplit(url), asyncio.get_running_loop()
    tls = ssl.create_default_context() if url.scheme == "https" else None
    attack, count = ATTACKS[name]
    starting = set(range(count(int(connection_limit))))
    # Thousands of simultaneous handshakes would time out before this process completes any.
    connecting = asyncio.Semaphore(32)

    def on_started(number):
        if starting == {number}:
            print("started", flush=True)
        starting.discard(number)

    async def run(number):
        # These sockets do not even start a TLS handshake.
        context = None if name == "silent_sockets" else tls
        while True:
            client = Client(f"{name}-{number % ACCOUNTS}", lambda: on_started(number))
            with suppress(OSError):
                async with connecting:
                    await loop.create_connection(lambda client=client: client, url.hostname, url.port, ssl=context)
                try:
                    await attack(client)
                finally:
                    client.transport.abort()
            on_started(number)
            await asyncio.sleep(0.5)

    await asyncio.gather(*map(run, list(starting)))


if __name__ == "__main__":
    # The clients that are checked need the CPU more.
    os.nice(5)
    asyncio.run(main(*sys.argv[1:]))
