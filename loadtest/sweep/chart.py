"""Draws the results as an SVG image, with a line of bars per workload and shard count."""

from report import MUTED, QUEEN, number, quantity, text
from workloads import TITLES

WIDTH, BAR_WIDTH, COLUMN_WIDTH = 1320, 150, 235
COLUMNS = {"rate": "Throughput (longer is better)", "p50": "p50 (shorter is better)", "p99": "p99 (shorter is better)"}


def label(field, value):
    return f"{number(value)}/s" if field == "rate" else quantity({"metric": "us"}, value)


def draw(results):
    """`results` has a `Result` by workload and shard count. Each group of bars has its own scale."""
    elements = [
        text(16, 24, "Throughput and latency by shard count", weight="bold"),
        text(16, 44, "A grey bar has a warning, and does not show what the broker can do.", fill=MUTED),
        *(text(100 + index * COLUMN_WIDTH, 72, title, fill=MUTED) for index, title in enumerate(COLUMNS.values())),
    ]
    y = 98
    for name, by_shards in results.items():
        elements.append(text(16, y, TITLES[name], weight="bold"))
        for shards, result in by_shards.items():
            y += 21
            elements.append(text(92, y, f"{shards} shard{'s' * (shards > 1)}", "end"))
            for index, field in enumerate(COLUMNS):
                x, value = 100 + index * COLUMN_WIDTH, getattr(result, field)
                width = max(1, BAR_WIDTH * value / max(1, *(getattr(other, field) for other in by_shards.values())))
                fill = "#afb8c1" if result.warnings else QUEEN
                elements.append(f'<rect x="{x}" y="{y - 13}" width="{width:.0f}" height="17" fill="{fill}"/>')
                elements.append(text(x + width + 6, y, label(field, value)))
            elements.append(text(100 + len(COLUMNS) * COLUMN_WIDTH, y, "; ".join(result.warnings), fill=MUTED))
        y += 32
    root = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y - 12}" font-family="sans-serif" font-size="13">'
    return "\n".join([root, '<rect width="100%" height="100%" fill="white"/>', *elements, "</svg>\n"])
