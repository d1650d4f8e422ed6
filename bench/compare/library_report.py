"""The tables of the part `libraries`, and its sentence in the README."""

from typing import Any

from result_rows import (
    CALLS_ALONE,
    TRANSFERRED,
    Row,
    advantage,
    describe_ratio,
    group,
    markdown,
    number,
    quantity,
    select,
    verdict,
)

SECTION = "docs/reference/benchmarks.md#ephemeral-queues-through-the-libraries"
NO_RESULTS = "No run is published yet. To measure these rows, run `bash bench/compare/run.sh --parts libraries`."
# One call is in progress at a time, so a rare stall delays too few calls to show in the p99.
LONGEST = "longest, us"
# By the directory of the executable.
BUILDS = {"tuned": "the tuned build", "release": "the plain build", "debug": "a debug build"}


def names(row: Row) -> tuple[str, str]:
    """Returns the library and the load."""
    library, _, load = row["workload"].partition(": ")
    return library, load


def marked_ratio(row: Row) -> str:
    return describe_ratio(row) + (" †" if row["is_older"] else "")


def rates_table(rows: list[Row]) -> str:
    """Has a column per library. A cell has the ratio, in bold if queen is ahead, and both rates."""
    cells: dict[str, dict[str, str]] = {}
    for row in rows:
        library, load = names(row)
        ratio = f"**{marked_ratio(row)}**" if verdict(row) == "ahead" else marked_ratio(row)
        cells.setdefault(load, {})[library] = f"{ratio}<br>{number(row['queen'])} / {number(row['other'])}"
    libraries = list(dict.fromkeys(names(row)[0] for row in rows))
    lines = [[load[0].upper() + load[1:], *(own.get(name, "–") for name in libraries)] for load, own in cells.items()]
    return markdown(["Workload", *libraries], lines, 1)


def transfers_table(rows: list[Row]) -> str:
    lines = []
    for own in group(rows, "workload"):
        (p99,) = select(own, metric="p99")
        # A line shows one run.
        calls, transferred = (select(own, metric=name)[0]["by_run"][p99["run"]] for name in ("trips", TRANSFERRED))
        library, load = names(p99)
        latencies = [quantity(p99, p99["queen"]), quantity(p99, p99["other"]), marked_ratio(p99)]
        rates = [f"{number(calls['queen'])} / {number(calls['other'])}", number(transferred["queen"])]
        measured = [row for row in select(own, metric=LONGEST) if p99["run"] in row["by_run"]]
        longest = [quantity(row, row["by_run"][p99["run"]]["queen"]) for row in measured]
        lines.append([library, load.removeprefix("calls beside "), *latencies, *(longest or ["–"]), *rates])
    header = ["Library", "Beside", "p99", "p99 alone", "Ratio", "Longest call", "Calls/s, beside / alone", TRANSFERRED]
    return markdown(header, lines, 2)


def library_sections(results: dict[str, Any], rounds: str) -> dict[str, list[str]]:
    """Returns the paragraphs of each section that has rows. `rounds` describes the rounds of `results`."""
    sections = {}
    build = " or ".join(BUILDS.get(name, "a build") for name in results["profile"].split(" or "))
    caption = f"The broker is {build} of commit {results['commit']}, on {results['machine']}. {rounds}"
    if rates := select(results["rows"], peer="Valkey"):
        peers = f"The other server is {results['redis']}, and its clients are {results['valkey_clients']}"
        sections["libraries"] = [f"{caption} {peers}; {results['runtimes']}.", rates_table(rates)]
    if transfers := select(results["rows"], peer=CALLS_ALONE):
        sections["transfers"] = [caption, transfers_table(transfers)]
    return sections


def worst_library_row(results: dict[str, Any] | None) -> list[str]:
    """Returns the README's paragraph, if there are results."""
    if not results or not (rates := select(results["rows"], peer="Valkey")):
        return []
    row = min(rates, key=advantage)
    library, load = names(row)
    return [
        f"Through the libraries, the worst of [{len(rates)} ephemeral rows]({SECTION}) is {describe_ratio(row)} of"
        f" Valkey's rate: {library}, {load}. That is a separate run, of commit {results['commit']}."
    ]
