"""Draws the results as an SVG image, with a line of bars per workload and shard count."""

from report import number, quantity, rectangle, svg, text
from workloads import TITLES

WIDTH, BAR_WIDTH, COLUMN_WIDTH = 1320, 150, 235
COLUMNS = {"rate": "Throughput (longer is better)", "p50": "p50 (shorter is better)", "p99": "p99 (shorter is better)"}


def label(field, value):
    return f"{number(value)}/s" if field == "rate" else quantity({"metric": "us"}, value)


def draw(results):
    """`results` has a `Result` by workload and shard count. Each group of bars has its own scale."""
    elements = [
        text(100 + index * COLUMN_WIDTH, 72, title, color="muted") for index, title in enumerate(COLUMNS.values())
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
                elements.append(rectangle(x, y - 13, width, 17, "muted" if result.warnings else "queen"))
                elements.append(text(x + width + 6, y, label(field, value)))
            elements.append(text(100 + len(COLUMNS) * COLUMN_WIDTH, y, "; ".join(result.warnings), color="muted"))
        y += 32
    caption = "A grey bar has a warning, and does not show what the broker can do."
    return svg("Throughput and latency by shard count", caption, elements, y - 12, WIDTH)
