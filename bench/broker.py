"""Starts a broker for the benchmark scripts."""

import contextlib
import re
import subprocess


@contextlib.contextmanager
def running(binary, *flags, data_dir=None, **popen_options):
    """Yields the broker's port and process id. It has a database only with a `data_dir`."""
    command = [binary, "--port=0", f"--data-dir={data_dir}" if data_dir else "--durable=off", "--log=info", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **popen_options) as broker:
        try:
            listening = next(line for line in broker.stdout if "is listening" in line)
            yield int(re.search(r"127\.0\.0\.1:(\d+)", listening)[1]), broker.pid
        finally:
            broker.terminate()
            broker.communicate()
