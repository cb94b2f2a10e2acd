// The elements and the formats that all views use.

const MAX_ROWS = 500;

// Everything from the cluster becomes text, never markup.
export function el(tag, props, ...children) {
  const node = Object.assign(document.createElement(tag), props);
  node.append(...children.filter(child => child !== null && child !== ""));
  return node;
}
export const TONES = {
  alive: "good", up: "good", healthy: "good", serving: "good", ready: "good",
  suspect: "warn", starting: "warn", draining: "warn", leaving: "warn", "not ready": "warn", "no task": "warn",
  pause: "warn", cordoned: "warn", problem: "warn", resolved: "good", held: "good", drain: "warn", down: "bad", unhealthy: "bad", "not served": "bad",
};
export const badge = word => word ? el("span", { className: "badge " + (TONES[word] || "") }, word) : "";
export const mono = text => el("span", { className: "mono" }, text);
export const soft = text => text ? el("span", { className: "soft" }, text) : "";
export const lines = (items, make) => items.length ? el("span", {}, ...items.flatMap((item, i) => i ? [el("br"), make(item)] : [make(item)])) : "";
export const bad = text => el("span", { className: "bad" }, text);

const SVG = document.querySelector("svg").namespaceURI;
export function svg(tag, attributes, ...children) {
  const node = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

// New flows, and failures in red before them. Each step is one unit wide.
export function sparkline(line) {
  if (!line) return "";
  const sum = values => values.reduce((all, value) => all + value, 0);
  const [flows, failures] = [sum(line.flows), sum(line.failures)];
  const most = Math.max(...line.flows, ...line.failures);
  const height = value => value && Math.max(2, 24 * value / most);
  const area = (values, className) => svg("path", { class: className,
    d: "M0 24" + values.map((value, at) => `V${(24 - height(value)).toFixed(1)}H${at + 1}`).join("") + "V24z" });
  const said = `${flows} new flows and ${failures} failures in the last 15 minutes; peak of ${most} in 10 s`;
  return el("span", { className: "graph", title: said },
    svg("svg", { viewBox: `0 0 ${line.flows.length} 24`, preserveAspectRatio: "none", role: "img", "aria-label": said },
      area(line.flows, "flows"), area(line.failures, "failures")),
    el("span", {}, short(flows) + " flows", failures ? bad(` ${short(failures)} failed`) : ""));
}
export const short = new Intl.NumberFormat("en", { notation: "compact" }).format;
export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(count, 1)) / 3));
  return (power ? (count / 1000 ** power).toFixed(1) : Math.round(count)) + "\u00a0" + ["B", "kB", "MB", "GB", "TB"][power];
}

export function duration(seconds) {
  const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const at = Math.max(0, units.findIndex(([size]) => seconds >= size));
  const [[size, unit], next] = [seconds >= 1 ? units[at] : units[3], units[at + 1]];
  const rest = next && seconds >= 60 ? Math.floor(seconds % size / next[0]) : 0;
  return `${Math.floor(seconds / size)} ${unit}` + (rest ? ` ${rest} ${next[1]}` : "");
}

export const note = (...children) => el("p", { className: "note" }, ...children);
export const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
export const some = (names, most) => names.slice(0, most).join(", ") + (names.length > most ? `, +${names.length - most} more` : "");
export const href = (view, options) => `#${view}?${new URLSearchParams(options)}`;
export const link = (text, target) => el("a", { href: target }, text);
export const serviceLink = name => el("a", { className: "name", href: href("map", { service: name }) }, name);

// Returns notes on the nodes whose figures are missing. Only the first reasons are shown.
export function missingNotes(missing) {
  if (!missing.length) return [];
  const nodes = [...new Set(missing.map(it => it.node))], reasons = [...new Set(missing.map(it => it.reason))];
  const more = reasons.length > 3 ? [`+${reasons.length - 3} more. Use the CLI to see all reasons.`] : [];
  return [`Data is missing from ${some(nodes, 6)}:`, ...reasons.slice(0, 3), ...more].map(text => note(text));
}

function cell([label, make, className], row) {
  const td = el("td", { className: className || "" }, make(row));
  td.dataset.label = label;
  td.classList.toggle("empty", td.textContent === "");
  return td;
}

// Returns a section with a table. A column is its label, a function that makes a cell, and the cell's class.
// `more` leads to a view that shows more than `most` rows.
export function table({ id, title, columns, empty, most = MAX_ROWS, more }, all, filter, ...notes) {
  const rows = [];
  for (const row of all) {
    if (rows.length === most) break;
    const tr = el("tr", {}, ...columns.map(column => cell(column, row)));
    if (tr.textContent.toLowerCase().includes(filter)) rows.push(tr);
  }
  const count = rows.length === all.length ? String(all.length) : `${rows.length} of ${all.length}`;
  const rest = rows.length < most || all.length === most ? "" : soft(more ? link("Show all", more) : "Use the filter to find the rest.");
  const heads = columns.map(([label, , className]) => el("th", { scope: "col", className: className || "" }, label));
  const body = rows.length
    ? el("table", {}, el("thead", {}, el("tr", {}, ...heads)), el("tbody", {}, ...rows))
    : el("div", { className: "none" }, all.length ? "Nothing matches the filter." : empty);
  return el("section", id ? { id } : {}, el("h2", {}, title, soft(count), rest), el("div", { className: "card" }, body), ...notes);
}
