// Polls the run's state and draws it. A run's text enters the page only as text nodes, never as markup.
"use strict";

const REFRESH_MS = 2000;
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 }).format;
const number = (x) => (x && (Math.abs(x) < 1e-3 || Math.abs(x) >= 1e15) ? x.toExponential(1) : compact(x));
const colour = (index) => `c${index % 8}`;

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children.flat(Infinity).filter(Boolean));
  return node;
}
const html = (tag, classes, ...children) => fill(document.createElement(tag), classes && { class: classes }, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const card = (title, ...children) => html("section", "card", html("h2", "", title), children);
const legend = (names) => html("div", "legend", names.map((name, i) => html("span", `key ${colour(i)}`, name)));

// Returns round values that enclose low and high.
function ticks(low, high, count, smallest = 0) {
  if (high <= low) high = low + 1;
  const rough = Math.max(high / count - low / count, smallest);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const first = Math.floor(low / step);
  return Array.from({ length: Math.ceil(high / step) - first + 1 }, (_, i) => (first + i) * step);
}

// The charts and the timeline share one horizontal axis.
function sharedAxis(run) {
  const ends = run.charts.flatMap((each) => Object.values(each.series).map((points) => points.at(-1)[0]));
  const end = Math.max(0, ...ends, ...run.timeline.map((mark) => mark.at)) || 1;
  const inRounds = run.axis === "round";
  const [scale, unit] = inRounds || end < 300 ? [1, "s"] : end < 18000 ? [60, "min"] : [3600, "h"];
  return {
    end,
    ticks: ticks(0, end / scale, 6, inRounds ? 1 : 0).map((x) => x * scale).filter((x) => x <= end),
    label: (x) => (inRounds ? `round ${Math.round(x)}` : `${+(x / scale).toFixed(2)} ${unit}`),
  };
}

const axisLabels = (axis, x, y) =>
  axis.ticks.map((at) => svg("text", { x: x(at), y, "text-anchor": "middle" }, axis.label(at)));

function chart({ title, series }, axis) {
  const values = Object.values(series).flat().map((point) => point[1]);
  const levels = ticks(Math.min(0, ...values), Math.max(...values), 4);
  const x = (at) => 38 + (326 * at) / axis.end;
  const y = (value) => 102 - (94 * (value - levels[0])) / (levels.at(-1) - levels[0]);
  const grid = levels.map((level) => [
    svg("line", { x1: x(0), x2: x(axis.end), y1: y(level), y2: y(level) }),
    svg("text", { x: x(0) - 6, y: y(level) + 3, "text-anchor": "end" }, number(level)),
  ]);
  const curves = Object.entries(series).map(([name, points], i) =>
    svg("g", { class: colour(i) },
      svg("polyline", { points: points.map(([at, value]) => `${x(at)},${y(value)}`).join(" ") }),
      points.map(([at, value]) =>
        svg("circle", { class: points.length > 1 ? "point" : "", cx: x(at), cy: y(value), r: 3 },
          svg("title", {}, `${name}: ${number(value)} at ${axis.label(at)}`)))));
  const frame = { viewBox: "0 0 372 122", role: "img", "aria-label": title };
  return card(title, svg("svg", frame, grid, axisLabels(axis, x, 117), curves), legend(Object.keys(series)));
}

function timeBar(shares) {
  return html("div", "bar", Object.entries(shares).map(([kind, share], i) => {
    const part = html("span", colour(i));
    part.style.width = `${100 * share}%`;
    part.title = `${kind}: ${Math.round(100 * share)}%`;
    return part;
  }));
}

function table(title, rows, footer) {
  const line = (tag, cells) => html("tr", "", cells.map((cell) => html(tag, "", cell)));
  const lines = [line("th", Object.keys(rows[0])), rows.map((row) => line("td", Object.values(row)))];
  return card(title, html("div", "scroll", html("table", "", lines)), footer);
}

function timeline(marks, axis) {
  if (!marks.length) return card("Timeline", html("p", "dim", "There are no checkpoints or failures."));
  const x = (at) => `${2 + (96 * at) / axis.end}%`;
  const lanes = { failure: 5, checkpoint: 14, info: 23 };
  const dots = marks.map(({ at, kind, text }) =>
    svg("circle", { class: kind, cx: x(at), cy: lanes[kind], r: 4.5 }, svg("title", {}, text)));
  const entries = marks.map(({ at, kind, text }) =>
    html("p", `key ${kind}`, html("span", "dim", axis.label(at)), " ", text));
  const track = svg("line", { x1: x(0), x2: x(axis.end), y1: 14, y2: 14 });
  return card("Timeline",
    svg("svg", { height: 46 }, track, axisLabels(axis, x, 39), dots), html("div", "scroll events", entries.reverse()));
}

function draw({ run, headline, tables }) {
  const axis = sharedAxis(run);
  const workers = tables.Workers?.map((row, i) => ({ ...row, "recent time": timeBar(run.workers[i].shares) }));
  const main = html("main", "",
    html("header", "",
      html("h1", "", run.name), html("span", `status ${run.status}`, run.status), html("span", "dim", run.settings),
      fill(html("a", ""), { href: "metrics" }, ["Prometheus metrics"])),
    run.error && html("p", "card failure", run.error),
    html("div", "row", Object.entries(headline).map(([label, value]) =>
      html("div", "card", html("span", "dim", label), html("strong", "", value)))),
    run.findings.map(({ title, evidence, advice }) =>
      html("section", "card finding", html("h2", "", title), html("p", "", evidence), html("p", "", advice))),
    run.verdict && html("p", "card", run.verdict),
    html("div", "charts", run.charts.map((each) => chart(each, axis))),
    workers && html("div", "row",
      table("Workers", workers, legend(Object.keys(run.workers[0].shares))),
      tables.Servers && table("Servers", tables.Servers)),
    timeline(run.timeline, axis),
    run.notes.map((note) => html("p", "dim", note)));
  const scrolled = [...document.querySelectorAll(".scroll")].map((box) => [box.scrollLeft, box.scrollTop]);
  document.querySelector("main").replaceWith(main);
  main.querySelectorAll(".scroll").forEach((box, i) => box.scrollTo(...(scrolled[i] ?? [0, 0])));
  document.title = `${run.name} · paceline`;
}

async function poll(drawn) {
  let delay = REFRESH_MS;
  try {
    if (drawn && (document.hidden || !getSelection().isCollapsed)) return; // A redraw would clear the selection.
    const text = await (await fetch("state")).text();
    const state = JSON.parse(text);
    if (text !== drawn) draw(state);
    drawn = text;
    if (state.run.scanning) delay = 300;
    document.getElementById("offline").hidden = true;
  } catch (error) {
    console.error(error);
    document.getElementById("offline").hidden = false;
  } finally {
    setTimeout(poll, delay, drawn);
  }
}

poll("");
