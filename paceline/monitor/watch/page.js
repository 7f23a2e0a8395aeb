// Polls the run's state and draws it. A run's text enters the page only as text nodes, never as markup.
"use strict";

const REFRESH_MS = 2000;
const FIRST_METRICS = 9;
const MARKED_POINTS = 30;
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 }).format;
const isExtreme = (x) => x !== 0 && (Math.abs(x) < 0.99e-4 || Math.abs(x) >= 1e15);
const scientific = (x) => (x ? x.toExponential(3).replace(/\.?0*e/, "e") : "0");
const number = (x) => (isExtreme(x) ? scientific(x) : compact(x));
const colour = (index) => `c${index % 8}`;

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  for (const child of children.flat(Infinity)) if (child) node.append(child);
  return node;
}
const html = (tag, classes, ...children) => fill(document.createElement(tag), classes && { class: classes }, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const card = (title, ...children) => html("section", "card", html("h2", "", title), children);
const legend = (names, classOf = (_, i) => colour(i)) =>
  html("div", "legend", names.map((name, i) => html("span", `key ${classOf(name, i)}`, name)));
const byId = (id) => document.getElementById(id);

let state = null;
let showsAll = false;

// Returns round values that enclose low and high.
function ticks(low, high, count, smallest = 0) {
  if (high <= low) high = low + 1;
  const rough = Math.max((high - low) / count, smallest);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const first = Math.floor(low / step);
  return Array.from({ length: Math.ceil(high / step) - first + 1 }, (_, i) => (first + i) * step);
}

// The charts and the timeline share one horizontal axis: steps, time, or a federation's rounds.
function sharedAxis(run) {
  const unit = run.axis === "round" ? "round" : location.hash === "#time" ? "time" : "step";
  const curves = (each) => Object.entries(unit === "step" ? each.by_step : each.series);
  const place = (mark) => (unit === "step" ? mark.step : mark.at);
  const ends = run.charts.flatMap((each) => curves(each).map(([, points]) => points.at(-1)[0]));
  const end = Math.max(0, ...ends, ...run.timeline.map(place)) || 1;
  const [scale, suffix] = unit !== "time" || end < 300 ? [1, "s"] : end < 18000 ? [60, "min"] : [3600, "h"];
  const time = (x) => `${+(x / scale).toFixed(2)} ${suffix}`;
  return {
    unit, curves, place, end,
    ticks: ticks(0, end / scale, 6, unit === "time" ? 0 : 1).map((x) => x * scale).filter((x) => x <= end),
    tick: (x) => (unit === "time" ? time(x) : x ? compact(x) : `${unit} 0`),
    label: (x) => (unit === "time" ? time(x) : `${unit} ${Math.round(x).toLocaleString("en")}`),
  };
}

const axisLabels = (axis, x, y) =>
  axis.ticks.map((at) => svg("text", { x: x(at), y, "text-anchor": "middle" }, axis.tick(at)));

// Returns the grid's values, and a value's height from 0 to 1. Extreme values are rescaled, so that nothing overflows.
function verticalAxis(values, fromZero) {
  const size = Math.max(...values.map(Math.abs));
  const unit = size > 1e100 ? 1e200 : size && size < 1e-100 ? 1e-200 : 1;
  const range = [...values.map((value) => value / unit), ...(fromZero || !size ? [0] : [])];
  const [low, high] = [Math.min(...range), Math.max(...range)];
  const margin = high - low < (size / unit) * 4e-3 ? (size / unit) * (high > low ? 2e-3 : 0.1) : 0;
  const levels = ticks(low - margin, high + margin, 4);
  return {
    levels: levels.map((level) => level * unit).filter(Number.isFinite),
    height: (value) => (value / unit - levels[0]) / (levels.at(-1) - levels[0]),
  };
}

function plot(title, curves, axis, fromZero) {
  const { levels, height } = verticalAxis(curves.flatMap(([, points]) => points.map((point) => point[1])), fromZero);
  const [left, width] = [44, 318];
  const x = (at) => +(left + (width * at) / axis.end).toFixed(1);
  const y = (value) => +(102 - 94 * height(value)).toFixed(1);
  const format = levels.some(isExtreme) ? scientific : compact;
  const grid = levels.map((level) => [
    svg("line", { x1: x(0), x2: x(axis.end), y1: y(level), y2: y(level) }),
    svg("text", { x: x(0) - 6, y: y(level) + 3, "text-anchor": "end" }, format(level)),
  ]);
  const lines = curves.map(([, points], i) =>
    svg("g", { class: colour(i) },
      svg("polyline", { points: points.map(([at, value]) => `${x(at)},${y(value)}`).join(" ") }),
      points.length <= MARKED_POINTS && points.map(([at, value]) => svg("circle", { cx: x(at), cy: y(value), r: 2 }))));
  const cursor = svg("g", {});
  const frame = { viewBox: "0 0 372 122", role: "img", "aria-label": title };
  const drawn = svg("svg", frame, grid, axisLabels(axis, x, 117), lines, cursor);
  drawn.onpointerleave = () => cursor.replaceChildren();
  drawn.onpointermove = (event) => {
    const pointed = new DOMPoint(event.clientX, event.clientY).matrixTransform(drawn.getScreenCTM().inverse()).x;
    const nearer = (a, b) => (Math.abs(x(a[0]) - pointed) <= Math.abs(x(b[0]) - pointed) ? a : b);
    const nearest = curves.map(([, points]) => points.reduce(nearer));
    const [at] = nearest.reduce(nearer);
    const side = x(at) > left + width / 2 ? { x: x(at) - 6, "text-anchor": "end" } : { x: x(at) + 6 };
    const texts = nearest.map(([, value], i) => (curves.length > 1 ? `${curves[i][0]}: ` : "") + number(value));
    cursor.replaceChildren(
      svg("line", { class: "cursor", x1: x(at), x2: x(at), y1: 8, y2: 102 }),
      ...nearest.map(([own, value], i) => svg("circle", { class: colour(i), cx: x(own), cy: y(value), r: 3 })),
      ...[axis.label(at), ...texts].map((text, i) => svg("text", { class: "readout", y: 16 + 11 * i, ...side }, text)));
  };
  return drawn;
}

function chart(each, last, axis) {
  const curves = axis.curves(each);
  const hasLegend = curves.length > 1 || each.kind === "system" || axis.unit === "round";
  return html("section", "card chart",
    html("div", "title", fill(html("h2", ""), { title: each.title }, [each.title]), html("span", "last", last)),
    curves.length > 0 && plot(each.title, curves, axis, each.kind !== "metric"),
    hasLegend && legend(curves.map(([name]) => name)),
    each.has_gaps && html("p", "legend key failure", "Values that are not finite are left out."));
}

function metricCharts({ run, last }, axis) {
  const wanted = byId("filter").value.trim().toLowerCase();
  const all = run.charts.map((each, i) => [each, last[i]]).filter(([each]) => each.kind !== "system");
  const found = all.filter(([each]) => each.title.toLowerCase().includes(wanted));
  const shown = showsAll ? found : found.slice(0, FIRST_METRICS);
  const more = html("button", "", showsAll ? "Show fewer" : `Show all ${found.length}`);
  more.onclick = () => {
    showsAll = !showsAll;
    draw();
  };
  const call = axis.unit === "round" ? "worker.report" : "worker.log";
  const none = all.length ? "No metric has this name." : `The script has not called ${call}(loss=...) yet.`;
  return [
    found.length ? html("div", "charts", shown.map((pair) => chart(...pair, axis))) : html("p", "dim", none),
    found.length > FIRST_METRICS && more,
  ];
}

function bar(shares, classOf = (_, i) => colour(i)) {
  return html("div", "bar", Object.entries(shares).map(([kind, share], i) => {
    const part = html("span", classOf(kind, i));
    part.style.width = `${100 * share}%`;
    part.title = `${kind}: ${Math.round(100 * share)}%`;
    return part;
  }));
}

function progress({ ratio }, [position, percent, left]) {
  const text = html("span", "", html("b", "", position), html("span", "dim", percent));
  return html("section", "card progress",
    html("div", "title", text, left && html("span", "last", left)), ratio !== null && bar({ done: ratio }));
}

function table(title, rows, footer) {
  const line = (tag, cells) => html("tr", "", cells.map((cell) => html(tag, "", cell)));
  const lines = [line("th", Object.keys(rows[0])), rows.map((row) => line("td", Object.values(row)))];
  return card(title, html("div", "scroll", html("table", "", lines)), footer);
}

function memory(rows, states) {
  const shares = ({ resident_bytes: own, available_bytes: available, total_bytes: total }) => (
    { "this process": own / total, "other use": Math.max(0, total - available - own) / total });
  const classOf = (_, i) => ["c0", "c7", "idle"][i];
  const kinds = legend([...Object.keys(shares(states[0])), "available"], classOf);
  return table("Memory", rows.map((row, i) => ({ ...row, "host memory": bar(shares(states[i]), classOf) })), kinds);
}

function pipeline([title, rows], { seconds, stages }) {
  const share = (time) => `${(100 * time) / seconds}%`;
  const strip = ({ spans }) => svg("svg", {}, spans.map(([kind, microBatch, start, end]) =>
    svg("rect", { class: kind, x: share(start), width: share(Math.max(0, end - start)), height: 20 },
      svg("title", {}, `${kind}${microBatch < 0 ? "" : ` ${microBatch}`}: ${number(1000 * (end - start))} ms`))));
  const kinds = new Set(stages.flatMap(({ spans }) => spans.map(([kind]) => kind)));
  const names = ["forward", "backward", "weights"].filter((kind) => kinds.has(kind));
  const drawn = table(title, rows.map((row, i) => ({ ...row, "micro-batches": strip(stages[i]) })),
    legend([...names, "idle"], (name) => name));
  drawn.classList.add("stages");
  return drawn;
}

function timeline(marks, axis) {
  if (!marks.length) return card("Timeline", html("p", "dim", "There are no checkpoints or failures."));
  const x = (at) => `${4 + (92 * at) / axis.end}%`;
  const lanes = { failure: 5, checkpoint: 14, info: 23 };
  const dots = marks.map((mark) =>
    svg("circle", { class: mark.kind, cx: x(axis.place(mark)), cy: lanes[mark.kind], r: 4.5 },
      svg("title", {}, mark.text)));
  const entries = marks.map((mark) =>
    html("p", `key ${mark.kind}`, html("span", "dim", axis.label(axis.place(mark))), " ", mark.text));
  const track = svg("line", { x1: x(0), x2: x(axis.end), y1: 14, y2: 14 });
  return card("Timeline",
    svg("svg", { height: 46 }, track, axisLabels(axis, x, 39), dots), html("div", "scroll events", entries.reverse()));
}

function summary({ run, headline, progress: phrases }) {
  return [
    html("header", "",
      html("h1", "", run.name), html("span", `status ${run.state === "done" ? run.status : run.state}`, run.state),
      run.detail && html("b", "detail", run.detail), html("span", "dim", run.settings),
      fill(html("a", ""), { href: "metrics" }, ["Prometheus metrics"])),
    run.error && html("p", "card failure", run.error),
    run.progress && progress(run.progress, phrases),
    html("div", "row", Object.entries(headline).map(([label, value]) =>
      html("div", "card", html("span", "dim", label), html("strong", "", value)))),
    run.findings.map(({ title, evidence, advice }) =>
      html("section", "card finding", html("h2", "", title), html("p", "", evidence), html("p", "", advice))),
  ];
}

function details({ run, tables, pipelines }, axis) {
  const title = run.is_pooled ? "Training" : "Workers";
  const workers = tables[title]?.map((row, i) => ({ ...row, "recent time": bar(run.workers[i].shares) }));
  return [
    metricCharts(state, axis),
    html("h2", "heading", "System"),
    run.verdict && html("p", "card", run.verdict),
    Object.entries(pipelines).map((entry, i) => pipeline(entry, run.pipelines[i])),
    run.choice.length ? html("pre", "card", run.choice.join("\n")) : "",
    tables.Ranks && table("Ranks", tables.Ranks),
    tables.Memory && memory(tables.Memory, run.memory),
    html("div", "charts", run.charts.filter((each) => each.kind === "system").map((each) => chart(each, "", axis))),
    workers && html("div", "row",
      table(title, workers, legend(Object.keys(run.workers[0].shares))),
      tables.Servers && table("Servers", tables.Servers)),
    timeline(run.timeline, axis),
    run.notes.map((note) => html("p", "dim", note)),
  ];
}

// The controls are never replaced, so that they keep their focus.
function draw() {
  if (!state) return;
  const axis = sharedAxis(state.run);
  const scrolled = [...document.querySelectorAll(".scroll")].map((box) => [box.scrollLeft, box.scrollTop]);
  for (const [id, parts] of [["summary", summary(state)], ["details", details(state, axis)]]) {
    byId(id).replaceWith(fill(html("div", ""), { id }, parts));
  }
  document.querySelectorAll(".scroll").forEach((box, i) => box.scrollTo(...(scrolled[i] ?? [0, 0])));
  document.querySelector("nav").hidden = false;
  byId("axes").hidden = axis.unit === "round";
  for (const link of byId("axes").children) link.setAttribute("aria-current", link.hash.startsWith(`#${axis.unit}`));
  document.title = `${state.run.name} · paceline`;
}

async function poll(drawn) {
  let delay = REFRESH_MS;
  try {
    const isSelecting = !getSelection().isCollapsed && document.activeElement !== byId("filter");
    if (drawn && (document.hidden || isSelecting)) return; // A redraw would clear the selection.
    const text = await (await fetch("state")).text();
    if (text !== drawn) {
      state = JSON.parse(text);
      draw();
    }
    drawn = text;
    if (state.run.scanning) delay = 300;
    byId("offline").hidden = true;
  } catch (error) {
    console.error(error);
    byId("offline").hidden = false;
  } finally {
    setTimeout(poll, delay, drawn);
  }
}

byId("filter").oninput = window.onhashchange = draw;
poll("");
