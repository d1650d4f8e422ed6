"""Selects, compares and formats the rows of the saved results."""

import math
import re
from collections.abc import Iterable
from typing import Any

# One metric of a workload, for queen and one peer.
Row = dict[str, Any]

BYTES_PER_UNIT = {"bytes": 1, "RSS, KiB": 2**10, "RSS, MiB": 2**20}
# The peer and a metric of the calls beside large pushes or pops.
CALLS_ALONE = "Calls alone"
TRANSFERRED = "MiB/s"


def rounded(value: float, significant_digits: int = 3) -> float:
    return float(f"{value:.{significant_digits}g}")


def number(value: float, significant_digits: int = 3) -> str:
    return f"{rounded(value, significant_digits):,.10g}"


def is_higher_better(row: Row) -> bool:
    return str(row["metric"]).endswith(("/s", "%"))


def quotient(row: Row) -> float:
    """Divides queen's median by the peer's, both as they are printed, so that a reader's division gives the same."""
    ours, theirs = rounded(row["queen"]), rounded(row["other"])
    return ours / theirs if theirs else math.inf


def advantage(row: Row) -> tuple[float, float]:
    """Orders the results of one row from the least to the most favourable for queen."""
    return (quotient(row), row["queen"]) if is_higher_better(row) else (-quotient(row), -row["queen"])


def verdict(row: Row) -> str:
    """A range that includes 1 is level. Rounding to the printed digits can cancel a lead, but never a loss."""
    margins = [ratio - 1 for ratio in row["ratio"]] if row["ratio"] else [row["queen"] - row["other"]]
    if not is_higher_better(row):
        margins = [-margin for margin in margins]
    if max(margins) < 0:
        return "behind"
    return "ahead" if round(min(margins), 2) > 0 else "level"


def group(rows: Iterable[Row], *fields: str) -> list[list[Row]]:
    groups: dict[tuple[Any, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row[field] for field in fields), []).append(row)
    return list(groups.values())


def select(rows: Iterable[Row], workload: str = "", metric: str = "", peer: str = "") -> list[Row]:
    patterns = {"workload": workload, "metric": metric, "peer": peer}
    return [row for row in rows if all(re.search(patterns[key], row[key]) for key in patterns)]


def quantity(row: Row, value: float) -> str:
    """Formats a value of the row's metric with its unit."""
    if row["metric"].endswith("/s"):
        return f"{number(value)}/s"
    if row["metric"].endswith("%"):
        # A few failures must not be rounded to 100%.
        return f"{number(value)}%"
    if row["metric"] not in BYTES_PER_UNIT:
        return f"{number(value)} µs" if value < 1000 else f"{number(value / 1000)} ms"
    size = value * BYTES_PER_UNIT[row["metric"]]
    if size < 2**10:
        return f"{number(size)} bytes"
    return f"{number(size / 2**10)} KiB" if size < 2**20 else f"{number(size / 2**20)} MiB"


def format_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if 0.1 <= ratio < 10 else number(ratio, 2)


def describe_ratio(row: Row) -> str:
    """Formats the quotient of the medians, with the range of the rounds' own ratios if they differ."""
    if not row["ratio"]:
        return "–"
    _, low, high = row["ratio"]
    spread = "" if low == high else f" ({format_ratio(low)}–{format_ratio(high)})"
    return format_ratio(quotient(row)) + spread


def markdown(header: list[str], lines: list[list[str]], text_columns: int) -> str:
    rule = ["---"] * text_columns + ["--:"] * (len(header) - text_columns)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [header, rule, *lines])
