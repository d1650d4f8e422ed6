#!/usr/bin/env python3
"""Builds a commit, fills its broker with data, and saves that as tests/formats/fixtures/NAME.

tests/broker/durable/formats.rs opens every fixture. Never replace one that a release has written.
"""

import argparse
import json
import shutil
import subprocess
from pathlib import Path

from formats import scenario
from formats.broker import Broker
from harness import temporary_directory

ROOT = Path(__file__).resolve().parent.parent


def build(commit, directory):
    sources = directory / "sources"
    sources.mkdir()
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "--extract", "--touch"], input=archive, cwd=sources, check=True)
    subprocess.check_call(["cargo", "build", "--locked", "--bin", "queen", "--target-dir", "target"], cwd=sources)
    return sources / "target/debug/queen"


def save(broker, fixture):
    """Copies the data of a running broker, which is the state after a crash."""
    dump = broker.run_tool("pg_dump", "--schema=queen", "--no-owner", "--inserts")
    # Only psql understands the commands that start with a backslash.
    lines = (line for line in dump.splitlines(keepends=True) if not line.startswith(("\\restrict", "\\unrestrict")))
    (fixture / "database.sql").write_text("".join(lines))
    # The tests replay it into an external database.
    ignored = shutil.ignore_patterns("lock", "spooled-for-embedded-database")
    shutil.copytree(broker.spool_dir, fixture / "spool", ignore=ignored)
    # The prototype has no command for backups.
    if broker.schema_version() > 0:
        subprocess.check_call([broker.program, "backup", fixture / "backup.dump"], env=broker.env)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("commit")
    parser.add_argument("--log-groups", default="1", help="the value of QUEEN_LOG_GROUPS (default: 1)")
    parser.add_argument("--executable", help="a build of the commit, if there is one already")
    arguments = parser.parse_args()
    fixture = ROOT / "tests/formats/fixtures" / arguments.name
    if fixture.exists():
        parser.error(f"{fixture} exists")

    settings = scenario.SETTINGS | scenario.TENANCY | {"QUEEN_LOG_GROUPS": arguments.log_groups}
    with temporary_directory() as directory:
        staged = directory / "fixture"
        staged.mkdir()
        with Broker(arguments.executable or build(arguments.commit, directory), directory, settings) as broker:
            broker.wait_for_database()
            checks = scenario.write(broker, scenario.TENANTS)
            save(broker, staged)
        # Keeps their SQL out of searches.
        subprocess.check_call(["gzip", "--no-name", *staged.glob("*.sql"), *staged.glob("*.dump")])
        lines = [{"commit": arguments.commit, "settings": settings}, *checks]
        (staged / "checks.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
        shutil.copytree(staged, fixture)
    print(f"wrote {len(checks)} checks to {fixture}")


if __name__ == "__main__":
    main()
