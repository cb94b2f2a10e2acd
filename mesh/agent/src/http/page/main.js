// Chooses the view by the address, and keeps its data current.

import { timeline } from "./events.js";
import { nodes, services, tasks } from "./lists.js";
import { map } from "./map.js";
import { errorsOf, overview } from "./overview.js";
import { el } from "./widgets.js";

// Each view with its sources. A source that no open view needs costs the cluster nothing.
const VIEWS = new Map([
  ["overview", [overview, ["all", "problems", "top"]]],
  ["services", [services, ["all", "history"]]],
  ["nodes", [nodes, ["all", "history"]]],
  ["tasks", [tasks, ["all"]]],
  ["events", [timeline, ["all", "events"]]],
  ["map", [map, ["all", "calls"]]],
]);

// The sources load independently, because most of them wait for silent members.
const source = (path, intervalMs, timeoutMs) => ({ path, intervalMs, timeoutMs, due: 0, value: null, error: null });
const sources = {
  all: source("api/all.json", 2000, 5000),
  history: source("api/history.json", 10000, 5000),
  problems: source("page/problems.json", 5000, 60000),
  events: source("page/events.json", 10000, 60000),
  top: source("page/top.json", 4000, 60000),
};

const $ = selector => document.querySelector(selector);
const markup = new WeakMap();
let view, needs, options;

function navigate() {
  const [asked, query] = location.hash.slice(1).split("?"), name = VIEWS.has(asked) ? asked : "overview";
  const before = needs ?? [];
  [view, needs] = VIEWS.get(name);
  options = new URLSearchParams(query);
  const path = `page/map.json?${new URLSearchParams([...options].filter(([key]) => key !== "zoom"))}`;
  if (sources.calls?.path !== path) sources.calls = source(path, 10000, 60000);
  for (const key of needs.filter(it => !before.includes(it))) Object.assign(sources[key], { value: null, error: null, due: 0 });
  for (const tab of $("nav").children) tab.ariaCurrent = tab.hash === "#" + name ? "page" : null;
  render();
  scrollTo(0, 0);
  poll();
}

function poll() {
  if (!document.hidden) needs.map(key => sources[key]).filter(it => it.due <= performance.now()).forEach(load);
}

async function load(source) {
  source.due = Infinity;
  try {
    const answer = await fetch(source.path, { signal: AbortSignal.timeout(source.timeoutMs) });
    if (!answer.ok) throw new Error(`status ${answer.status}`);
    Object.assign(source, { value: await answer.json(), error: null, loaded: new Date() });
  } catch (error) {
    source.error = error.message;
  }
  source.due = performance.now() + source.intervalMs;
  render();
}

function render() {
  const data = Object.fromEntries(needs.map(key => [key, sources[key].value]));
  const failed = needs.map(key => sources[key]).find(it => it.error);
  const [className, textContent] = failed ? ["lost", "disconnected"] : data.all ? ["", "live"] : ["waiting", "connecting"];
  if ($("#live").textContent !== textContent) Object.assign($("#live"), { className, textContent });
  const sections = failed ? [outage(failed)] : [];
  if (data.all) {
    const { node, advertise, version } = data.all.status, errors = errorsOf(data.problems) || data.all.status.problems.length;
    document.title = (errors ? `(${errors}) ` : "") + node + " · portolan";
    $("#node").textContent = node;
    $("#where").textContent = `${advertise} · portolan ${version}`;
    sections.push(...view({ ...data, options, filter: $("#filter").value.trim().toLowerCase() }));
  }
  $("main").classList.toggle("stale", !!failed);
  replaceChanged($("main"), sections);
}

const outage = ({ path, error, loaded }) => el("section", { id: "outage", className: "verdict bad" },
  el("h2", {}, loaded ? `The agent has been unreachable since ${loaded.toLocaleTimeString()}` : "The agent is unreachable"),
  el("p", {}, `This page is out of date. Failed to load ${path}: ${error}. Retrying.`));

// A section that has not changed keeps its focus, its scroll position and the reader's selection.
function replaceChanged(parent, sections) {
  sections.forEach((fresh, at) => {
    const present = parent.children[at];
    markup.set(fresh, fresh.outerHTML);
    if (!present) parent.append(fresh);
    else if (markup.get(present) !== markup.get(fresh)) present.replaceWith(fresh);
  });
  while (parent.children.length > sections.length) parent.lastChild.remove();
}

$("#filter").addEventListener("input", render);
addEventListener("hashchange", navigate);
setInterval(poll, 500);
navigate();
