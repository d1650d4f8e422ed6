"""Lets the jobs of a worker share requests for their acks."""

# Keeps a request with the longest names below 1 MiB, which is a common limit of proxies.
ACKS_PER_REQUEST_MAX = 256


class SharedAcks:
    """Has one request in progress. The acks that arrive meanwhile form the next, so a lone ack does not wait."""

    def __init__(self, loop, send_request):
        """`send_request(acks)` is async, and handles its own errors."""
        self._loop = loop
        self._send_request = send_request
        self._unsent = []
        self._added = None  # The future for which `run` waits.

    def add(self, ack):
        self._unsent.append(ack)
        if added := self._added:
            self._added = None
            if not added.done():
                added.set_result(None)

    async def run(self):
        while True:
            if not self._unsent:
                self._added = self._loop.create_future()
                await self._added
            acks = self._unsent[:ACKS_PER_REQUEST_MAX]
            del self._unsent[:ACKS_PER_REQUEST_MAX]
            await self._send_request(acks)
