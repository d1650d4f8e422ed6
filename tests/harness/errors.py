"""The errors of this package. Neither is an `OSError`, so code that retries a connection does not hide them."""


class HarnessError(Exception):
    """A process, a wait or a request failed."""


class StatusError(HarnessError):
    """A request or a session's operation was rejected with the HTTP status `status`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
