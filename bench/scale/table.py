"""Ranks and formats the results."""

from statistics import median_low

from measurement import GROWTH, Result

LINE = "{:<32}{:>8}{:>10}{:>10}{:>8}{:>10}{:>16}{:>16}"
HEADINGS = ("Row", "Items", "Small µs", "Large µs", "Growth", "To median", "CPU %", "Peak MiB")
LEGEND = f"""\
Items is the large size, and µs the CPU time for each item. Linear growth is {GROWTH}. To median compares the large size
with the feature's other interfaces, or a command for each item with all such commands.
The last two columns are client/broker/PostgreSQL, at the large size."""


def comparison_group(result: Result) -> str:
    """A command for each item shares no connection or commit, so only other such commands are comparable."""
    return "commands" if result.has_command_per_item else result.feature


def format_table(results: list[Result]) -> str:
    def to_median(result: Result) -> float:
        costs = [other.large.item_us for other in results if comparison_group(other) == comparison_group(result)]
        return result.large.item_us / median_low(costs)

    lines = [LEGEND, "", LINE.format(*HEADINGS)]
    for result in sorted(results, key=lambda result: max(result.growth / GROWTH, to_median(result)), reverse=True):
        large = result.large
        parts = (large.client, large.broker, large.postgres)
        lines.append(
            LINE.format(
                f"{result.feature}/{result.interface}",
                f"{large.size:,}",
                *(f"{value:,.1f}" for value in (result.small.item_us, large.item_us, result.growth, to_median(result))),
                "/".join(str(round(100 * part.cpu_ns / large.cpu_ns)) for part in parts),
                "/".join(str(round(part.peak_kib / 1024)) for part in parts),
            )
        )
    return "\n".join(lines)
