// Line charts of values over time, and the time range that the reader has chosen for them.

import { html, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { duration } from "./components.js";

const COLORS = ["#3b82f6", "#10b981", "#8b5cf6", "#06b6d4", "#64748b", "#84cc16"];
/** Red and amber are reserved for these series. */
const FAILURE_COLORS = {
  errors: "#ef4444",
  failed: "#ef4444",
  failures: "#ef4444",
  lost: "#ef4444",
  rejected: "#ef4444",
  cancelled: "#f59e0b",
  dropped: "#f59e0b",
};
const CHART_HEIGHT = 150;
const AXIS = { stroke: "#7b8494", grid: { stroke: "#7b849422", width: 1 }, ticks: { show: false } };
/** Each row has the least distance between ticks in seconds, and their format. */
const TIME_FORMATS = [
  [86_400, "{MMM} {D}"],
  [6 * 3600, "{WWW} {HH}:{mm}"],
  [60, "{HH}:{mm}"],
  [0, "{HH}:{mm}:{ss}"],
];
/** The distances between ticks, in seconds. uPlot's own include fractions, and skip from 1 to 5 minutes. */
const TIME_STEPS = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200, 86_400, 172_800, 345_600];
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

const RANGES = {
  "5 min": { lengthMs: 300_000, interval: "second", stepMs: 1000 },
  "1 h": { lengthMs: 3_600_000, interval: "minute", stepMs: 60_000 },
  "4 h": { lengthMs: 4 * 3_600_000, interval: "minute", stepMs: 60_000 },
  "24 h": { lengthMs: 24 * 3_600_000, interval: "hour", stepMs: 3_600_000 },
  "7 d": { lengthMs: 7 * 24 * 3_600_000, interval: "hour", stepMs: 3_600_000 },
};

/** Returns the time range, which is kept between pages, and the control that selects it. */
export function useRange() {
  const [name, setName] = useState(sessionStorage.range ?? "5 min");
  const onChange = (event) => setName((sessionStorage.range = event.target.value));
  const options = Object.keys(RANGES).map((one) => html`<option value=${one}>Last ${one}</option>`);
  return [RANGES[name], html`<select aria-label="Time range" value=${name} onChange=${onChange}>${options}</select>`];
}

/** Three digits keep ticks such as 12.5 ms exact. */
export const chartDuration = (ms) => duration(ms, 3);

/** A chart of the percentiles in a point's `field`. */
export const percentileChart = (field) => ({
  series: Object.fromEntries(["p50", "p90", "p99"].map((name) => [name, (point) => point[field]?.[name]])),
  format: chartDuration,
});

/** A chart of the `…PerSecond` fields of a point, or of its `group`. */
export const rateChart = (names, group) => ({
  series: Object.fromEntries(names.map((name) => [name, (point) => (point[group] ?? point)[`${name}PerSecond`]])),
});

/** A value without neighbors has no line, so it needs a marker. */
function isolatedPoints(chart, index) {
  const values = chart.data[index];
  return [...values.keys()].filter((at) => values[at] != null && values[at - 1] == null && values[at + 1] == null);
}

/** A narrow axis may have room for only one round time, which gives no scale. Its ends are then labelled instead. */
const atLeastTwo = (findTicks) => (chart, axis, min, max, step, space) => {
  const ticks = findTicks(chart, axis, min, max, step, space);
  return ticks.length < 2 ? [min, max] : ticks;
};

/** `series` maps labels to functions of a point. `span` has the first and last time on the axis, in seconds. */
function Chart({ title, points, span, series, format = compact.format }) {
  const container = useRef();
  const plot = useRef();
  useLayoutEffect(() => {
    const size = () => ({ width: container.current.clientWidth, height: CHART_HEIGHT });
    const value = (chart, hovered, index, position) => {
      const shown = position == null ? chart.data[index]?.at(-1) : hovered;
      return shown == null ? "–" : format(shown);
    };
    const lines = Object.keys(series).map((label, index) => {
      const stroke = FAILURE_COLORS[label] ?? COLORS[index % COLORS.length];
      return { label, value, stroke, width: 1.5, points: { show: false, fill: stroke, filter: isolatedPoints } };
    });
    const options = {
      ...size(),
      padding: [10, 34, 0, 0],
      series: [{ class: "hidden" }, ...lines],
      scales: {
        x: { range: (_chart, min, max) => [min, max] },
        y: { range: (_chart, _min, max) => [0, max * 1.1 || 1] },
      },
      axes: [
        { ...AXIS, size: 24, space: 72, incrs: TIME_STEPS, values: TIME_FORMATS },
        { ...AXIS, size: 66, space: 24, values: (_, ticks) => ticks.map((tick) => format(tick)) },
      ],
    };
    plot.current = new uPlot(options, [], container.current);
    plot.current.axes[0].splits = atLeastTwo(plot.current.axes[0].splits);
    const observer = new ResizeObserver(() => plot.current.setSize(size()));
    observer.observe(container.current);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    const seconds = points.map((point) => Date.parse(point.timestamp) / 1000);
    const [min, max] = span;
    plot.current.batch(() => {
      plot.current.setData([
        seconds,
        ...Object.values(series).map((read) => points.map((point) => read(point) ?? null)),
      ]);
      plot.current.setScale("x", { min, max });
    });
  }, [points, span]);
  return html`<section class="card"><h3>${title}</h3><div ref=${container} /></section>`;
}

/**
 * `charts` maps titles to a `series` and a `format`. The time axis covers the points or, with `range`,
 * the part of it from the first point to `end`, which is a time of the broker's clock.
 */
export function Charts({ charts, points, range, end = points.at(-1).timestamp }) {
  const endMs = Date.parse(end);
  const { lengthMs = Infinity, stepMs = 1000 } = range ?? {};
  const shownMs = Math.min(Math.max(endMs - Date.parse(points[0].timestamp), stepMs), lengthMs);
  const span = [(endMs - shownMs) / 1000, endMs / 1000];
  return html`<div class="charts">
    ${Object.entries(charts).map(([title, chart]) => html`<${Chart} key=${title} ...${{ title, points, span, ...chart }} />`)}
  </div>`;
}
