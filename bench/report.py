"""Generates the charts and tables of the README and docs/benchmarks.md from bench/results."""

import json
import math
import re
from html import escape
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PERCENTILES = (50, 90, 99, 99.9)
RATE = "round trips/s"
WIDTH = 840
QUEEN, NATS, REDIS, TEXT = "#6f42c1", "#2a9d8f", "#e07b39", "#24292f"
SETTINGS = {"Polling": "Polling", "Off": "No polling"}
# Each workload that the README shows, as a pattern, with its metrics.
README_ROWS = {
    "caller|open loop|both sides|plain push": (RATE, "p50, us"),
    "uneven": ("p99, us",),
    "Fan-out": ("deliveries/s",),
}
# A ratio that is worse than the baseline's by more than this is not noise.
REGRESSION = 0.2


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def number(value):
    """Rounds to three significant digits."""
    return f"{float(f'{value:.3g}'):,.10g}"


def is_rate(row):
    return row["metric"].endswith("/s")


def title(workload):
    return workload[0].upper() + workload[1:]


def group(rows, *fields):
    groups = {}
    for row in rows:
        groups.setdefault(tuple(row[field] for field in fields), []).append(row)
    return list(groups.values())


def ratio_cell(row):
    if not row["peer"]:
        return ""
    loses = row["ratio"] < 1 if is_rate(row) else row["ratio"] > 1
    return ("**{:.2f}**" if loses else "{:.2f}").format(row["ratio"])


def goal_cell(row):
    limit = float(row["goal"].split()[-1])
    value = row["ratio"] if row["peer"] else row["queen"]
    missed = value < limit if is_rate(row) else value > limit
    setting = f" ({SETTINGS[row['spin']].lower()})" if row["spin"] in SETTINGS else ""
    return f"{limit:g}{setting}{', missed' if missed else ''}"


def peer_cell(row):
    return f"{row['peer']}: {number(row['other'])}" if row["peer"] else ""


def without_chart_rows(rows):
    return [row for row in rows if not row["metric"].startswith(("p90", "p99.9"))]


def baseline_table(rows):
    """Shows each result beside that of the baseline, in aligned columns."""
    lines = [["Workload", "Metric", "Peer", "Old", "New", "Old ratio", "New ratio", "Goal", ""]]
    for row in without_chart_rows(rows):
        old = row | row["baseline"]
        change = row["ratio"] - old["ratio"] if row["peer"] and row["goal"] else 0
        is_worse = (-change if is_rate(row) else change) > REGRESSION
        lines.append([
            row["workload"],
            row["metric"],
            peer_cell(row),
            *(number(side["queen"]) for side in (old, row)),
            *(ratio_cell(side).strip("*") for side in (old, row)),
            goal_cell(row) if row["goal"] else "",
            "REGRESSION" if is_worse else "",
        ])
    widths = [max(map(len, column)) for column in zip(*lines)]
    return "\n".join("  ".join(map(str.ljust, cells, widths)).rstrip() for cells in lines)


def table(rows):
    rows = without_chart_rows(rows)
    spins = [spin for spin in SETTINGS if any(row["spin"] == spin for row in rows)]
    lines = [
        ["Workload", "Metric", "queen", "Compared with", "Ratio", *map(SETTINGS.get, spins), "Goal"],
        ["---", "---", "--:", "---", "--:", *("--:" for _ in spins), "---"],
    ]
    for variants in group(rows, "workload", "metric", "peer"):
        by_spin = {row["spin"]: row for row in variants}
        row = by_spin["Default"]
        lines.append([
            title(row["workload"]),
            row["metric"].replace(", us", ", µs"),
            number(row["queen"]),
            peer_cell(row),
            *(ratio_cell(by_spin[spin]) if spin in by_spin else "" for spin in ["Default", *spins]),
            "; ".join(goal_cell(row) for row in variants if row["goal"]),
        ])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def color(name):
    return QUEEN if name == "queen" else REDIS if name.startswith(("Redis", "Valkey")) else NATS


def text(x, y, content, anchor="start", fill=TEXT, weight="normal"):
    style = f'text-anchor="{anchor}" fill="{fill}" font-weight="{weight}"'
    return f'<text x="{x:.0f}" y="{y:.0f}" {style}>{escape(content.replace("`", ""))}</text>'


def svg(heading, versions, height, elements):
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {height}"'
        ' font-family="sans-serif" font-size="13">',
        f"<title>{escape(heading)}</title>",
        '<rect width="100%" height="100%" fill="white"/>',
        text(16, 24, heading, weight="bold"),
        text(16, 42, versions, fill="#656d76"),
        *elements,
        "</svg>\n",
    ])


def throughput_chart(rows, versions):
    elements = []
    y = 74
    for peers in group(filter(is_rate, rows), "workload"):
        elements.append(text(16, y, f"{title(peers[0]['workload'])} ({peers[0]['metric']})"))
        bars = {"queen": peers[0]["queen"]} | {row["peer"]: row["other"] for row in peers}
        for name, value in bars.items():
            y += 19
            width = 520 * value / max(bars.values())
            elements += [
                text(212, y, name, "end"),
                f'<rect x="220" y="{y - 12}" width="{width:.0f}" height="15" fill="{color(name)}"/>',
                text(226 + width, y, number(value)),
            ]
        y += 30
    heading = "Throughput: longer is better. Each workload has its own scale."
    return svg(heading, versions, y - 10, elements)


def latency_panel(rows, left, right):
    top = 90
    bottom = 270
    peers = group(rows, "peer")
    series = {"queen": [row["queen"] for row in peers[0]]}
    series |= {peer[0]["peer"]: [row["other"] for row in peer] for peer in peers}
    values = [value for line in series.values() for value in line]
    ticks = [step * 10**power for power in range(9) for step in (1, 2, 5)]
    low = max(tick for tick in ticks if tick <= min(values))
    high = min(tick for tick in ticks if tick > max(values))
    xs = [left + (right - left) * i / (len(PERCENTILES) - 1) for i in range(len(PERCENTILES))]

    def y(value):
        return round(bottom - (bottom - top) * math.log(value / low, high / low))

    yield text(left, top - 16, title(rows[0]["workload"]))
    for tick in ticks[ticks.index(low) : ticks.index(high) + 1]:
        yield f'<path d="M{left} {y(tick)}H{right}" stroke="#d8dee4"/>'
        yield text(left - 8, y(tick) + 4, number(tick), "end")
    for x, percentile in zip(xs, PERCENTILES):
        yield text(x, bottom + 20, f"p{percentile}", "middle")
    for index, (name, line) in enumerate(series.items()):
        points = " ".join(f"{x:.0f},{y(value)}" for x, value in zip(xs, line))
        yield f'<polyline points="{points}" fill="none" stroke="{color(name)}" stroke-width="2.5"/>'
        yield text(left, bottom + 44 + 17 * index, name, fill=color(name), weight="bold")


def latency_chart(rows, versions):
    metrics = {f"p{percentile}, us" for percentile in PERCENTILES}
    panels = group((row for row in rows if row["metric"] in metrics), "workload")
    panels = [panel for panel in panels if {row["metric"] for row in panel} == metrics]
    elements = []
    for index, panel in enumerate(panels):
        width = WIDTH // len(panels)
        elements += latency_panel(panel, index * width + 60, (index + 1) * width - 30)
    return svg("Latency in µs, logarithmic scale: lower is better.", versions, 362, elements)


def update_page(out, page, sections):
    content = (ROOT / page).read_text()
    for name, section in sections.items():
        pattern = rf"(<!-- bench/report.py: {name} -->\n).*?(<!-- end -->)"
        content, count = re.subn(pattern, rf"\g<1>\n{section}\n\n\g<2>", content, flags=re.S)
        assert count == 1, f"{page} needs one section named {name}"
    write(out / page, content)


def is_in_readme(row):
    patterns = (pattern for pattern, metrics in README_ROWS.items() if row["metric"] in metrics)
    return any(re.search(pattern, row["workload"]) for pattern in patterns)


def short_versions(results):
    return re.sub(r"( server|:)? v=?(?=\d)", " ", results["versions"])


def generate(out):
    sections = {}
    if (path := out / "bench/results/topics.json").exists():
        results = json.loads(path.read_text())
        caption = f"{short_versions(results)}. One round of {results['duration_s']:g} s."
        sections["topics"] = f"{caption}\n\n{table(results['rows'])}"
    summary = []
    paths = (out / f"bench/results/{name}.json" for name in ("clients", "servers"))
    for path in filter(Path.exists, paths):
        results = json.loads(path.read_text())
        versions = short_versions(results)
        rows = [row for row in results["rows"] if row["spin"] == "Default"]
        rounds = f"{results['rounds']} rounds of {results['duration_s']:g} s"
        blocks = [f"{versions}. Medians of at least {rounds}."]
        for kind, chart in (("throughput", throughput_chart), ("latency", latency_chart)):
            write(out / f"docs/charts/{path.stem}-{kind}.svg", chart(rows, versions))
            blocks.append(f"![{title(kind)} of the {path.stem}](charts/{path.stem}-{kind}.svg)")
        sections[path.stem] = "\n\n".join([*blocks, table(results["rows"])])
        summary += filter(is_in_readme, rows)
    assert sections, "no saved results; run bench/record.sh"
    update_page(out, "docs/benchmarks.md", sections)
    lines = ["| Workload | Compared with | queen |", "|---|---|--:|"]
    for row in summary:
        latency = "median latency" if row["metric"] == "p50, us" else "p99 latency"
        unit, quantity = ("/s", "throughput") if is_rate(row) else (" µs", latency)
        peer = f"{row['peer']}, {number(row['other'])}{unit}"
        lines.append(f"| {title(row['workload'])} | {peer} | {ratio_cell(row)} × {quantity} |")
    update_page(out, "README.md", {"summary": "\n".join(lines)})


if __name__ == "__main__":
    generate(ROOT)
