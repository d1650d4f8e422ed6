"""Controls a library in another process, through lines of JSON, so that one test covers all libraries."""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from queue import Queue

from harness import wait_until
from servers import LONG

HERE = Path(__file__).parent
NODE = os.environ.get("QUEEN_TEST_NODE", "node")
LIBRARIES = {
    "asyncio": [sys.executable, HERE / "driver.py", "asyncio"],
    "threads": [sys.executable, HERE / "driver.py", "threads"],
    "javascript": [NODE, HERE / "driver.mjs"],
}


class RemoteError(Exception):
    """The message begins with the code of a QueenError, or with `invalid` for any other exception.

    The code of a permanent error follows the word `permanent`.
    """


class Writes(list):
    """Records chained calls of the methods of a transaction."""

    def __getattr__(self, method):
        return lambda *arguments, **options: Writes([*self, [method, arguments, options]])


@dataclass
class Method:
    client: "RemoteClient"
    name: str

    def __getattr__(self, name):
        return Method(self.client, f"{self.name}.{name}")

    def __call__(self, *arguments, **options):
        return self.begin(*arguments, **options).result(LONG)

    def begin(self, *arguments, **options):
        results = self.client.results
        results.append(Future())
        self.client.send(id=len(results) - 1, call=[self.name, arguments, options])
        return results[-1]


@dataclass
class RemoteJob:
    """A handler that runs until `finish`, even if it is cancelled."""

    client: "RemoteClient"
    id: int
    payload: object
    partition: str
    key: str
    attempt: int

    def finish(self, writes=(), error=None):
        self.client.send(finish=self.id, writes=writes, error=error)

    def is_cancelled(self):
        return self.id in self.client.cancelled


class RemoteClient:
    """Has the methods of SyncClient, and is inside `run()`. `work` takes no handler: see `next_job`."""

    def __init__(self, library, env):
        self.results, self.logs, self.cancelled, self.jobs = [], [], set(), Queue()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(LIBRARIES[library], env=os.environ | env, encoding="utf-8", **pipes)
        assert self.process.stdout.readline(), "the driver did not start"
        threading.Thread(target=self.read_events, daemon=True).start()

    def __getattr__(self, name):
        return Method(self, name)

    def send(self, **command):
        print(json.dumps(command), file=self.process.stdin, flush=True)

    def read_events(self):
        for line in self.process.stdout:
            match json.loads(line):
                case {"job": fields}:
                    self.jobs.put(RemoteJob(self, **fields))
                case {"cancelled": job_id}:
                    self.cancelled.add(job_id)
                case {"log": text}:
                    print(ascii(text[:1000]))
                    self.logs.append(text)
                case {"id": index, "error": text}:
                    self.results[index].set_exception(RemoteError(text))
                case {"id": index, "result": result}:
                    self.results[index].set_result(result)

    def next_job(self):
        """Waits until a handler starts."""
        return self.jobs.get(timeout=LONG)

    def expect_job(self, payload):
        job = self.next_job()
        assert job.payload == payload, f"expected the job {payload!r}, got {job.payload!r}"
        return job

    def wait_for_log(self, text):
        wait_until(lambda: any(text in line for line in self.logs))

    def kill(self):
        self.process.kill()
        self.process.wait()
