"""Formats results and their goals for the terminal."""

from report import is_rate, number

# A ratio that is worse than the baseline's by more than this is not noise.
REGRESSION = 0.2


def ratio_cell(row):
    return f"{row['ratio']:.2f}" if row["peer"] else ""


def aligned(lines):
    widths = [max(map(len, column)) for column in zip(*lines)]
    return "\n".join("  ".join(map(str.ljust, cells, widths)).rstrip() for cells in lines)


def goal_cell(row):
    if not row["goal"]:
        return ""
    limit = float(row["goal"].split()[-1])
    value = row["ratio"] if row["peer"] else row["queen"]
    missed = value < limit if is_rate(row) else value > limit
    return f"{limit:g}{', missed' if missed else ''}"


def peer_cell(row):
    return f"{row['peer']}: {number(row['other'])}" if row["peer"] else ""


def baseline_table(rows):
    """Shows each result beside that of the baseline, in aligned columns."""
    lines = [["Workload", "Metric", "Peer", "Old", "New", "Old ratio", "New ratio", "Goal", ""]]
    for row in rows:
        old = row | row["baseline"]
        change = row["ratio"] - old["ratio"] if row["peer"] and row["goal"] else 0
        is_worse = (-change if is_rate(row) else change) > REGRESSION
        lines.append([
            row["workload"],
            row["metric"],
            peer_cell(row),
            *(number(side["queen"]) for side in (old, row)),
            *(ratio_cell(side) for side in (old, row)),
            goal_cell(row),
            "REGRESSION" if is_worse else "",
        ])
    return aligned(lines)


def table(rows):
    lines = [["Workload", "Metric", "queen", "Peer", "Ratio", "Goal"]]
    for row in rows:
        values = [number(row["queen"]), peer_cell(row), ratio_cell(row), goal_cell(row)]
        lines.append([row["workload"], row["metric"], *values])
    return aligned(lines)
