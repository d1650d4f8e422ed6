"""An external PostgreSQL server that a script can stop and kill. QUEEN_PG_BIN is the directory of its programs."""

import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from .errors import HarnessError
from .wait import wait_until

USER = "queen"
# PostgreSQL does not run as root. A prefix may need root, so the user changes after it.
UNPRIVILEGED = ["setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups"]


class Postgres:
    """Creates `directory`, and logs to DIRECTORY.log. Call `create` or `follow` to start the server.

    It listens on `address`, or else on a Unix socket in the directory, and trusts every client.
    `prefix` is a command that executes its arguments in the same process, such as `nsenter`.
    """

    process: subprocess.Popen[bytes]

    def __init__(self, directory: Path, address: str = "", *, prefix: Sequence[str] = ()) -> None:
        self.directory = directory
        self.address = address
        self.host = address or str(directory)
        self.log = directory.with_suffix(".log")
        self._prefix = list(prefix)
        directory.mkdir(0o700)
        if os.getuid() == 0:
            shutil.chown(directory, "nobody")
            self._prefix += UNPRIVILEGED

    def settings(self) -> dict[str, str]:
        """The settings of a broker that uses this server."""
        return {"QUEEN_DURABLE": "on", "PG_HOST": self.host, "PG_USER": USER}

    def _spawn(self, program: str, *arguments: str | Path) -> subprocess.Popen[bytes]:
        command = [*self._prefix, Path(os.environ["QUEEN_PG_BIN"], program), *arguments]
        env = {"PATH": os.environ["PATH"], "PGDATA": str(self.directory)}
        env |= {"PGHOST": self.host, "PGUSER": USER, "PGDATABASE": "postgres"}
        with self.log.open("ab") as log:
            return subprocess.Popen(command, env=env, cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def run(self, program: str, *arguments: str | Path) -> None:
        """Runs a program such as `psql` or `pg_ctl` for this server. Raises `HarnessError` if it fails."""
        if self._spawn(program, *arguments).wait():
            raise HarnessError(f"{program} failed:\n{self.log.read_text()[-2000:]}")

    def create(self) -> None:
        """Starts the server with an empty database."""
        self.run("initdb", f"--username={USER}", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        (self.directory / "pg_hba.conf").write_text("local all all trust\nhost all,replication all all trust\n")
        self.start()

    def follow(self, primary: "Postgres") -> None:
        """Starts the server as a synchronous standby. Once promoted, it commits alone. Both need an `address`."""
        self.run("pg_basebackup", "-h", primary.address, "-D", self.directory, "-R", "--checkpoint=fast")
        self.start()
        primary.run("psql", "-c", "ALTER SYSTEM SET synchronous_standby_names = '*'")
        primary.run("pg_ctl", "reload")

    def start(self) -> None:
        """Returns once the server accepts connections."""

        def spawn_server() -> None:
            self.process = self._spawn("postgres", "-h", self.address, "-k", "" if self.address else self.directory)

        def is_ready() -> bool:
            # The server does not start until all processes of a killed one have exited.
            if self.process.poll() is not None:
                spawn_server()
            return self._spawn("pg_isready", "--quiet").wait() == 0

        spawn_server()
        try:
            wait_until(is_ready, "PostgreSQL accepts connections")
        except HarnessError as error:
            raise HarnessError(f"{error}:\n{self.log.read_text()[-2000:]}") from None

    def kill(self) -> None:
        """Kills all processes of the server at once, as a power failure would."""
        self.process.send_signal(signal.SIGSTOP)
        subprocess.run(["pkill", "-KILL", "--parent", str(self.process.pid)])
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        """Stops the server without a checkpoint, if it runs. It can be started again."""
        if hasattr(self, "process"):
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()
