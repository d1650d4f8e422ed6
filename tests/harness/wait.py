"""Polling with a deadline."""

import os
import time
from collections.abc import Callable
from subprocess import Popen
from typing import Any, TypeVar

from .errors import HarnessError

T = TypeVar("T")

# The default limit of every wait.
TIMEOUT_S = float(os.environ.get("QUEEN_TEST_WAIT_SECONDS", 60))


def wait_until(
    condition: Callable[[], T | None],
    description: str = "the condition is met",
    *,
    process: Popen[Any] | None = None,
    timeout_s: float = TIMEOUT_S,
    interval_s: float = 0.02,
) -> T:
    """Returns the first true result of `condition`. `description` completes "waiting until".

    Raises `HarnessError` after `timeout_s`, or as soon as `process` has exited.
    """
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        if process and process.poll() is not None:
            raise HarnessError(f"{process.args!r} exited with status {process.returncode} before {description}")
        if time.monotonic() > deadline_s:
            raise HarnessError(f"timed out after {timeout_s:g} s waiting until {description}")
        time.sleep(interval_s)
    return result
