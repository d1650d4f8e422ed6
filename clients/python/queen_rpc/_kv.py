"""`Client.kv`: keys, counters and listings."""

from collections.abc import AsyncIterator
from typing import Any, NamedTuple

from ._locks import LOCK_TTL_S, Lock
from ._protocol import QueenError
from ._queues import Object, Routes
from ._request import API, TIMEOUT_S, Request, check_names, present
from ._transaction import incr_operation, put_if_version_operation, put_operation

PAGE_SIZE = 100
INCR_FAILURES = {"type": "its value is not a number", "limit": "the sum has too many digits"}


class Versioned(NamedTuple):
    value: Any
    version: int
    """0 if the key does not exist."""


class Entry(NamedTuple):
    key: str
    value: Any
    version: int


class KeyValueStore(Routes):
    """`Client.kv`. A `ttl` of None keeps a key forever. A write whose response is lost fails with "outcome_unknown"."""

    async def get(self, namespace: str, key: str, default: Any = None, *, timeout: float = TIMEOUT_S) -> Any:
        """Returns the committed value, or `default` if the key does not exist."""
        return (await self.get_with_version(namespace, key, default, timeout=timeout)).value

    async def get_with_version(
        self, namespace: str, key: str, default: Any = None, *, timeout: float = TIMEOUT_S
    ) -> Versioned:
        """Like `get`, but also returns the version to pass to `put_if_version`."""
        check_names(namespace=namespace, key=key)
        result = await self._read({"op": "get", "ns": namespace, "key": key}, timeout)
        return Versioned(result.get("value"), result["version"]) if result["found"] else Versioned(default, 0)

    async def list(
        self,
        namespace: str,
        prefix: str,
        *,
        after: str | None = None,
        page_size: int = PAGE_SIZE,
        timeout: float = TIMEOUT_S,
    ) -> AsyncIterator[Entry]:
        """Yields the keys that start with `prefix` and follow `after`, in byte order. The prefix must not be empty.

        It reads up to `page_size` (at most 1,000) at a time, each page within `timeout`.
        The pages are not one snapshot, but a key that exists throughout is yielded exactly once.
        """
        while True:
            entries, after = await self._page(namespace, prefix, after, page_size, timeout=timeout)
            for entry in entries:
                yield entry
            if after is None:
                return

    async def put(self, namespace: str, key: str, value: Any, *, ttl: float | None, timeout: float = TIMEOUT_S) -> None:
        await self._write(put_operation("put", namespace, key, value, ttl), timeout)

    async def put_if_absent(
        self, namespace: str, key: str, value: Any, *, ttl: float | None, timeout: float = TIMEOUT_S
    ) -> bool:
        """Returns whether the value was stored."""
        return bool((await self._write(put_operation("put_if_absent", namespace, key, value, ttl), timeout))["applied"])

    async def put_if_version(
        self, namespace: str, key: str, value: Any, *, version: int, ttl: float | None, timeout: float = TIMEOUT_S
    ) -> bool:
        """Stores the value only if the key still has `version`, or is absent if that is 0. Returns whether it has."""
        operation = put_if_version_operation(namespace, key, value, version, ttl)
        return bool((await self._write(operation, timeout))["applied"])

    async def incr(
        self,
        namespace: str,
        key: str,
        delta: float = 1,
        *,
        ttl: float | None,
        min: float | None = None,
        max: float | None = None,
        timeout: float = TIMEOUT_S,
    ) -> Any:
        """Adds to a counter and returns the sum, or changes nothing and returns None if that is beyond `min` or `max`.

        A counter starts at 0, and `ttl` applies only then. Fails with "kv_precondition" if the value is no number.
        """
        result = await self._write(incr_operation(namespace, key, delta, ttl, min, max), timeout)
        if result["applied"]:
            return result["value"]
        if result["reason"] == "limit" and (min, max) != (None, None):
            return None
        raise QueenError("kv_precondition", f"cannot add to {key!r}: {INCR_FAILURES[result['reason']]}")

    async def delete(self, namespace: str, key: str, *, timeout: float = TIMEOUT_S) -> bool:
        """Returns whether the key existed."""
        return bool((await self._write({"op": "delete", "ns": namespace, "key": key}, timeout))["applied"])

    def lock(
        self, name: str, *, ttl: float = LOCK_TTL_S, wait: float = 0, limit: int = 1, timeout: float = TIMEOUT_S
    ) -> Lock:
        """Returns a lock for one `async with` block, which acquires it, keeps renewing it, and releases it.

        Entering fails with "lock_held" if the lock is not free within `wait` seconds. It is not reentrant.
        With a `limit` above 1, it is a semaphore. `timeout` applies to each request.

        The lock expires `ttl` seconds after its last renewal. The block's task is then cancelled, and
        the block fails with "lock_lost".
        """
        return Lock(self._connection, name, ttl, wait, limit, timeout)

    async def _page(
        self, namespace: str, prefix: str, after: str | None, page_size: int, *, timeout: float = TIMEOUT_S
    ) -> tuple[tuple[Entry, ...], str | None]:
        check_names(namespace=namespace, prefix=prefix, **present(after=after))
        operation = {"op": "getPrefix", "ns": namespace, "prefix": prefix, "after": after, "limit": page_size}
        page = await self._read(operation, timeout)
        return tuple(Entry(row["key"], row["value"], row["version"]) for row in page["rows"]), page["nextAfter"]

    async def _read(self, operation: Object, timeout: float) -> Any:
        request = Request("POST", f"{API}/kv", [operation], is_idempotent=True)
        try:
            return (await self._connection().requests.send(request, timeout))["results"][0]
        except QueenError as error:
            vars(error)["_read"] = request  # Lets a worker wait for the store, instead of failing its job.
            raise

    async def _write(self, operation: Object, timeout: float) -> Any:
        check_names(namespace=operation["ns"], key=operation["key"])
        return (await self._connection().requests.send(Request("POST", f"{API}/kv", [operation]), timeout))["results"][
            0
        ]
