"""Checks the labels that the dashboard's charts draw on their time axis. Run by dashboard.py."""

from itertools import pairwise

WIDTHS = [320, 390, 1280]
SPANS_S = [1, 4, 25, 50, 100, 200, 300, 900, 3600, 4 * 3600, 24 * 3600, 2 * 86_400, 7 * 86_400]

# Draws a chart of `seconds`, and returns its labels with their edges as fractions of its width.
DRAW = """async (seconds) => {
  const { html, render } = await import("./dashboard/vendor/preact.js");
  const { Charts } = await import("./dashboard/chart.js");
  const end = Date.parse("2025-06-11T10:04:47.300Z");
  const points = [end - 1000 * seconds, end].map((ms) => ({ timestamp: new Date(ms).toISOString() }));
  const parent = document.querySelector("main").appendChild(document.createElement("div"));
  render(html`<${Charts} charts=${{ Test: { series: { one: () => 1 } } }} points=${points} />`, parent);
  const canvas = parent.querySelector("canvas");
  const context = canvas.getContext("2d");
  let labels = [];
  context.clearRect = () => (labels = []);
  context.fillText = (text, x) => {
    if (context.textAlign !== "center") return;
    const half = context.measureText(text).width / 2;
    labels.push({ text, left: (x - half) / canvas.width, right: (x + half) / canvas.width });
  };
  await new Promise(requestAnimationFrame);
  render(null, parent);
  parent.remove();
  return labels;
}"""


def is_readable(labels):
    if len(labels) < 2 or labels[0]["left"] < 0 or labels[-1]["right"] > 1:
        return False
    return all(one["right"] < other["left"] and one["text"] != other["text"] for one, other in pairwise(labels))


def check_time_axis(page):
    original = page.viewport_size
    unreadable = []
    for width in WIDTHS:
        page.set_viewport_size({**original, "width": width})
        for seconds in SPANS_S:
            labels = page.evaluate(DRAW, seconds)
            if not is_readable(labels):
                unreadable.append((width, seconds, [label["text"] for label in labels]))
    page.set_viewport_size(original)
    assert not unreadable, unreadable
