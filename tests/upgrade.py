#!/usr/bin/env python3
"""Fills a data directory with an old broker, and checks that a new broker serves all of it.

If the schema allows it, the old broker must then serve what the new one has written.

Usage: tests/upgrade.py OLD_EXECUTABLE NEW_EXECUTABLE

CI has no old executable, so it opens the fixtures in tests/formats instead.
"""

import re
import signal
import subprocess
import sys
from contextlib import suppress

from formats import scenario
from formats.broker import Broker, Client, has_fields
from harness import TIMEOUT_S, HarnessError, temporary_directory, wait_until


def run_check(broker, check):
    client = Client(broker, check["tenant"])
    response = None

    def is_expected():
        nonlocal response
        response = client.request(check["method"], check["path"], check["body"]).json()
        return has_fields(response, check["expected"])

    with suppress(HarnessError):
        wait_until(is_expected, timeout_s=TIMEOUT_S if check.get("poll") else 0)
    assert has_fields(response, check["expected"]), f"{check} got {response}"
    if "token_above" in check:
        assert response["results"][0]["token"] > check["token_above"], "fencing tokens must increase"


def release_key(release):
    return [int(number) for number in re.findall(r"\d+", release)[:3]]


def upgrade(executables, directory, tenants, settings, stop_signal):
    """Returns whether the first executable may use the schema of the second."""
    old_executable, new_executable = executables
    with Broker(old_executable, directory, settings) as old:
        old.wait_for_database()
        old_version = old.schema_version()
        checks = scenario.write(old, tenants)
        old.process.send_signal(stop_signal)
        old.process.wait()

    with Broker(new_executable, directory, settings) as new:
        new.wait_for_database()
        new_version = new.schema_version()
        required = new.query(f"SELECT oldest_release FROM queen.schema_version WHERE version > {old_version}").split()
        for check in checks:
            run_check(new, check)
        assert " ERROR " not in new.log.read_text(), "the new broker logged an error"

    old_release = release_key(subprocess.check_output([old_executable, "--version"], text=True))
    can_go_back = all(release_key(release) <= old_release for release in required)
    with Broker(old_executable, directory, settings) as old:
        if can_go_back:
            old.wait_for_database()
        else:
            wait_until(lambda: "is newer than" in old.log.read_text(), "the old broker refuses the schema")
    print(f"schema version {old_version} to {new_version} after {stop_signal.name}: {len(checks)} checks passed")
    return can_go_back


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    tenancy = scenario.TENANCY | {"QUEEN_LOG_GROUPS": "2"}
    for tenants, settings, stop_signal in [([None], {}, signal.SIGTERM), (scenario.TENANTS, tenancy, signal.SIGKILL)]:
        for executables in [sys.argv[1:], reversed(sys.argv[1:])]:
            with temporary_directory() as directory:
                if not upgrade(executables, directory, tenants, scenario.SETTINGS | settings, stop_signal):
                    break


if __name__ == "__main__":
    main()
