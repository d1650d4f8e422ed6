"""HTTP without a library, for the clients that must stay on one broker."""

import asyncio
import json
import re

TENANT = "00000000-0000-0000-0000-000000000001"


class HttpError(Exception):
    def __init__(self, code):
        self.code = code


class Connection:
    """A minimal HTTP client for the routes below `prefix`. It repeats no request, and closes when cancelled."""

    def __init__(self, url, tenant=TENANT, prefix="ephemeral/"):
        self.address, self.streams = url.removeprefix("http://").split(":"), None
        self.tenant, self.prefix = tenant, prefix

    async def send(self, path, body=None):
        method, data = ("POST", json.dumps(body)) if body else ("GET", "")
        headers = f"host: soak\r\nx-queen-tenant: {self.tenant}\r\ncontent-length: {len(data)}"
        streams, self.streams = self.streams, None
        try:
            reader, writer = streams = streams or await asyncio.open_connection(*self.address)
            writer.write(f"{method} /api/v1/{self.prefix}{path} HTTP/1.1\r\n{headers}\r\n\r\n{data}".encode())
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            length = re.search(r"content-length: *(\d+)", head)
            content = json.loads(await reader.readexactly(int(length[1]) if length else 0) or "{}")
            self.streams = None if "connection: close" in head else streams
        except (OSError, EOFError):
            raise HttpError("disconnected") from None
        finally:
            if streams and not self.streams:
                streams[1].close()
        if (status := int(head.split()[1])) >= 300:
            raise HttpError(f"{status} {content.get('code')}: {content.get('error')}")
        return content

    async def push(self, queue, payload):
        await self.send("push", {"queue": queue, "messages": [{"payload": payload}]})

    async def pop(self, query):
        popped = await self.send(f"pop?{query}&wait=true&autoAck=true")
        return [message["payload"] for message in popped.get("messages", [])]
