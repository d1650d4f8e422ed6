"""Runs the examples of a README in the current directory, and compares their output.

Usage: readme.py README BROKER_URL BROKER_EXECUTABLE

Examples follow the rules of tests/broker/clients/docs.rs, but use the installed libraries.
"""

import atexit
import os
import re
import subprocess
import sys
from pathlib import Path

from harness import Http, wait_until

# The file to write, and the command that runs it.
RUNNERS = {
    "js": ("example.mjs", ["node", "example.mjs"]),
    "python": ("example.py", [".venv/bin/python", "-I", "example.py"]),
    "rust": ("src/main.rs", ["cargo", "run", "--quiet"]),
    "sh": ("example.sh", ["bash", "-euo", "pipefail", "example.sh"]),
}
# A background job would keep the script's output open.
STOP_JOBS = "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n"


def examples(page):
    """Yields language, code and output. A worker has no output. Shell examples form one script."""
    blocks = iter(re.findall(r"```(\w*)\n(.*?)```", page, re.DOTALL))
    script = script_output = ""
    for language, code in blocks:
        if language == "sh" and "curl " in code:
            script += code
            script_output += next(blocks)[1]
        elif language in ("js", "python", "rust"):
            yield language, code, None if "client.run()" in code else next(blocks)[1]
    if script:
        yield "sh", STOP_JOBS + script, script_output


def output_matches(expected, actual):
    parts = "".join(expected.split()).split("...")
    return re.fullmatch(".*".join(map(re.escape, parts)), "".join(actual.split()))


def start_worker(command, url, queue):
    worker = subprocess.Popen(command)
    atexit.register(worker.wait)
    atexit.register(worker.terminate)

    def has_members():
        return Http(url).request("GET", f"ephemeral/queues/{queue}/members").json().get("members")

    # The limit allows for `cargo run`, which may have to compile the library.
    wait_until(has_members, f"{queue} has a worker", process=worker, timeout_s=3600, interval_s=0.2)


def main(readme, url, executable):
    found = list(examples(Path(readme).read_text(encoding="utf-8")))
    if not found:
        sys.exit(f"{readme} has no example")
    os.environ["QUEEN_URL"] = url
    for language, code, expected in found:
        file, command = RUNNERS[language]
        source = code.replace("http://127.0.0.1:6632", url).replace("target/release/queen", executable)
        Path(file).write_text(source, encoding="utf-8")
        if expected is None:
            start_worker(command, url, re.search(r'serve\("(.*?)"', code)[1])
            continue
        actual = subprocess.check_output(command, text=True, timeout=900)
        if not output_matches(expected, actual):
            sys.exit(f"{readme}:\n{code}expected:\n{expected}actual:\n{actual}")
        print(f"passed: {language} in {readme}")


main(*sys.argv[1:])
