"""Runs each feature through each interface at two sizes, a factor of ten apart, and prints the worst rows first."""

import argparse
import re
import signal
import sys
from pathlib import Path

from broker import broker_template
from client_process import ClientProcess, Command
from features import FEATURES
from harness import HarnessError
from measurement import Bench, Result
from report import ROOT
from systems import TARGET, build, prepare_clients
from table import format_table

HERE = Path(__file__).resolve().parent


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__, epilog=f"Features: {', '.join(FEATURES)}.")
    parser.add_argument("--broker", type=Path, help="also the command line (default: build one)")
    parser.add_argument("--rust-client", type=Path, help="an executable of queen-scale (default: build one)")
    parser.add_argument(
        "--rows",
        default="",
        metavar="REGEX",
        help="only the matches of FEATURE/INTERFACE, where the latter is http, cli, python, sync, javascript or rust",
    )
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--factor", type=float, default=1, help="multiplies all sizes (default: 1)")
    size.add_argument("--tiny", action="store_true", help="only check that the rows work, on debug builds")
    parser.add_argument("--seed", type=int, default=1, help="of the input (default: 1)")
    return parser.parse_args()


def build_program(package: str, name: str, is_tiny: bool) -> Path:
    return Path(build(ROOT, TARGET, name, "--locked", "--package", package, profile="dev" if is_tiny else "release"))


def client_commands(broker: Path, rust_client: Path) -> dict[str, Command]:
    python = prepare_clients(ROOT, ["Python", "JavaScript"], None, False)["Python"][0]
    return {
        "http": [python, "-B", HERE / "http_rows.py"],
        "cli": [python, "-B", HERE / "cli_rows.py", broker],
        "python": [python, "-B", HERE / "python_rows.py"],
        "sync": [python, "-B", HERE / "sync_rows.py"],
        "javascript": ["node", HERE / "javascript_rows.js"],
        "rust": [rust_client],
        "peer": [python, "-B", HERE / "peers.py"],
    }


def select_rows(commands: dict[str, Command], pattern: str) -> list[tuple[str, str]]:
    """Asks each client which features it has."""
    rows = []
    for interface, command in commands.items():
        if interface != "peer":
            with ClientProcess(command) as client:
                rows += [(feature, interface) for feature in client.features]
    if unknown := {feature for feature, _ in rows} ^ FEATURES.keys():
        raise HarnessError(f"either missing from features.py, or in no client: {', '.join(sorted(unknown))}")
    rows.sort(key=lambda row: list(FEATURES).index(row[0]))
    return [row for row in rows if re.search(pattern, "/".join(row))]


def main() -> None:
    options = parse_options()
    # Exit through the code that stops the broker.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    broker = (options.broker or build_program("queen-broker", "queen", options.tiny)).resolve()
    rust_client = (options.rust_client or build_program("queen-scale", "scale-client", options.tiny)).resolve()
    commands = client_commands(broker, rust_client)
    rows = select_rows(commands, options.rows)
    if not rows:
        raise HarnessError("no row matches --rows")
    results: list[Result] = []
    failures = []
    with broker_template(broker) as template:
        bench = Bench(template, commands, options.seed, 0 if options.tiny else options.factor)
        for number, (feature, interface) in enumerate(rows, 1):
            print(f"[{number}/{len(rows)}] {feature}/{interface}", end=" ", file=sys.stderr, flush=True)
            try:
                results.append(bench.measure(feature, interface))
                print(f"{results[-1].large.item_us:,.1f} µs, {results[-1].growth:.1f} times", file=sys.stderr)
            except (HarnessError, OSError) as error:
                print(f"failed: {error}", file=sys.stderr)
                failures.append(f"{feature}/{interface}")
    print(format_table(results))
    if failures:
        raise HarnessError(f"failed: {', '.join(failures)}")


if __name__ == "__main__":
    try:
        main()
    except HarnessError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
