"""Generates the charts and tables of the README, docs/reference/benchmarks.md and bench/results/README.md.

Each row comes from the newest version with which it was measured. Of that version's runs, it shows the one that is
least favourable to queen, and so does each end of its range.
"""

import json
import math
import re
from collections import Counter
from html import escape
from pathlib import Path

from library_report import NO_RESULTS, library_sections, worst_library_row
from result_rows import (
    BYTES_PER_UNIT,
    advantage,
    describe_ratio,
    format_ratio,
    group,
    is_higher_better,
    markdown,
    number,
    quantity,
    quotient,
    select,
    verdict,
)

ROOT = Path(__file__).resolve().parents[2]
PARTS = (
    "load isolation keys clients payloads tls polling relay grpc topics queues cycles libraries http replay socket"
    " scaling durable jobs bullmq memory"
).split()
GENERATOR_PARTS = ("replay", "socket")
# The sections of these parts say so if they have no results.
OPTIONAL_PARTS = ("libraries", "socket")
# The sections of bench/results/README.md. The manual has the others.
DETAILS = "replay builds socket http payloads tls polling keys relay grpc jobs".split()
# Follows the version of a build that has changes since that release.
UNRELEASED = "+dev"
WIDTH = 720
# The fill of each class of a chart, in the light and in the dark theme.
COLORS = {
    "background": ("#ffffff", "#0d1117"),
    "stripe": ("#f6f8fa", "#161b22"),
    "grid": ("#d0d7de", "#30363d"),
    "text": ("#24292f", "#e6edf3"),
    "muted": ("#656d76", "#9198a1"),
    "queen": ("#6f42c1", "#b392f0"),
    "nats": ("#2a9d8f", "#2a9d8f"),
    "redis": ("#e07b39", "#e07b39"),
    "ahead": ("#0969da", "#58a6ff"),
    "level": ("#6e7781", "#9198a1"),
    "behind": ("#bc4c00", "#f0883e"),
}
VERDICTS = {"ahead": "ahead", "level": "rounds disagree", "behind": "behind"}
# The metrics that the tables show, with their names.
MEASURES = {
    "p50, us": "Median latency",
    "p99, us": "p99 latency",
    "round trips/s": "Round trips",
    "deliveries/s": "Deliveries",
    "messages/s": "Messages",
    "requests/s": "Requests",
    "capacity used, %": "Goodput",
    "calls that succeed, %": "Calls that succeed",
    "cache hits, %": "Cache hits",
    "server CPU per round trip, us": "Server CPU per call",
    "server CPU per delivery, us": "Server CPU per delivery",
    "server CPU per push, us": "Server CPU per push",
    "server CPU per request, us": "Server CPU per request",
}
SERVER_BUSY = "server busy, %"
GENERATOR_BUSY = "generator busy, %"
MEAN_LATENCY = "mean latency, us"
# Two parts measure this workload, and the README shows the less favourable one.
ONE_CALLER = "^Rust, 1 caller(, busy polling)?$"
# The name of each row in the README's chart, and patterns for its workload, metric and peer. Of several peers, it
# shows the best.
CHART_ROWS = {
    "Calls, 64 callers": ("Rust, 64 callers", "/s", ""),
    "Median latency, 1 caller": (ONE_CALLER, "p50", ""),
    "Median latency, 1 caller, no polling": ("1 caller, no busy polling", "p50", ""),
    "p99 latency, 1 caller": (ONE_CALLER, "p99", ""),
    "CPU per call at 1,000/s": ("1,000 calls/s$", "CPU", ""),
    "Request/reply by the request route": ("request route", "/s", ""),
    "Request/reply by push and pop": ("plain push and pop", "/s", ""),
    "Fan-out to 100 subscribers": ("Fan-out", "/s", ""),
    "Memory, 10,000 subscriptions": ("10,000 subscriptions", "", ""),
    "Ephemeral push, batches of 100": ("^push, batches of 100", "/s", ""),
    "Ephemeral pop and ack, batches of 100": (r"^pop 100 \+ ack", "/s", ""),
    "Ephemeral pop, no acks, batches of 100": ("^pop 100 without acks", "/s", ""),
    "Ephemeral push and pop, batches of 100": ("^push and pop, batches of 100", "/s", ""),
    "Ephemeral push and pop, 4 KiB": ("^push and pop, 4 KiB", "/s", ""),
    "Durable push, 64 clients": ("^push, 64 clients", "", "pgmq|with fsync"),
    "Durable push, 1 client": ("^push, 1 client", "", "pgmq|with fsync"),
    "Empty jobs in Node.js, concurrency 8": ("^Node.js, no writes, concurrency 8", "", ""),
    "Empty jobs in Node.js, concurrency 64": ("^Node.js, no writes, concurrency 64", "", ""),
}
# The rows whose values the README's table shows.
TABLE_ROWS = [
    "Calls, 64 callers",
    "p99 latency, 1 caller",
    "Request/reply by push and pop",
    "Ephemeral pop and ack, batches of 100",
    "Durable push, 64 clients",
    "Durable push, 1 client",
]
# The name of each row in the README's table of lists, and the end of its workload's name in the part `replay`.
LIST_ROWS = {
    "Single pushes": "^single pushes",
    "16 pipelined pushes": "^16 pipelined pushes",
    "Pipelined, random JSON, 64 queues": "scattered over 64 queues",
    "Batches, random JSON, 32 queues": "push and pop, batches of 100, random JSON, 32 queues",
}
UNEVEN = "8 workers, one call at a time each, 100 calls/s. Calls take 2 ms, but every 50th takes 500 ms."


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def least_favourable(results):
    """Combines the results of one row in several runs."""
    row = min(results, key=advantage) | {"by_run": {result["run"]: result for result in results}}
    if row["ratio"]:
        ratios = zip(*(result["ratio"] for result in results if result["ratio"]))
        row["ratio"] = list(map(min if is_higher_better(row) else max, ratios))
    return row


def title(row):
    mark = " †" if row.get("is_older") else ""
    # The names of clients keep their case.
    name = row["workload"]
    return (name if re.match(r"\w+: ", name) else name[0].upper() + name[1:]) + mark


def system(row):
    """Returns the key of the peer's name and version in the saved setup."""
    return "redis" if row["peer"].startswith(("Redis", "Valkey")) else "nats"


def comparison_table(rows, versions):
    """Has a column per server and the ratio to the best peer, and shows a clear winner in bold."""
    servers = [key for key in ("nats", "redis") if any(system(row) == key for row in rows)]
    is_timed = rows[0]["metric"] in MEASURES
    lines = []
    previous = None
    for peers in group(rows, "workload", "metric"):
        rival = min(peers, key=advantage)
        # A line shows one run, or its values could not be compared.
        peers = [row["by_run"].get(rival["run"], row) for row in peers]
        best = {"ahead": rival["queen"], "behind": rival["other"]}.get(verdict(rival))

        def cell(value, variant="", rival=rival, best=best):
            shown = quantity(rival, value)
            shown = f"**{shown}**" if value == best else shown
            return f"{shown} ({variant})" if variant else shown

        name = title(rival) if rival["workload"] != previous else ""
        values = [cell(rival["queen"])]
        for key in servers:
            values.append("<br>".join(cell(row["other"], variant(row)) for row in peers if system(row) == key) or "–")
        lines.append([name, MEASURES[rival["metric"]], *values, describe_ratio(rival)] if is_timed else [name, *values])
        previous = rival["workload"]
    names = ["queen", *map(versions.get, servers)]
    if is_timed:
        return markdown(["Workload", "Measure", *names, "Ratio"], lines, 2)
    return markdown(["Workload", *names], lines, 1)


def variant(row):
    """Returns the command or mode in a peer's name, such as XADD. A client library is neither."""
    return re.sub(r"^(NATS|Redis|Valkey) ?|^\S+ [\d.]+$", "", row["peer"])


def pair(row, peer):
    """Returns the cells of a table that has a line per peer."""
    return [quantity(row, row["queen"]), f"{peer}: {quantity(row, row['other'])}", describe_ratio(row)]


def durable_table(rows):
    lines = []
    for peers in group(rows, "workload"):
        lines += [[title(row) if row is peers[0] else "", *pair(row, row["peer"])] for row in peers]
    return markdown(["Workload", "queen", "Compared with", "Ratio"], lines, 1)


def reference_table(rows):
    """Has a line per peer, because these are not brokers, and a ratio to the best of them would hide the other."""
    lines = []
    for workload in group(rows, "workload"):
        for peers in group(workload, "metric"):
            for row in peers:
                name = title(row) if row is workload[0] else ""
                lines.append([name, MEASURES[row["metric"]] if row is peers[0] else "", *pair(row, row["peer"])])
    return markdown(["Workload", "Measure", "queen", "Compared with", "Ratio"], lines, 2)


def build_label(name, peer=None):
    """The label of another executable of queen, or of its copy of a peer."""
    return f"queen, {name}" + (f": {peer}" if peer else "")


def in_same_run(row, rows, metric, peer):
    """Returns another result of the workload and run of `row`, or None."""
    for other in rows:
        if (other["workload"], other["metric"], other["peer"]) == (row["workload"], metric, peer):
            return other["by_run"].get(row["run"]) if "by_run" in other else other
    return None


def peers_table(rates, rows):
    lines = []
    for peers in group([row for row in rates if not row["peer"].startswith(build_label(""))], "workload"):
        for row in peers:
            shares = [in_same_run(row, rows, metric, row["peer"]) for metric in (SERVER_BUSY, GENERATOR_BUSY)]
            busy = [" / ".join(f"{share[side]:.0f}%" for share in shares) for side in ("queen", "other")]
            lines.append([title(row) if row is peers[0] else "", *pair(row, row["peer"]), *busy])
    return markdown(["Workload", "queen", "Compared with", "Ratio", "Busy, queen", "Busy, other"], lines, 1)


def builds_table(rates):
    """Has queen's ratio to each other build, and that build's ratio to the workload's first peer."""
    matches = (re.fullmatch(build_label("([^:]+)"), row["peer"]) for row in rates)
    names = list(dict.fromkeys(match[1] for match in matches if match))
    lines = []
    for own in group(rates, "workload"):
        peer = own[0]["peer"]
        cells = [title(own[0]), peer]
        for name in names:
            row = next((row for row in own if row["peer"] == build_label(name)), None)
            if not row:
                cells += ["–", "–"]
                continue
            theirs = in_same_run(row, own, row["metric"], build_label(name, peer))
            theirs = theirs or in_same_run(row, own, row["metric"], peer)
            cells += [describe_ratio(row), format_ratio(row["other"] / theirs["other"])]
        lines.append(cells)
    header = [column for name in names for column in (f"queen ÷ {name}", f"{name} ÷ peer")]
    return markdown(["Workload", "Peer", *header], lines, 2) if names else "No other build was measured."


def replay_tables(rows):
    rates = select(rows, metric="/s$")
    return peers_table(rates, rows), builds_table(rates)


def readme_rows(rows):
    """Returns the row of the best peer for each name in the README's chart."""
    selected = {name: select(rows, *patterns) for name, patterns in CHART_ROWS.items()}
    return {name: min(peers, key=advantage) for name, peers in selected.items() if peers}


def readme_peer(row, versions):
    if row["peer"].startswith("BullMQ"):
        return "BullMQ with fsync"
    if re.match("JetStream|pgmq", row["peer"]):
        return row["peer"]
    server = versions[system(row)].split()[0]
    # The README compares with lists too, which are much faster.
    return f"{server} stream" if re.search("XADD|XREADGROUP|stream", row["peer"]) else server


def readme_table(named_rows, versions):
    lines = []
    for name in TABLE_ROWS:
        if row := named_rows.get(name):
            lines.append([name, *pair(row, readme_peer(row, versions)), VERDICTS[verdict(row)]])
    return markdown(["Workload", "queen", "Compared with", "Ratio (range)", "Result"], lines, 1)


def readme_lists_table(rows):
    lines = []
    for name, workload in LIST_ROWS.items():
        for row in select(rows, f"{workload}$", "/s$", "^Valkey list"):
            rates = [quantity(row, row[side]) for side in ("queen", "other")]
            lines.append([name, *rates, describe_ratio(row)])
    return markdown(["Workload", "queen", "Valkey list", "Ratio (range)"], lines, 1)


def readme_scaling(rows):
    """Says which rows use one shard, and what several reach if that was measured."""
    sentence = "The rows for calls and ephemeral queues use one shard."
    hashed, pipelined = (select(rows, workload, "/s") for workload in ("shards, hashed$", "crossing, 16 pipelined$"))
    if not (hashed and pipelined):
        return sentence
    shards = hashed[0]["workload"].split()[0]
    return (
        f"{sentence} With {shards} shards, pushes to hashed queues reach {format_ratio(quotient(hashed[0]))} of the"
        f" rate of {shards} separate brokers, and pipelined pushes that all cross shards reach"
        f" {format_ratio(quotient(pipelined[0]))}; see [scaling](docs/reference/benchmarks.md#scaling)."
    )


def text(x, y, content, anchor="start", color="text", weight="normal"):
    style = f'text-anchor="{anchor}" class="{color}" font-weight="{weight}"'
    return f'<text x="{x:.0f}" y="{y:.0f}" {style}>{escape(content)}</text>'


def rectangle(x, y, width, height, color):
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{width:.0f}" height="{height:.0f}" class="{color}"/>'


def svg(heading, caption, elements, height, width=WIDTH):
    """A chart has its own background, so it stays legible if the page's theme differs from the browser's."""
    light, dark = (" ".join(f".{name}{{fill:{fills[theme]}}}" for name, fills in COLORS.items()) for theme in (0, 1))
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" viewBox="0 0 {width} {height}"'
            ' font-family="sans-serif" font-size="13">',
            f"<title>{escape(heading)}</title>",
            f"<style>{light} @media (prefers-color-scheme: dark) {{{dark}}}</style>",
            rectangle(0, 0, width, height, "background"),
            text(16, 24, heading, weight="bold"),
            text(16, 44, caption, color="muted"),
            *elements,
            "</svg>\n",
        ]
    )


def bar_chart(heading, caption, panels, versions):
    """Draws a pair of bars per named row, all on one scale."""
    scale = max((max(row["queen"], row["other"]) for row in panels.values()), default=1)
    elements = []
    y = 76
    for name, row in panels.items():
        elements.append(text(16, y, name, weight="bold"))
        bars = [("queen", row["queen"], "queen"), (versions[system(row)], row["other"], system(row))]
        for label, value, color in bars:
            y += 21
            width = max(1, 490 * value / scale)
            elements += [
                text(122, y, label, "end"),
                rectangle(130, y - 13, width, 17, color),
                text(136 + width, y, quantity(row, value)),
            ]
        y += 30
    return svg(heading, caption, elements, y - 12)


def oriented_ratios(row):
    """Returns the lower end of the range, the quotient and the upper end, such that above 1 is better for queen."""
    _, low, high = row["ratio"]
    return (low, quotient(row), high) if is_higher_better(row) else (1 / high, 1 / quotient(row), 1 / low)


def ratio_chart(named_rows, versions):
    """Draws each ratio as a dot and its range as a line, on a log scale."""
    # A tiny run can measure zero, which that scale cannot show.
    named_rows = {name: row for name, row in named_rows.items() if row["ratio"] and min(row["ratio"]) > 0}
    exponents = [math.log2(ratio) for row in named_rows.values() for ratio in oriented_ratios(row)]
    first, last = math.floor(min([-1, *exponents])), math.ceil(max([1, *exponents]))
    width, peer_x, left, right = 830, 300, 450, 766
    top, row_height = 102, 23
    bottom = top + row_height * len(named_rows)

    def x(ratio):
        return left + (right - left) * (math.log2(ratio) - first) / (last - first)

    elements = [rectangle(8, y, width - 16, row_height, "stripe") for y in range(top, bottom, 2 * row_height)]
    for exponent in range(first, last + 1):
        tick = 2**exponent
        elements.append(rectangle(x(tick), top, 1, bottom - top, "grid" if exponent else "text"))
        elements.append(text(x(tick), bottom + 17, str(tick) if tick >= 1 else f"1/{2**-exponent}", "middle", "muted"))
    for (name, row), y in zip(named_rows.items(), range(top + row_height // 2, bottom, row_height)):
        low, middle, high = oriented_ratios(row)
        elements += [
            text(16, y + 5, name),
            text(peer_x, y + 5, readme_peer(row, versions), color="muted"),
            rectangle(x(low), y - 1, x(high) - x(low), 2, verdict(row)),
            f'<circle cx="{x(middle):.1f}" cy="{y}" r="4" class="{verdict(row)}"/>',
            text(width - 16, y + 5, format_ratio(middle), "end", verdict(row)),
        ]
    elements += [
        text(16, top - 10, "Workload", weight="bold"),
        text(peer_x, top - 10, "Compared with", weight="bold"),
        text(x(1) - 8, top - 10, "← behind", "end", "behind", "bold"),
        text(x(1) + 8, top - 10, "ahead →", "start", "ahead", "bold"),
        text(
            16, 62, "Grey: the rounds disagree. Latency, CPU and memory are inverted: right is better.", color="muted"
        ),
    ]
    heading = "queen relative to the best other broker with the same durability (log scale)"
    caption = "The dot is the ratio of the medians, and the line its range over the rounds."
    return svg(heading, caption, elements, bottom + 30, width)


def uneven_chart(rows, versions):
    names = {"p50, us": "Median", "p90, us": "90th percentile", "p99, us": "99th percentile"}
    panels = {names[row["metric"]]: row for row in rows}
    heading = "Latency of short calls when some calls are slow (shorter is better)"
    return bar_chart(heading, UNEVEN, panels, versions)


def clients_chart(rows, versions):
    panels = {row["workload"]: row for row in select(rows, r"^\w+, 64 callers", "/s")}
    heading = "Request/reply round trips per second (longer is better)"
    return bar_chart(heading, "One connection for all callers, and one echo worker.", panels, versions)


def plural(count, noun):
    return f"{count} {noun}" if str(count) == "1" else f"{count} {noun}s"


def describe_rounds(results):
    return f"{plural(results['runs'], 'run')} of {plural(results['rounds'], 'round')} of {results['duration_s']} s."


def describe_replay(results):
    servers = f"The servers are {results['servers']}, and the processor of a run {results['avx512']} AVX-512."
    return f"{describe_rounds(results)} {servers}"


def describe_backlog_rounds(results):
    """A round lasts until its backlog is empty."""
    return f"{plural(results['runs'], 'run')} of {plural(results['rounds'], 'round')}."


def describe_builds(rows, all_rows):
    """Returns a sentence on the versions of the rows, or none if the pages have only one version."""
    if len({row["version"] for row in all_rows}) == 1:
        return []
    older, newer = (
        " or ".join(sorted({row["version"] for row in rows if row["is_older"] == is_older}))
        for is_older in (True, False)
    )
    if older and newer:
        return [f"Measured with {newer}, or with {older} where marked †."]
    return [f"Measured with {newer or older}."]


def describe_disk(results):
    return f"{results['file_system']}, where a small write and its `fsync` take {results['fsync_us']} µs"


def describe_wakeups(rows):
    """Compares the two relays within each run, because the rows of the table can come from different runs."""
    (blocking,), (polling,) = (select(rows, metric="p50", peer=peer) for peer in ("blocking", "polling"))
    differences = (row["other"] - polling["by_run"][run]["other"] for run, row in blocking["by_run"].items())
    shown = " or ".join(dict.fromkeys(f"{difference:+.0f}" for difference in differences))
    return f"Blocking instead of busy polling changes the relay's median latency by {shown} µs."


def durable_blocks(results, versions):
    blocks = [
        f"{results['postgres']}, {results['pgmq']} and {versions['nats']}, on {describe_disk(results)}."
        f" {describe_rounds(results)}",
        durable_table(results["rows"]),
    ]
    if not select(results["rows"], peer="with fsync"):
        blocks.append(f"JetStream with fsync was skipped: {versions['nats']} has no `sync_interval`.")
    return blocks


def benchmark_sections(parts, rows, versions):
    """Returns the paragraphs of each section that has results."""
    sections = dict.fromkeys(["libraries", "transfers"], [NO_RESULTS])
    sections["socket"] = [NO_RESULTS.replace("libraries", "socket")]
    all_rows = [row for results in parts.values() for row in results["rows"]]
    for part, results in parts.items():
        if part == "durable":
            sections[part] = durable_blocks(results, versions)
        elif part == "libraries":
            sections |= library_sections(results, describe_rounds(results))
        elif part == "jobs":
            caption = f"{describe_backlog_rounds(results)} The SDK is {results['sdk']}; {results['runtimes']}."
            sections[part] = [caption, durable_table(results["rows"])]
        elif part == "bullmq":
            servers = f"{results['postgres']} and {results['bullmq']}, on {describe_disk(results)}"
            caption = f"{servers}; {results['runtimes']}. {describe_backlog_rounds(results)}"
            sections[part] = [caption, durable_table(results["rows"])]
        elif part == "relay":
            caption = f"{describe_rounds(results)} {describe_wakeups(results['rows'])}"
            sections[part] = [caption, reference_table(results["rows"])]
        elif part == "grpc":
            caption = f"{describe_rounds(results)} The gRPC library is {results['tonic']}."
            sections[part] = [caption, reference_table(results["rows"])]
        elif part == "http":
            caption = f"{describe_rounds(results)} The other server is {results['nginx']}."
            sections[part] = [caption, reference_table(results["rows"])]
        elif part == "replay":
            peers, builds = replay_tables(results["rows"])
            sections[part] = [describe_replay(results), peers]
            sections["builds"] = [*describe_builds(results["rows"], all_rows), builds]
        elif part == "socket":
            measured = select(results["rows"], metric=f"/s$|{MEAN_LATENCY}")
            sections[part] = [describe_replay(results), peers_table(measured, results["rows"])]
        elif part in ("keys", "scaling"):
            sections[part] = [describe_rounds(results), reference_table(results["rows"])]
        elif timed := [row for row in results["rows"] if row["metric"] in MEASURES]:
            sections[part] = [describe_rounds(results), comparison_table(timed, versions)]
        if part == "clients":
            libraries = ", ".join(dict.fromkeys(row["peer"] for row in results["rows"]))
            sections[part][0] += f" The NATS clients are {libraries}; {results['runtimes']}."
            sections[part].append("![Round trips per second](../charts/clients.svg)")
        if part in sections:
            sections[part][0] = " ".join([sections[part][0], *describe_builds(results["rows"], all_rows)])
        if part == "load":
            sections[part].append("![Latency of short calls](../charts/uneven-handlers.svg)")
    if sizes := [row for row in rows if row["metric"] in BYTES_PER_UNIT]:
        sections["memory"] = [*describe_builds(sizes, all_rows), comparison_table(sizes, versions)]
    return sections


def update_page(out, page, sections):
    content = (ROOT / page).read_text()
    for name, blocks in sections.items():
        pattern = rf"(<!-- bench/compare/report.py: {name} -->\n).*?(<!-- end -->)"
        section = "\n\n".join(blocks)
        content, count = re.subn(pattern, rf"\g<1>\n{section}\n\n\g<2>", content, flags=re.S)
        assert count == 1, f"{page} needs one section named {name}"
    write(out / page, content)


def merge(conditions):
    """Describes each field of several runs in one text, which lists the values that differ."""
    values = {}
    for fields in conditions:
        for key, value in fields.items():
            if key != "rows":
                values.setdefault(key, {})[value if isinstance(value, str) else number(value)] = None
    return {key: " or ".join(texts) for key, texts in values.items()}


def read_versions(out):
    """Returns the saved runs of each version, from the newest to the oldest."""

    def age(path):
        return list(map(int, re.findall(r"\d+", path.name))), path.name.endswith(UNRELEASED)

    directories = sorted((out / "bench/results").glob("*/"), key=age, reverse=True)
    return [[json.loads(path.read_text()) for path in sorted(each.glob("*.json"))] for each in directories]


def current_results(versions, part):
    """Yields each run that has current rows of the part, with those rows.

    A run of the whole part replaces all results of older versions. A run with `--rows` replaces only its workloads.
    """
    replaced = set()
    for runs in versions:
        runs = [run for run in runs if part in run["parts"]]
        for run in runs:
            if rows := [row for row in run["parts"][part]["rows"] if row["workload"] not in replaced]:
                yield run, rows
        if any("selection" not in run["parts"][part] for run in runs):
            return
        replaced |= {row["workload"] for run in runs for row in run["parts"][part]["rows"]}


def combine(part, current):
    """Merges the conditions and the rows of a part's current runs, which start with the newest version."""
    newest = current[0][0]["setup"]["queen"]
    rows = []
    for index, (run, measured) in enumerate(current):
        version = run["setup"]["queen"]
        rows += [row | {"run": index, "version": version, "is_older": version != newest} for row in measured]
    combined = list(map(least_favourable, group(rows, "workload", "metric", "peer")))
    # The most complete run determines the order of the rows. Those that it lacks come first.
    most_complete = max((run["parts"][part]["rows"] for run, _ in current), key=len)
    order = {row["workload"]: index for index, row in enumerate(most_complete)}
    combined.sort(key=lambda row: order.get(row["workload"], -1))
    run_counts = [{"runs": count} for count in sorted(len(row["by_run"]) for row in combined)]
    return merge([run["setup"] | run["parts"][part] for run, _ in current] + run_counts) | {"rows": combined}


def load(out):
    """Returns the runs that have current rows, and the combined results by part."""
    versions = read_versions(out)
    used, parts = [], {}
    for part in PARTS:
        if current := list(current_results(versions, part)):
            used += [run for run, _ in current]
            parts[part] = combine(part, current)
    return [run for runs in versions for run in runs if run in used], parts


def generate(out):
    runs, parts = load(out)
    if out == ROOT and (missing := [part for part in PARTS if part not in (*parts, *OPTIONAL_PARTS)]):
        raise SystemExit(f"the pages need all parts; run bench/compare/run.sh --parts {' '.join(missing)}")
    setup = merge(run["setup"] for run in runs)
    # The README and the charts select by name, and the generator's parts have similar names and queen as a peer.
    rows = [row for part, results in parts.items() if part not in GENERATOR_PARTS for row in results["rows"]]
    write(out / "docs/charts/uneven-handlers.svg", uneven_chart(select(rows, "uneven handlers, defaults"), setup))
    write(out / "docs/charts/clients.svg", clients_chart(rows, setup))
    peers = " and ".join(setup[key] for key in ("nats", "redis") if key in setup) or "the references"

    def conditions(run_counts, link):
        builds = []
        for version, count in run_counts.items():
            machine = merge(run["setup"] for run in runs if run["setup"]["queen"] == version)["machine"]
            note = " (unreleased)" if version.endswith(UNRELEASED) else ""
            builds.append(f"{version}{note} in [{plural(count, 'run')}]({link}) on {machine}")
        return f"Measured over loopback against {peers}: {', and '.join(builds)}."

    sections = benchmark_sections(parts, rows, setup)
    sections["setup"] = [conditions(Counter(run["setup"]["queen"] for run in runs), "../../bench/results")]
    shown = readme_rows(rows)
    write(out / "docs/charts/ratios.svg", ratio_chart(shown, setup))
    by_version = group(shown.values(), "version")
    run_counts = {same[0]["version"]: min(len(row["by_run"]) for row in same) for same in by_version}
    chart = "![The ratios of queen to other brokers, with their ranges](docs/charts/ratios.svg)"
    summary = [chart, readme_table(shown, setup), conditions(run_counts, "bench/results"), readme_scaling(rows)]
    summary += worst_library_row(parts.get("libraries"))
    lists = [readme_lists_table(parts.get("replay", {}).get("rows", []))]
    update_page(out, "bench/results/README.md", {name: sections.pop(name) for name in DETAILS if name in sections})
    update_page(out, "docs/reference/benchmarks.md", sections)
    update_page(out, "README.md", {"summary": summary, "lists": lists})


if __name__ == "__main__":
    generate(ROOT)
