// The view Map. The agent selects the calls and lays them out.

import { bad, bytes, el, href, link, missingNotes, note, plural, serviceLink, short, mono, svg, table } from "./widgets.js";

const MARGIN = 22, MAX_LABEL = 15;

export function map({ calls, filter, options }) {
  if (!calls) return [note("Loading calls from all nodes.")];
  const service = options.get("service"), { Ok: drawing, Err: error } = calls.drawing;
  const picture = drawing?.boxes.length ? draw(drawing, calls, options) : el("div", { className: "none" }, error ?? CALLS.empty);
  const missing = missingNotes(calls.missing);
  const head = [toolbar(calls, options), el("section", { id: "drawing" }, el("div", { className: "card" }, picture), ...missing)];
  if (!service) return [...head, table(CALLS, calls.rows, filter)];
  return [
    ...head,
    table(RULES, calls.rules, ""),
    table({ ...CALLS, id: "callers", title: "Callers" }, calls.rows.filter(row => row.to === service), filter),
    table({ ...CALLS, id: "destinations", title: "Destinations" }, calls.rows.filter(row => row.from === service), filter),
  ];
}

function toolbar(calls, options) {
  const toggle = (key, on, off) => {
    const next = new URLSearchParams(options);
    if (options.has(key)) next.delete(key); else next.set(key, true);
    return link(options.has(key) ? off : on, href("map", next));
  };
  const onchange = ({ target: { value } }) => { location.hash = href("map", value ? { stack: value } : {}); };
  const stacks = ["", ...calls.stacks].map(value => el("option", { value, defaultSelected: value === options.get("stack") }, value || "All stacks"));
  return el("div", { className: "toolbar" },
    el("h2", {}, options.get("service") ?? "Service map"),
    options.has("service") ? link("Full map", "#map") : el("select", { onchange, ariaLabel: "Stack" }, ...stacks),
    toggle("zoom", "Actual size", "Fit to window"),
    calls.removed.length ? toggle("removed", `Show ${plural(calls.removed.length, "removed service")}`, "Hide removed services") : "",
    calls.missing.length ? bad(`Incomplete data from ${plural(calls.missing.length, "node")}`) : "",
    note("Red: failing. Dashed: refused by a rule. Dashed amber: audited only."));
}

function draw({ boxes, stacks, edges }, { rows, removed }, options) {
  const arrows = edges.map(edge => {
    const own = rows.filter(row => row.from === edge.from && row.to === edge.to), state = stateOf(own);
    return { ...edge, state, shape: arrow(edge, state, own) };
  });
  const highlight = name => arrows.forEach(it => it.shape.classList.toggle("dim", !!name && it.from !== name && it.to !== name));
  const shapes = boxes.map(([{ name, stack }, rect]) => {
    const label = stack && name.startsWith(stack + "_") ? name.slice(stack.length + 1) : name;
    const target = href("map", removed.includes(name) ? { service: name, removed: true } : { service: name });
    const shape = svg("a", { class: "box", href: target }, svg("title", {}, name), svg("rect", { ...rect, rx: 6 }),
      svg("text", { x: rect.x + rect.width / 2, y: rect.y + 16, "text-anchor": "middle" }, clip(label)));
    shape.classList.toggle("absent", name.startsWith("(") || removed.includes(name));
    shape.classList.toggle("failing", !name.startsWith("(") && arrows.some(it => it.to === name && it.state === "failing"));
    shape.classList.toggle("selected", name === options.get("service"));
    shape.onmouseenter = shape.onfocus = () => highlight(name);
    shape.onmouseleave = shape.onblur = () => highlight(null);
    return shape;
  });
  const frames = stacks.map(([, rect]) => svg("g", { class: "stack" }, svg("rect", { ...rect, rx: 8 })));
  const titles = stacks.map(([stack, { x, y }]) => svg("a", { class: "stack", href: href("map", { stack }) }, svg("text", { x: x + 4, y: y + 4 }, stack)));
  const corners = [...boxes, ...stacks].flatMap(([, it]) => [[it.x, it.y], [it.x + it.width, it.y + it.height]]).concat(edges.flatMap(it => it.points));
  const [[left, width], [top, height]] = [0, 1].map(axis => {
    const values = corners.map(point => point[axis]), least = Math.min(...values) - MARGIN;
    return [least, Math.max(...values) + MARGIN - least];
  });
  return svg("svg", { width, height, viewBox: [left, top, width, height].join(" "), class: options.has("zoom") ? "" : "fitted" },
    ...frames, ...arrows.map(it => it.shape), ...titles, ...shapes);
}

// Each curve stays within the rectangle between its two points, which is free of boxes.
function arrow({ from, to, points }, state, rows) {
  const curves = points.slice(1).map(([x, y], at) => {
    const [lastX, lastY] = points[at], middle = (lastX + x) / 2;
    return `C${middle} ${lastY} ${middle} ${y} ${x} ${y}`;
  });
  const [x, y] = points.at(-1), back = 6 * Math.sign(points.at(-2)[0] - x);
  return svg("g", { class: `edge ${state}`.trim() }, svg("title", {}, `${from} to ${to}: ${rows.map(port).join(", ")}`),
    svg("path", { class: "line", d: `M${points[0]}${curves.join("")}` }), svg("path", { d: `M${x + back} ${y - 3}L${x} ${y}l${back} 3` }));
}

function stateOf(rows) {
  if (rows.some(it => it.refused)) return "refused";
  if (rows.some(it => it.failing)) return "failing";
  return rows.some(it => it.would_refuse) ? "audited" : "";
}

const clip = label => label.length > MAX_LABEL ? label.slice(0, 7) + "…" + label.slice(-7) : label;
const allowed = list => list ? list.join(", ") || "nobody" : "anybody";
const port = row => row.port ? `${row.port}/${row.protocol}` : isNaN(row.protocol) ? "others" : `protocol ${row.protocol}`;

const RULES = { id: "rules", title: "Rules", empty: "No service or container currently has this name.", columns: [
  ["May be called by", r => allowed(r?.from)],
  ["May call", r => allowed(r?.to)],
  ["Other calls", r => !r ? "" : r.audit ? "are allowed and counted (audit)" : "are refused"],
] };

const CALLS = { title: "Calls", empty: "No calls recorded.", columns: [
  ["From", r => serviceLink(r.from)],
  ["To", r => serviceLink(r.to)],
  ["Port", r => mono(port(r))],
  ["Connections", r => short(r.connections), "num"],
  ["Failed", r => (r.failing ? bad : String)(short(r.failures)), "num"],
  ["Sent", r => bytes(r.bytes_sent), "num"],
  ["Received", r => bytes(r.bytes_received), "num"],
  ["Retransmits", r => short(r.retransmissions), "num"],
  ["Round trip", r => r.rtt_us === null ? "" : (r.rtt_us / 1000).toFixed(2) + " ms", "num"],
  ["Rules", r => r.refused ? bad("refused " + short(r.refused)) : r.would_refuse ? "would refuse " + short(r.would_refuse) : ""],
] };
