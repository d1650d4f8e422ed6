"""The HTTP API, with a connection for each thread."""

import json
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPResponse
from typing import Any, TypeVar
from urllib.parse import quote

from harness import Http, StatusError, wait_until
from job import LONG_S

T = TypeVar("T")

PAGE_ROWS = 1000
POLL_INTERVAL_S = 0.25


def poll(read: Callable[[], T], is_done: Callable[[T], bool]) -> T:
    """Returns the first value that is done, even a false one such as 0."""

    def read_if_done() -> tuple[T] | None:
        value = read()
        return (value,) if is_done(value) else None

    return wait_until(read_if_done, "the broker has finished", timeout_s=LONG_S / 2, interval_s=POLL_INTERVAL_S)[0]


def event_payloads(response: HTTPResponse) -> Iterator[Any]:
    for line in response:
        if line.startswith(b"data: ") and "payload" in (data := json.loads(line[6:])):
            yield data["payload"]


class Api(threading.local):
    """A path is relative to /api/v1, unless it starts with a slash."""

    def __init__(self, url: str) -> None:
        self._http = Http(url, timeout_s=LONG_S, keep_alive=True)

    def get(self, path: str) -> Any:
        return self.send("GET", path)

    def post(self, path: str, body: object) -> Any:
        return self.send("POST", path, body)

    def send(self, method: str, path: str, body: object = None, headers: Mapping[str, str] | None = None) -> Any:
        return self._http.call(method, path, encode(body), headers)

    def pages(self, path: str, field: str) -> list[Any]:
        """Returns all rows of a listing. `path` must end where a parameter can follow."""
        rows = []
        position = ""
        while True:
            page = self.get(f"{path}limit={PAGE_ROWS}{position}")
            rows += page[field]
            if not (after := page.get("nextAfter") or page.get("next")):
                return rows
            position = f"&after={quote(str(after))}"

    def offset_pages(self, path: str, select: Callable[[Any], list[Any]]) -> list[Any]:
        rows: list[Any] = []
        while page := select(self.get(f"{path}limit={PAGE_ROWS}&offset={len(rows)}")):
            rows += page
            if len(page) < PAGE_ROWS:
                break
        return rows

    @contextmanager
    def events(self, method: str, path: str, body: object = None) -> Iterator[HTTPResponse]:
        http = Http(self._http.url, {"Accept": "text/event-stream"}, timeout_s=LONG_S)
        with closing(http.send(method, path, encode(body))) as connection, connection.getresponse() as response:
            if response.status >= 300:
                raise StatusError(response.status, f"{method} {path}: {response.status} {response.read().decode()}")
            yield response


def encode(body: object) -> bytes | None:
    return None if body is None else json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
