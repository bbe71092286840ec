// Draws each element that has a `data-chart` attribute, and redraws it after a refresh.
//
// The attribute holds JSON: {kind, unit, times, series: [{label, tone, values}], marks}.
//   kind   "bars" (stacked), "lines" (two series, each on its own axis) or "rate"
//   unit   "count" or "seconds"
//   times  Unix milliseconds, one per value
//   marks  optional vertical lines: [{time, label, tone}]
// A rate chart receives one reading of each counter per refresh, and plots their increase per second.
(() => {
  const RATE_POINTS = 60;
  const MIN_MINUTES = 10;
  const INTERVALS = 4; // Between the ticks of an axis, at most.
  const CLOCK_STEPS = [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200]; // Seconds
  const TIME_UNITS = [["d", 86400], ["h", 3600], ["m", 60], ["s", 1]];
  const charts = new Map(); // element -> {chart, readings}

  // Canvas cannot resolve CSS variables or light-dark().
  function color(name) {
    const probe = document.body.appendChild(document.createElement("span"));
    probe.style.color = `var(--${name})`;
    const resolved = getComputedStyle(probe).color;
    probe.remove();
    return resolved;
  }

  // The ticks of an axis pass their step, so that they share a unit.
  function formatValue(value, unit, step = value / 2) {
    const round = (number) => number.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
    if (unit !== "seconds" || value === 0) return round(value);
    if (value < 1) return `${round(value * 1000)}ms`;
    const [name, length] = TIME_UNITS.find(([, length]) => length <= Math.max(step, 1));
    return round(value / length) + name;
  }

  function formatTime(time, hasSeconds) {
    return new Date(time).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", second: hasSeconds ? "2-digit" : undefined, hourCycle: "h23" });
  }

  // The smallest round number, or round duration, that is at least `minimum`.
  function roundStep(minimum, unit) {
    if (unit === "seconds" && minimum > 5) return CLOCK_STEPS.find((step) => step >= minimum) ?? 86400 * Math.ceil(minimum / 86400);
    const magnitude = 10 ** Math.floor(Math.log10(minimum));
    return [1, 2, 5, 10].map((factor) => factor * magnitude).find((step) => step >= minimum);
  }

  function ticksBetween(first, last, step) {
    return Array.from({ length: Math.floor((last - first) / step + 1e-9) + 1 }, (_, index) => ({ value: first + index * step }));
  }

  // Leaves out the minutes before the first job, so that a new deployment is not squeezed into the right edge.
  function timeRange({ kind, times, series }) {
    const last = times.at(-1) ?? Date.now();
    if (kind === "rate") return { min: Math.min(times[0] ?? last, last - 20_000), max: last };
    const first = times.find((_, index) => series.some(({ values }) => values[index])) ?? times[0];
    return { min: Math.min(first, times.at(-MIN_MINUTES) ?? first) - 30_000, max: last + 30_000 };
  }

  function timeAxis(spec, ticks) {
    const { min, max } = timeRange(spec);
    const step = 1000 * roundStep((max - min - (spec.kind === "rate" ? 0 : 60_000)) / 1000 / INTERVALS, "seconds");
    const zone = new Date(max).getTimezoneOffset() * 60_000;
    return {
      type: "linear",
      min,
      max,
      offset: false,
      stacked: spec.kind === "bars",
      grid: { display: false, offset: false },
      border: { color: color("border") },
      afterBuildTicks: (axis) => (axis.ticks = ticksBetween(Math.ceil((min - zone) / step) * step + zone, max, step)),
      ticks: { ...ticks, maxRotation: 0, callback: (time) => formatTime(time, step < 60_000) },
    };
  }

  function valueAxis({ kind, unit }, ticks, position) {
    return {
      position,
      stacked: kind === "bars",
      bounds: "data",
      min: 0,
      suggestedMax: { bars: INTERVALS, lines: INTERVALS / 1000, rate: 1 }[kind],
      grid: { color: color("border"), display: position === "left" },
      border: { display: false },
      afterBuildTicks(axis) {
        const step = roundStep(axis.max / INTERVALS, unit);
        axis.max = step * (kind === "lines" ? INTERVALS : Math.ceil(axis.max / step)); // Two axes share their grid lines.
        axis.ticks = ticksBetween(0, axis.max, step);
      },
      ticks: { ...ticks, autoSkip: false, callback: (value, _, all) => formatValue(value, unit, all[1].value) },
    };
  }

  function toRates(spec, readings) {
    if (readings.at(-1)?.times[0] !== spec.times[0]) readings.push(spec);
    readings.splice(0, readings.length - RATE_POINTS - 1);
    const pairs = readings.slice(1).map((reading, index) => [readings[index], reading]);
    const rate = (index) => ([before, after]) => {
      const increase = after.series[index].values[0] - before.series[index].values[0];
      return Math.max(0, (increase * 1000) / (after.times[0] - before.times[0]));
    };
    return {
      ...spec,
      times: pairs.map(([, after]) => after.times[0]),
      series: spec.series.map((series, index) => ({ ...series, values: pairs.map(rate(index)) })),
    };
  }

  function options(spec) {
    const { kind, unit, series } = spec;
    const ticks = (tone = "muted") => ({ color: color(tone), font: { size: 11 } });
    const title = ([item]) => formatTime(item.parsed.x, kind === "rate");
    const label = (item) => ` ${item.dataset.label}: ${formatValue(item.parsed.y, unit)}`;
    return {
      animation: false,
      maintainAspectRatio: false,
      interaction: { mode: "index", intersect: false },
      scales: {
        x: timeAxis(spec, ticks()),
        ...(kind === "lines"
          ? { y0: valueAxis(spec, ticks(series[0].tone), "left"), y1: valueAxis(spec, ticks(series[1].tone), "right") }
          : { y0: valueAxis(spec, ticks(), "left") }),
      },
      plugins: {
        legend: { position: "bottom", labels: { color: color("muted"), usePointStyle: true, boxWidth: 7, boxHeight: 7 } },
        tooltip: { callbacks: { title, label } },
        marks: { items: (spec.marks ?? []).map((mark) => ({ ...mark, color: color(mark.tone) })) },
      },
    };
  }

  function dataset(kind, { label, tone, values }, index) {
    const stroke = color(`${tone}-chart`);
    const isAlone = ({ dataIndex }) => values[dataIndex - 1] == null && values[dataIndex + 1] == null;
    return {
      label,
      data: values,
      yAxisID: kind === "lines" ? `y${index}` : "y0",
      borderColor: stroke,
      backgroundColor: kind === "rate" ? stroke.replace(")", ", 0.12)") : stroke,
      pointBackgroundColor: stroke,
      fill: kind === "rate",
      borderWidth: kind === "bars" ? 0 : 2,
      pointRadius: (context) => (isAlone(context) ? 2 : 0),
      cubicInterpolationMode: "monotone",
    };
  }

  // A minute is plotted at its start, and so extends half a minute to each side. Labels that would overlap are left out.
  const marks = {
    id: "marks",
    afterDatasetsDraw({ ctx, scales, chartArea: { left, top, bottom } }, _, { items = [] }) {
      ctx.save();
      ctx.setLineDash([3, 3]);
      Object.assign(ctx, { font: `11px ${Chart.defaults.font.family}`, textAlign: "left", textBaseline: "top", lineWidth: 1 });
      let free = Infinity;
      for (const { time, label, color } of [...items].reverse()) {
        const x = scales.x.getPixelForValue(time - 30_000);
        if (x < left) break;
        ctx.strokeStyle = ctx.fillStyle = color;
        ctx.stroke(new Path2D(`M${x} ${top}V${bottom}`));
        if (x > free) continue;
        const text = label.slice(0, 12);
        free = Math.max(x - ctx.measureText(text).width - 4, left + 2);
        ctx.fillText(text, free, top + 2);
      }
      ctx.restore();
    },
  };

  function draw(element) {
    let spec = JSON.parse(element.dataset.chart);
    if (!charts.has(element)) {
      const type = spec.kind === "bars" ? "bar" : "line";
      charts.set(element, { chart: new Chart(element.querySelector("canvas"), { type, plugins: [marks] }), readings: [] });
    }
    const { chart, readings } = charts.get(element);
    if (spec.kind === "rate") spec = toRates(spec, readings);
    chart.options = options(spec);
    chart.data.labels = spec.times;
    // Keeping the dataset objects preserves which series the user has hidden.
    chart.data.datasets = spec.series.map((series, index) => Object.assign(chart.data.datasets[index] ?? {}, dataset(spec.kind, series, index)));
    chart.update();
  }

  function drawAll() {
    for (const [element, { chart }] of charts) {
      if (element.isConnected) continue;
      chart.destroy();
      charts.delete(element);
    }
    document.querySelectorAll("[data-chart]").forEach(draw);
  }

  Chart.defaults.font.family = getComputedStyle(document.body).fontFamily;
  drawAll();
  document.addEventListener("htmx:after:swap", drawAll);
  document.addEventListener("echomq:theme", drawAll);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawAll);
})();
