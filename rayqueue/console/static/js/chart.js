// Line charts of the last hour, drawn by Chart.js. The server takes that library from the package "chartkick".

import { card } from "./components.js";
import { h } from "./dom.js";
import * as format from "./format.js";

const MIN_SPAN_MS = 120000;

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

/**
 * Returns a card with a chart, and a function that draws a history from the API.
 *
 * @param {Array<{name, label, color}>} series `name` is a column of the history, and `color` is a CSS variable.
 * @param {Function} formatValue Formats a value for the axis and the tooltip.
 * @param {AbortSignal} signal Destroys the chart.
 */
export function historyChart(title, series, formatValue, signal) {
  const canvas = h("canvas", { role: "img", "aria-label": `${title} over the last hour` });
  let chart;
  signal.addEventListener("abort", () => chart?.destroy());

  function draw(history) {
    chart ??= new Chart(canvas, { type: "line", data: { datasets: series.map(({ label }) => ({ label, data: [] })) } });
    const times = history.time_ms;
    series.forEach((line, index) => {
      Object.assign(chart.data.datasets[index], {
        data: times.map((x, at) => ({ x, y: history[line.name][at] })),
        borderColor: color(line.color),
        backgroundColor: `${color(line.color)}22`,
        fill: index === 0,
        borderDash: index === 0 ? [] : [5, 4], // Equal lines would hide each other.
        order: -index,
      });
    });
    const end = times.at(-1) ?? Date.now();
    chart.options = options(Math.min(times[0] ?? end, end - MIN_SPAN_MS), end);
    chart.update();
  }

  /** Returns a power of two for an axis of bytes, so that its labels are round. */
  function byteStep() {
    if (formatValue !== format.bytes) return undefined;
    const largest = Math.max(4, ...chart.data.datasets.flatMap(({ data }) => data.map(({ y }) => y)));
    return 2 ** Math.ceil(Math.log2(largest / 4));
  }

  function options(min, max) {
    const ticks = { color: color("muted"), maxRotation: 0, font: { size: 11 } };
    const label = (item) => `${item.dataset.label}: ${formatValue(item.parsed.y)}`;
    return {
      animation: false,
      maintainAspectRatio: false,
      parsing: false,
      interaction: { mode: "index", intersect: false },
      elements: { point: { radius: 0 }, line: { borderWidth: 1.75 } },
      plugins: {
        legend: { display: false },
        tooltip: { callbacks: { title: ([item]) => format.clock(item.parsed.x), label } },
      },
      scales: {
        x: {
          type: "time",
          min,
          max,
          time: { unit: "minute", displayFormats: { minute: "HH:mm" } },
          grid: { display: false },
          border: { color: color("border") },
          ticks: { ...ticks, maxTicksLimit: 6 },
        },
        y: {
          min: 0,
          suggestedMax: 4,
          grid: { color: color("border") },
          border: { display: false },
          ticks: { ...ticks, maxTicksLimit: 5, callback: formatValue, stepSize: byteStep() },
        },
      },
    };
  }

  const legend =
    series.length > 1 &&
    h(
      "span.legend",
      series.map((line) => h(`span.key.${line.color}`, line.label)),
    );
  return { element: card([title, legend], h("div.chart", canvas)), draw };
}

/** Returns the charts of the records, the bytes and the lag of the cluster or of one topic. */
export function trafficCharts(signal) {
  const inAndOut = (prefix) => [
    { name: `${prefix}_in`, label: "In", color: "series-1" },
    { name: `${prefix}_out`, label: "Out", color: "series-2" },
  ];
  return chartRow([
    historyChart("Records per second", inAndOut("records"), format.shortNumber, signal),
    historyChart("Bytes per second", inAndOut("bytes"), format.bytes, signal),
    historyChart("Consumer lag", [{ name: "lag", label: "Records", color: "series-3" }], format.shortNumber, signal),
  ]);
}

/** Places charts side by side. The result draws all of them from one history. */
export const chartRow = (charts) => ({
  element: h(
    "div.charts",
    charts.map((chart) => chart.element),
  ),
  draw: (history) => charts.forEach((chart) => chart.draw(history)),
});
