"""Lets the jobs without writes share requests for their acks."""

import asyncio
from contextlib import suppress

from ._http import API, Request

# Keeps a request with the longest names below 1 MiB, which is a common limit of proxies.
ACKS_PER_REQUEST_MAX = 256


class SharedAcks:
    """Has one request in progress. The acks that arrive meanwhile form the next, so a lone ack does not wait.

    It only completes jobs, because the broker treats several failures in one request as a failed batch.
    """

    def __init__(self, send):
        self._send = send
        self._unsent = []  # Each ack, with the future of its outcome.
        self._task = None

    async def complete(self, ack):
        """Returns whether the ack has succeeded, and whether an attempt with an unknown outcome was made.

        An error of the request is not raised, because it may have been caused by another ack.
        """
        outcome = asyncio.get_running_loop().create_future()
        self._unsent.append((ack, outcome))
        if not self._task or self._task.done():
            self._task = asyncio.create_task(self._send_unsent())
        return await outcome

    async def _send_unsent(self):
        while self._unsent:
            acks, outcomes = zip(*self._unsent[:ACKS_PER_REQUEST_MAX])
            del self._unsent[:ACKS_PER_REQUEST_MAX]
            request = Request("POST", f"{API}/ack/batch", {"acknowledgments": acks}, is_idempotent=True)
            accepted = set()
            with suppress(Exception):
                # This includes a no-op: the lease is still held, and an earlier attempt has completed the job.
                accepted = {result["index"] for result in await self._send(request) if result["success"]}
            for index, outcome in enumerate(outcomes):
                if not outcome.cancelled():
                    outcome.set_result((index in accepted, request.may_have_run))
