"""A plain HTTP client, with a connection for each thread."""

import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import Any, TypeVar
from urllib.parse import quote, urlsplit

from job import LONG_S

T = TypeVar("T")

PAGE_ROWS = 1000
POLL_INTERVAL_S = 0.25


def poll(read: Callable[[], T], is_done: Callable[[T], bool]) -> T:
    """Returns the first value that is done, or the last before the deadline."""
    deadline_s = time.monotonic() + LONG_S / 2
    while not is_done(value := read()) and time.monotonic() < deadline_s:
        time.sleep(POLL_INTERVAL_S)
    return value


def event_payloads(response: HTTPResponse) -> Iterator[Any]:
    for line in response:
        if line.startswith(b"data: ") and "payload" in (data := json.loads(line[6:])):
            yield data["payload"]


class Api(threading.local):
    """A path is relative to /api/v1, unless it starts with a slash."""

    def __init__(self, url: str) -> None:
        self._address = urlsplit(url).netloc
        self._connection = HTTPConnection(self._address, timeout=LONG_S)

    def get(self, path: str) -> Any:
        return self.send("GET", path)

    def post(self, path: str, body: object) -> Any:
        return self.send("POST", path, body)

    def send(self, method: str, path: str, body: object = None, headers: Mapping[str, str] | None = None) -> Any:
        text = request(self._connection, method, path, body, headers or {}).read()
        return json.loads(text) if text else None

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
        with closing(HTTPConnection(self._address, timeout=LONG_S)) as connection:
            with request(connection, method, path, body, {"Accept": "text/event-stream"}) as response:
                yield response


def request(
    connection: HTTPConnection, method: str, path: str, body: object, headers: Mapping[str, str]
) -> HTTPResponse:
    content = None if body is None else json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
    connection.request(method, path if path.startswith("/") else f"/api/v1/{path}", content, headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise OSError(f"{method} {path}: {response.status} {response.read().decode()}")
    return response
