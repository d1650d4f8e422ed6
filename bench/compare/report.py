"""Generates the charts and tables of the README and docs/benchmarks.md from bench/results."""

import json
import re
import sys
from html import escape
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PARTS = ["clients", "topics", "queues", "memory", "durable"]
WIDTH = 720
QUEEN, NATS, REDIS, TEXT, MUTED = "#6f42c1", "#2a9d8f", "#e07b39", "#24292f", "#656d76"
# The metrics that the tables show, with their names.
MEASURES = {
    "p50, us": "Median latency",
    "p99, us": "p99 latency",
    "round trips/s": "Round trips",
    "deliveries/s": "Deliveries",
    "messages/s": "Messages",
    "capacity used, %": "Calls that succeed, of capacity",
    "server CPU per round trip, us": "Server CPU per call",
    "server CPU per delivery, us": "Server CPU per delivery",
}
BYTES_PER_UNIT = {"bytes": 1, "RSS, KiB": 2**10, "RSS, MiB": 2**20}
# The README's name for a row, and patterns for its workload, metric and peer.
README_ROWS = {
    "Uneven handlers, p99 latency of short calls": ("uneven", "p99,", ""),
    "One Rust caller, median latency": ("Rust, 1 caller", "p50", ""),
    "64 Rust callers, round trips": ("Rust, 64 callers", "/s", ""),
    "64 Python callers, round trips": ("Python, 64 callers", "/s", ""),
    "Durable pushes, 64 clients, both with fsync": ("durable push, 64", "", "with fsync"),
    "Durable pushes, 64 clients, only queen with fsync": ("durable push, 64", "", "without fsync"),
    "Fan-out to 100 subscribers, deliveries": ("Fan-out", "/s", ""),
    "Server CPU per call at 1,000 calls/s": ("at 1,000/s", "CPU", ""),
    "Memory for 10,000 subscriptions": ("10,000 subscriptions", "", "NATS"),
}
UNEVEN = "8 workers, one call at a time each, 100 calls/s. Calls take 2 ms, but every 50th takes 500 ms."
PAYLOADS = "256-byte payloads"


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def number(value):
    """Rounds to three significant digits."""
    return f"{float(f'{value:.3g}'):,.10g}"


def is_higher_better(row):
    return row["metric"].endswith(("/s", "%"))


def title(workload):
    return workload[0].upper() + workload[1:]


def group(rows, *fields):
    groups = {}
    for row in rows:
        groups.setdefault(tuple(row[field] for field in fields), []).append(row)
    return list(groups.values())


def select(rows, workload="", metric="", peer=""):
    patterns = {"workload": workload, "metric": metric, "peer": peer}
    return [row for row in rows if all(re.search(patterns[key], row[key] or "") for key in patterns)]


def quantity(row, value):
    """Formats a value of the row's metric with its unit."""
    if row["metric"].endswith("/s"):
        return f"{number(value)}/s"
    if row["metric"].endswith("%"):
        return f"{value:.0f}%"
    if row["metric"] not in BYTES_PER_UNIT:
        return f"{number(value)} µs" if value < 1000 else f"{number(value / 1000)} ms"
    size = value * BYTES_PER_UNIT[row["metric"]]
    if size < 2**10:
        return f"{number(size)} bytes"
    return f"{number(size / 2**10)} KiB" if size < 2**20 else f"{number(size / 2**20)} MiB"


def system(row):
    """Returns the key of the peer's name and version in the saved setup."""
    return "redis" if row["peer"].startswith(("Redis", "Valkey")) else "nats"


def markdown(header, lines, text_columns):
    rule = ["---"] * text_columns + ["--:"] * (len(header) - text_columns)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [header, rule, *lines])


def comparison_table(rows, versions):
    """Has a column per server, and shows the best value of each line in bold."""
    servers = [key for key in ("nats", "redis") if any(row["peer"] and system(row) == key for row in rows)]
    has_measures = any(row["metric"] in MEASURES for row in rows)
    lines = []
    previous = None
    for peers in group(rows, "workload", "metric"):
        first = peers[0]
        peers = [row for row in peers if row["peer"]]
        best = (max if is_higher_better(first) else min)([first["queen"], *(row["other"] for row in peers)])

        def cell(value, variant=""):
            shown = quantity(first, value)
            shown = f"**{shown}**" if peers and shown == quantity(first, best) else shown
            return f"{shown} ({variant})" if variant else shown

        line = [title(first["workload"]) if first["workload"] != previous else ""]
        line += [MEASURES[first["metric"]]] if has_measures else []
        line.append(cell(first["queen"]))
        for key in servers:
            line.append("<br>".join(cell(row["other"], variant(row)) for row in peers if system(row) == key))
        lines.append(line)
        previous = first["workload"]
    labels = ["Workload", "Measure"] if has_measures else ["Workload"]
    return markdown([*labels, "queen", *map(versions.get, servers)], lines, len(labels))


def variant(row):
    """Returns the command or mode in a peer's name, such as XADD. A client library is neither."""
    return re.sub(r"^(NATS|Redis|Valkey) ?|^\S+ [\d.]+$", "", row["peer"])


def durable_table(rows):
    peers = list(dict.fromkeys(row["peer"] for row in rows))
    lines = []
    for line in group(rows, "workload"):
        values = [line[0]["queen"], *(row["other"] for row in line)]
        lines.append([title(line[0]["workload"]), *(quantity(line[0], value) for value in values)])
    return markdown(["Workload", "queen", *peers], lines, 1)


def readme_table(rows, versions):
    ahead = []
    behind = []
    for label, patterns in README_ROWS.items():
        for row in select(rows, *patterns):
            peer = versions[system(row)] + (" JetStream" if "JetStream" in row["peer"] else "")
            is_ahead = row["queen"] > row["other"] if is_higher_better(row) else row["queen"] < row["other"]
            cells = [label, quantity(row, row["queen"]), f"{peer}: {quantity(row, row['other'])}"]
            (ahead if is_ahead else behind).append(cells)
    tables = {"Where queen is ahead": ahead, "Where queen is behind": behind}
    return [markdown([name, "queen", "Compared with"], lines, 1) for name, lines in tables.items() if lines]


def text(x, y, content, anchor="start", fill=TEXT, weight="normal"):
    style = f'text-anchor="{anchor}" fill="{fill}" font-weight="{weight}"'
    return f'<text x="{x:.0f}" y="{y:.0f}" {style}>{escape(content)}</text>'


def bar_chart(heading, caption, panels, versions):
    """Draws a pair of bars per named row, all on one scale."""
    scale = max((max(row["queen"], row["other"]) for row in panels.values()), default=1)
    elements = []
    y = 76
    for name, row in panels.items():
        elements.append(text(16, y, name, weight="bold"))
        bars = [("queen", row["queen"], QUEEN)]
        bars.append((versions[system(row)], row["other"], NATS if system(row) == "nats" else REDIS))
        for label, value, fill in bars:
            y += 21
            width = max(1, 490 * value / scale)
            elements += [
                text(122, y, label, "end"),
                f'<rect x="130" y="{y - 13}" width="{width:.0f}" height="17" fill="{fill}"/>',
                text(136 + width, y, quantity(row, value)),
            ]
        y += 30
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {y - 12}"'
        ' font-family="sans-serif" font-size="13">',
        f"<title>{escape(heading)}</title>",
        '<rect width="100%" height="100%" fill="white"/>',
        text(16, 24, heading, weight="bold"),
        text(16, 44, caption, fill=MUTED),
        *elements,
        "</svg>\n",
    ])


def uneven_chart(rows, versions):
    names = {"p50, us": "Median", "p90, us": "90th percentile", "p99, us": "99th percentile"}
    panels = {names[row["metric"]]: row for row in rows}
    heading = "Latency of short calls when some calls are slow (shorter is better)"
    return bar_chart(heading, UNEVEN, panels, versions)


def clients_chart(rows, versions):
    panels = {row["workload"]: row for row in select(rows, "callers", "/s")}
    heading = "Request/reply round trips per second (longer is better)"
    return bar_chart(heading, "One connection for all callers, and one echo responder.", panels, versions)


def describe_rounds(results):
    if results["rounds"] == 1:
        return f"One round of {results['duration_s']:g} s."
    return f"Medians of {results['rounds']} rounds of {results['duration_s']:g} s."


def durable_blocks(results, versions):
    blocks = [
        f"{results['postgres']} and {versions['nats']}, on {results['file_system']}, where a small write and"
        f" its `fsync` take {number(results['fsync_us'])} µs. {describe_rounds(results)}",
        durable_table(results["rows"]),
    ]
    if not select(results["rows"], peer="with fsync"):
        blocks.append(f"JetStream with fsync was skipped: {versions['nats']} has no `sync_interval`.")
    return blocks


def benchmark_sections(parts, rows, versions):
    """Returns the paragraphs of each section that has results."""
    timed = [row for row in rows if row["metric"] in MEASURES]
    sections = {}
    if results := parts.get("clients"):
        calls = select(timed, "caller|open loop|busy polling|of bytes|burst|overload")
        calls = [row for row in calls if row in results["rows"]]
        libraries = ", ".join(dict.fromkeys(row["peer"] for row in calls))
        sections["uneven"] = ["![Latency of short calls](charts/uneven-handlers.svg)"]
        sections["clients"] = [
            f"{libraries}; {results['runtimes']}. {describe_rounds(results)}",
            "![Round trips per second](charts/clients.svg)",
            comparison_table(calls, versions),
        ]
    if results := parts.get("topics"):
        # These rounds have too few publishes for a 99th percentile.
        topics = select(timed, "Fan-out") + select(results["rows"], metric="p50")
        caption = f"{describe_rounds(results)} Fan-out has the same rounds as the client libraries."
        sections["topics"] = [caption, comparison_table(topics, versions)]
    if results := parts.get("queues"):
        queues = [row for row in timed if row in results["rows"]]
        caption = f"{describe_rounds(results)} Batch pushes and pops are timed over {results['messages']:,} messages."
        sections["queues"] = [caption, comparison_table(queues, versions)]
    if results := parts.get("durable"):
        sections["durable"] = durable_blocks(results, versions)
    if sizes := [row for row in rows if row["metric"] in BYTES_PER_UNIT]:
        sections["memory"] = [comparison_table(sizes, versions)]
    return sections


def update_page(out, page, sections):
    content = (ROOT / page).read_text()
    for name, blocks in sections.items():
        pattern = rf"(<!-- bench/compare/report.py: {name} -->\n).*?(<!-- end -->)"
        section = "\n\n".join(blocks)
        content, count = re.subn(pattern, rf"\g<1>\n{section}\n\n\g<2>", content, flags=re.S)
        assert count == 1, f"{page} needs one section named {name}"
    write(out / page, content)


def generate(out):
    paths = {part: out / f"bench/results/{part}.json" for part in PARTS}
    parts = {part: json.loads(path.read_text()) for part, path in paths.items() if path.exists()}
    setups = [results["setup"] for results in parts.values()]
    if not setups or any(setup != setups[0] for setup in setups) or (out == ROOT and len(parts) < len(PARTS)):
        sys.exit("the pages need all parts, from one commit and machine; run bench/compare/run.sh without --parts")
    setup = setups[0]
    rows = [row for results in parts.values() for row in results["rows"]]
    write(out / "docs/charts/uneven-handlers.svg", uneven_chart(select(rows, "uneven"), setup))
    write(out / "docs/charts/clients.svg", clients_chart(rows, setup))
    conditions = (
        f"Measured with {setup['queen']} (commit `{setup['commit']}`) on {setup['machine']},"
        f" over loopback, with {PAYLOADS}."
    )
    peers = f"The other servers are {setup['nats']} and {setup['redis']}."
    sections = benchmark_sections(parts, rows, setup) | {"setup": [f"{conditions} {peers}"]}
    update_page(out, "docs/benchmarks.md", sections)
    chart = "![Latency of short calls when some calls are slow](docs/charts/uneven-handlers.svg)"
    update_page(out, "README.md", {"uneven": [chart], "summary": [*readme_table(rows, setup), conditions]})


if __name__ == "__main__":
    generate(ROOT)
