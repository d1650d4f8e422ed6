"""Lets the jobs of a worker share requests for their acks."""

import asyncio

# Keeps a request with the longest names below 1 MiB, which is a common limit of proxies.
ACKS_PER_REQUEST_MAX = 256


class SharedAcks:
    """Has one request in progress. The acks that arrive meanwhile form the next, so a lone ack does not wait."""

    def __init__(self, send_request):
        """`send_request(acks)` returns a result for each ack."""
        self._send_request = send_request
        self._unsent = []  # Each ack, with the future of its result.
        self._task = None

    async def send(self, ack):
        """Returns the result of this ack, or raises the error of its request."""
        future = asyncio.get_running_loop().create_future()
        self._unsent.append((ack, future))
        if not self._task or self._task.done():
            self._task = asyncio.create_task(self._send_unsent())
        return await future

    async def _send_unsent(self):
        while self._unsent:
            acks, futures = zip(*self._unsent[:ACKS_PER_REQUEST_MAX])
            del self._unsent[:ACKS_PER_REQUEST_MAX]
            try:
                for future, result in zip(futures, await self._send_request(acks), strict=True):
                    if not future.done():
                        future.set_result(result)
            except Exception as error:
                for future in futures:
                    if not future.done():
                        future.set_exception(error)
