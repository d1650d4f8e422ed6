// A line chart of values over time.

import { html, useLayoutEffect, useRef } from "./vendor/preact.js";

const COLORS = ["#3b82f6", "#10b981", "#8b5cf6", "#06b6d4", "#64748b", "#84cc16"];
/** Red and amber are reserved for these series. */
const FAILURE_COLORS = { errors: "#ef4444", rejected: "#ef4444", dropped: "#f59e0b" };
const CHART_HEIGHT = 170;
const AXIS = { stroke: "#7b8494", grid: { stroke: "#7b849422", width: 1 }, ticks: { show: false } };
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** `series` maps labels to functions of a point. */
export function Chart({ title, points, series }) {
  const container = useRef();
  const plot = useRef();
  useLayoutEffect(() => {
    const size = () => ({ width: container.current.clientWidth, height: CHART_HEIGHT });
    const value = (chart, hovered, index, position) => {
      const shown = position == null ? chart.data[index]?.at(-1) : hovered;
      return shown == null ? "–" : compact.format(shown);
    };
    const lines = Object.keys(series).map((label, index) => ({
      label,
      value,
      stroke: FAILURE_COLORS[label] ?? COLORS[index % COLORS.length],
      width: 1.5,
      points: { show: false },
    }));
    const options = {
      ...size(),
      series: [{ class: "hidden" }, ...lines],
      scales: { y: { range: (_chart, _min, max) => [0, max * 1.1 || 1] } },
      axes: [
        { ...AXIS, size: 24, space: 80, values: "{HH}:{mm}:{ss}" },
        { ...AXIS, values: (_, ticks) => ticks.map(compact.format) },
      ],
    };
    plot.current = new uPlot(options, [], container.current);
    const observer = new ResizeObserver(() => plot.current.setSize(size()));
    observer.observe(container.current);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    const seconds = points.map((point) => Date.parse(point.timestamp) / 1000);
    plot.current.setData([seconds, ...Object.values(series).map((read) => points.map(read))]);
  }, [points]);
  return html`<section class="card"><h3>${title}</h3><div ref=${container} /></section>`;
}
