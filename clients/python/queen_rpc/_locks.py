"""A lock that is held for one block.

A task of the lock's own acquires, renews and releases it, so a cancellation never interrupts a request.
Each lock has a random owner, by which the broker recognizes a repeated request.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from math import ceil, inf
from time import monotonic
from typing import Any
from uuid import uuid4

from ._block_exit import block_exit, watch_block
from ._connection import LOCK_EXIT_TIMEOUT_S
from ._lock_blocks import LockBlock
from ._protocol import QueenError, clamp, fail, log
from ._request import API, RETRY_CODES, Request, name_text
from ._timers import backoff_s, with_timeout
from ._transaction import Commit, Transaction, writes_of

LOCK_TTL_S = 30
RENEWALS_PER_TTL = 3


class Lock:
    """See `KeyValueStore.lock`."""

    token: int
    """A fencing token for other systems. It is higher for each later holder of the slot."""
    slot: int
    """Which of the `limit` slots this is, from 0."""

    def __init__(
        self, get_connection: Callable[[], Any], name: str, ttl: float, wait: float, limit: int, timeout: float
    ):
        if ttl is None or not 0 < ttl < inf:
            raise ValueError("ttl must be positive and finite, so that the lock of a crashed process expires")
        self._get_connection = get_connection
        self._name = name_text("name", name)
        self._ttl = ceil(ttl)
        self._wait = max(0, wait)
        self._limit = limit
        self._timeout = clamp(timeout)
        self._owner = uuid4().hex
        self._grant: Any = None  # The latest. Each renewal changes its token.
        self._may_be_held = False  # Whether an acquire has an unknown outcome.
        self._expires_at = inf  # Counted from before the request, so it is never after the broker's time.
        self._is_used = self._has_ended = self._is_lost = self._has_cancelled_block = False
        self._block: asyncio.Task[Any] | None = None
        self._extent: LockBlock | None = None

    @property
    def lost(self) -> bool:
        """Whether the lock may have passed to another holder before the end of the block."""
        if not self._has_ended and monotonic() >= self._expires_at:
            self._is_lost = True
        return self._is_lost

    async def commit(self, transaction: Transaction, *, timeout: float | None = None) -> bool:
        """Like `Client.commit`, but applies nothing and fails with "lock_lost" unless the lock is still held."""
        writes = writes_of(transaction)
        deadline = monotonic() + (self._timeout if timeout is None else clamp(timeout))
        if not self._grant:
            raise RuntimeError("commit only inside the block of the lock")
        guard = self._grant["guard"]
        while True:
            commit = Commit([{"op": "kv", "operation": guard}, *writes])
            response = await self._get_connection().requests.send(commit, deadline - monotonic())
            if commit.may_have_run or response.get("failedIndex") != commit.marker_indexes.stop:
                return bool(commit.is_applied(response))
            match response.get("value"):
                case {"owner": self._owner}:  # A renewal has overtaken the commit.
                    guard = guard | {"expect": response["version"]}
                case _:
                    self._is_lost = True
                    raise self._lost_error()

    async def __aenter__(self) -> "Lock":
        await self._enter(watch_block(self))
        self._begin()
        self._block = asyncio.current_task()
        return self

    @block_exit
    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._end()
        # Python 3.10 does not count the cancellations of a task.
        is_only_canceller = self._has_cancelled_block and getattr(self._block, "uncancel", int)() == 0
        await self._leave()
        if self._is_lost and (error is None or (is_only_canceller and isinstance(error, asyncio.CancelledError))):
            raise self._lost_error()

    async def _enter(self, get_open_block: Callable[[], object]) -> None:
        """`get_open_block` returns None once the block has ended, even if `_leave` was never called."""
        if self._is_used:
            raise RuntimeError("a lock is for one block; call kv.lock again")
        self._connection = self._get_connection()
        self._is_used = True
        self._get_open_block = get_open_block
        self._ended = asyncio.Event()
        self._acquired = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run())
        self._connection.lock_tasks.add(self._task)
        self._task.add_done_callback(self._connection.lock_tasks.discard)
        try:
            await self._acquired
        except BaseException:
            self._stop()
            raise

    def _begin(self) -> None:
        """Runs in the task or thread of the block, when that starts."""
        self._extent = LockBlock(self._name)

    def _end(self) -> None:
        """Runs in the thread of the block, when that ends. After an interruption there, `_sleep` calls it."""
        if self._extent:
            self._extent.is_open = False
        self._is_lost = self.lost
        self._has_ended = True

    def _stop(self) -> None:
        self._ended.set()
        if not self._task.done():
            self._connection.writes.add(self)  # `Client.close` waits for the release.

    async def _leave(self) -> None:
        if self._is_used:
            self._stop()
            await asyncio.wait([self._task], timeout=self._timeout)

    def _lost_error(self) -> QueenError:
        message = f"the lock {self._name!r} may have expired before the end of its block"
        return QueenError("lock_lost", f"{message}; its ttl must outlast outages and a blocked event loop")

    async def _run(self) -> None:
        try:
            try:
                await self._acquire_and_hold()
                await self._release()
            except asyncio.CancelledError:
                await self._release_at_exit()
                raise
        except QueenError as error:
            log.warning("cannot release the lock %r, which expires within %d s: %s", self._name, self._ttl, error)
        finally:
            self._acquired.cancel()
            self._connection.writes.discard(self)

    async def _acquire_and_hold(self) -> None:
        try:
            await self._acquire()
        except Exception as error:
            if not self._acquired.done():
                self._acquired.set_exception(error)
        else:
            await self._hold()

    async def _acquire(self) -> None:
        deadline = monotonic() + self._wait
        for attempt in count(1):
            try:
                if await self._acquire_full_ttl():
                    return
                failure = QueenError("lock_held", f"the lock {self._name!r} is held; pass a longer `wait`")
            except QueenError as error:
                if error.code not in RETRY_CODES:
                    raise
                failure = error
            if monotonic() >= deadline or not await self._sleep(min(backoff_s(attempt), deadline - monotonic())):
                raise failure

    async def _acquire_full_ttl(self) -> bool:
        sent_at = monotonic()
        await self._try_acquire()
        if not self._grant:
            return False
        # The grant of an earlier or a slow request may have little time left.
        if not self._grant.get("already") and monotonic() - sent_at < self._ttl / RENEWALS_PER_TTL:
            self._expires_at = sent_at + self._ttl
        elif not await self._renew(self._timeout):
            self._grant = None
        return bool(self._grant)

    async def _try_acquire(self) -> None:
        try:
            result = await self._send(self._request("acquire", ttlSeconds=self._ttl, limit=self._limit), self._timeout)
        except (QueenError, asyncio.CancelledError) as error:
            self._may_be_held |= not isinstance(error, QueenError) or error.code == "outcome_unknown"
            raise
        self._grant, self._may_be_held = result if result["acquired"] else None, False

    async def _hold(self) -> None:
        """Lets the block start, and renews the lock until the block has ended."""
        self.token, self.slot = self._grant["token"], self._grant["slot"]
        if self.lost:
            fail(self._acquired, self._lost_error())
            return
        if not self._acquired.done():
            self._acquired.set_result(None)
        failures = 0
        while not self.lost:
            left = self._expires_at - monotonic()
            delay = backoff_s(failures) if failures else left - self._ttl * (1 - 1 / RENEWALS_PER_TTL)
            if not await self._sleep(min(delay, left)):
                return
            try:
                if self.lost or not await self._renew(min(self._timeout, self._expires_at - monotonic())):
                    self._is_lost |= not self._has_ended
                    break
                failures = 0
            except QueenError:
                failures += 1
        if self._block and not self._has_ended:
            self._has_cancelled_block = self._block.cancel()
        while await self._sleep(self._ttl):
            pass

    async def _renew(self, timeout: float) -> bool:
        sent_at = monotonic()
        request = self._request("renew", ttlSeconds=self._ttl, **self._permit())
        [result] = (await self._connection.renewals.send(request, timeout))["results"]
        if result["renewed"]:
            self._grant, self._expires_at = result, sent_at + self._ttl
        return bool(result["renewed"])

    async def _release(self) -> None:
        """A lost response hides the current token, which a repeated acquire returns."""
        if self._may_be_held:
            await self._try_acquire()
        while self._grant:
            request = self._request("release", **self._permit())
            result = await self._send(request, self._timeout)
            if result["released"]:
                return
            if all(holder["owner"] != self._owner for holder in result["holders"]):
                # The key was deleted, or this clock has paused, unless the release itself was repeated or late.
                self._is_lost |= not request.may_have_run and monotonic() < self._expires_at
                return
            await self._try_acquire()

    async def _release_at_exit(self) -> None:
        """The end of `asyncio.run` cancels this task together with that of the block."""
        if not self._connection.closed_error and not await self._sleep(LOCK_EXIT_TIMEOUT_S):
            self._expires_at = -inf  # An interrupted release may have run, so a missing lock shows no loss.
            await self._release()

    def _permit(self) -> dict[str, int]:
        return {"token": self._grant["token"], "slot": self._grant["slot"]}

    async def _sleep(self, seconds: float) -> bool:
        """Returns False, without further delay, once the block has ended."""
        with suppress(asyncio.TimeoutError):
            await with_timeout(self._ended.wait(), seconds)
        if not self._ended.is_set() and (self._has_ended or self._get_open_block() is None):
            self._end()
            self._stop()
        return not self._ended.is_set()

    def _request(self, op: str, **fields: int) -> Request:
        operation = {"op": op, "name": self._name, "owner": self._owner, **fields}
        return Request("POST", f"{API}/locks", [operation], is_idempotent=True)

    async def _send(self, request: Request, timeout: float) -> Any:
        return (await self._connection.requests.send(request, timeout))["results"][0]
