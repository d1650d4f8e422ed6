"""Starts and stops a broker."""

import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import DEVNULL, Popen
from typing import Any, TypeVar
from urllib.parse import quote

from .errors import HarnessError
from .host import HOST, temporary_directory, terminate
from .http import Http
from .tls import create_certificate
from .wait import TIMEOUT_S, wait_until

B = TypeVar("B", bound="Broker")

# A small broker that shares its host with others.
DEFAULTS = {"PORT": 0, "QUEEN_BIND_ADDR": HOST, "QUEEN_DURABLE": "off", "QUEEN_SHARDS": 1, "QUEEN_PIN": "off"}
INHERITED = ("PATH", "QUEEN_PG_BIN", "LLVM_PROFILE_FILE")
# For starting, which is slow under Valgrind, and for stopping, which waits up to 70 s for calls.
PROCESS_TIMEOUT_S = 2 * TIMEOUT_S


class Broker:
    """A `with` block starts the broker and closes it. If the block fails, the end of the log is printed.

    `settings` are environment variables, which override `DEFAULTS`. `None` selects the broker's own default.
    `prefix` is a command that executes its arguments in the same process, such as `taskset`, `nsenter` or `valgrind`.
    `log` is the file to which the output is appended, by default in the temporary `directory`.
    `has_tls` creates a certificate in that directory, and the context `tls` trusts it.
    `options` are those of `Popen`. With `stderr=None`, the broker logs to the standard error of this process.
    """

    process: Popen[bytes]

    def __init__(
        self,
        program: str | Path,
        settings: Mapping[str, object] | None = None,
        *,
        prefix: Sequence[object] = (),
        log: Path | None = None,
        has_tls: bool = False,
        **options: Any,
    ) -> None:
        self.program = program
        self.prefix = prefix
        self._options = options
        self._cleanup = ExitStack()
        self.directory = self._cleanup.enter_context(temporary_directory())
        self.log = log or self.directory / "log"
        self.tls = create_certificate(self.directory) if has_tls else None
        self._ready_file = self.directory / "url"

        env: dict[str, object] = {name: os.environ.get(name) for name in INHERITED}
        env |= DEFAULTS | {"QUEEN_READY_FILE": self._ready_file, "QUEEN_DATA_DIR": self.directory / "data"}
        if has_tls:
            env |= {"QUEEN_TLS_CERT": self.directory / "cert.pem", "QUEEN_TLS_KEY": self.directory / "key.pem"}
        env |= settings or {}
        # The next start uses any changes to this, to `program` and to `prefix`.
        self.env = {name: str(value) for name, value in env.items() if value is not None}
        # If the kernel chooses the port, it is 0 until `start` returns.
        self.port = int(self.env["PORT"])

    @property
    def url(self) -> str:
        scheme = "https" if "QUEEN_TLS_CERT" in self.env else "http"
        return f"{scheme}://{self.env.get('QUEEN_BIND_ADDR', HOST)}:{self.port}"

    @property
    def http(self) -> Http:
        """A client without a token."""
        return Http(self.url, tls=self.tls)

    def __enter__(self: B) -> B:
        try:
            self.start()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if isinstance(error, Exception) and self.log.exists() and (text := self.log.read_text()):
                print(f"The log of the broker ends with:\n{text[-4000:]}", file=sys.stderr)
        finally:
            self.close()

    def spawn(self) -> None:
        """Starts the process, and does not wait."""
        self._ready_file.write_text("")
        command = [str(word) for word in (*self.prefix, self.program)]
        with self.log.open("ab") as log:
            options: dict[str, Any] = {"stdin": DEVNULL, "stdout": log, "stderr": log} | self._options
            self.process = Popen(command, env=self.env, **options)

    def start(self) -> None:
        """Returns once the broker accepts connections. It opens none itself, so the broker's counters stay at zero."""

        def read_url() -> str | None:
            text = self._ready_file.read_text()
            return text if text.endswith("\n") else None

        self.spawn()
        url = wait_until(read_url, "the broker listens", process=self.process, timeout_s=PROCESS_TIMEOUT_S)
        self.port = int(url.rpartition(":")[2])

    def wait_for_database(self) -> None:
        """A broker listens before it has connected to PostgreSQL."""

        def has_database() -> bool:
            health = self.http.probe("/health")
            return health is not None and health.json().get("database") == "connected"

        wait_until(has_database, "the broker has a database", process=self.process, timeout_s=PROCESS_TIMEOUT_S)

    def wait_until_ready(self) -> None:
        """Waits for the database if there is one, and for /readyz."""
        if self.env.get("QUEEN_DURABLE") != "off":
            self.wait_for_database()
        wait_until(lambda: self.http.probe("/readyz"), "the broker is ready", process=self.process)

    def database_url(self) -> str:
        """The URL of the embedded PostgreSQL, once that runs."""
        sockets = Path(self.env["QUEEN_DATA_DIR"], "socket-dir").read_text().strip()
        return f"postgres://queen@{quote(sockets, safe='')}/postgres"

    @contextmanager
    def frozen(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Sends SIGTERM. Raises `HarnessError` unless the broker exits with status 0 in time."""
        if status := terminate(self.process, PROCESS_TIMEOUT_S):
            raise HarnessError(f"the broker exited with status {status}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def close(self, timeout_s: float = PROCESS_TIMEOUT_S) -> None:
        """Ends the process if it still runs, and removes `directory`."""
        with self._cleanup:
            if hasattr(self, "process"):
                # A killed broker would leave its embedded PostgreSQL running. Any other need not wait for its calls.
                terminate(self.process, 0 if self.env.get("QUEEN_DURABLE") == "off" else timeout_s)
