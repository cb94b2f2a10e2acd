// The first screen: the problems, the ports and the clients of the whole cluster.

import { bad, badge, bytes, el, href, link, missingNotes, mono, note, plural, serviceLink, short, soft, some, table } from "./widgets.js";

const FIRST_PROBLEMS = 3, FIRST_ROWS = 10;
// The consequences that may have a second cause of their own, and so keep their remedy.
const MAY_OUTLAST_CAUSE = ["service_tasks_fail", "docker_troubled", "member_down"];
const EXPANDED = href("overview", { all: true });

export function overview({ all, problems, top, filter, options }) {
  const expanded = options.has("all"), limit = expanded ? {} : { most: FIRST_ROWS, more: EXPANDED };
  const head = [verdict(problems, all, expanded), tiles(all, top)];
  if (!top) return [...head, note("Loading traffic from all nodes.")];
  const failingFirst = [...top.ports].sort((a, b) => (b.failed_per_s > 0) - (a.failed_per_s > 0));
  const unknown = top.missing.length ? { empty: "No traffic recorded, but the data is incomplete." } : {};
  return [
    ...head,
    table({ ...PORTS, ...limit, ...unknown }, failingFirst, filter, ...missingNotes(top.missing)),
    table({ ...CLIENTS, ...limit, ...unknown }, top.clients, filter, top.redacted
      ? note("Client addresses are visible only to browsers on loopback, unless you set ", mono("http_show_clients = true"), ". ", mono("portolan top"), " also shows them.")
      : note(mono("portolan ban ADDRESS"), " blocks a client on all nodes.")),
  ];
}

export const errorsOf = problems => problems?.problems.filter(it => it.severity === "error").length ?? 0;

function verdict(problems, { status, nodes }, expanded) {
  const box = (tone, ...children) => el("section", { id: "problems", className: "verdict " + tone }, ...children);
  if (!problems) return box("", el("h2", {}, "Checking all nodes for problems"));
  const errors = errorsOf(problems), warnings = problems.problems.length - errors, silent = problems.unanswered;
  const causes = problems.problems.filter(it => it.caused_by === undefined);
  const effectsOf = cause => problems.problems.filter(it => problems.problems[it.caused_by] === cause);
  // Many errors of one kind must not hide the other kinds.
  const firstOfKind = new Set(new Map(causes.filter(it => it.severity === "error").reverse().map(it => [it.code, it])).values());
  const ordered = expanded ? causes : [...causes].sort((a, b) => firstOfKind.has(b) - firstOfKind.has(a));
  const isDown = node => causes.some(it => it.code === "member_down" && it.about?.node === node);
  // The list of nodes is newer than the problems.
  const doubted = nodes.filter(it => ["suspect", "down"].includes(it.membership) && problems.answered.includes(it.name)).map(it => it.name);
  const items = [
    ...ordered.map(cause => problem(cause, effectsOf(cause))),
    ...silent.filter(it => !isDown(it.node)).map(it => el("p", {}, it.reason)),
    ...doubted.map(name => el("p", {}, `Node ${name} just stopped answering pings. This list may be out of date.`)),
    ...status.not_ready.map(reason => el("p", {}, `${status.node} is not ready: ${reason}`)),
  ];
  if (!items.length) return box("good", el("h2", {}, `No problems on ${plural(problems.answered.length, "node")}`));
  const title = [
    errors && plural(errors, "error"),
    warnings && plural(warnings, "warning"),
    silent.length && `no answer from ${some(silent.map(it => it.node), 3)}`,
    doubted.length && `checking ${some(doubted, 3)}`,
    status.not_ready.length && `${status.node} is not ready`,
  ].filter(Boolean).join(", ");
  const shown = expanded ? items : items.slice(0, FIRST_PROBLEMS);
  return box(errors ? "bad" : "warn", el("h2", {}, title, shown.length < items.length ? soft(link("Show all", EXPANDED)) : ""), ...shown);
}

const headline = it => [
  el("span", { className: "badge " + (it.severity === "error" ? "bad" : "warn") }, it.code), " ",
  el("b", {}, it.subject === "this node" ? some(it.nodes, 3) : it.subject), `: ${it.observed}`,
];

// Each affected object gets one line.
function problem(cause, effects) {
  const object = it => it.about?.node || it.about?.service ? `${it.about.node} ${it.about.service}` : it;
  const listed = effects.filter((effect, at) => ![cause, ...effects.slice(0, at)].some(it => object(it) === object(effect)));
  const codes = [...new Set(effects.filter(it => !listed.includes(it)).map(it => it.code))];
  return el("p", {}, ...headline(cause), el("br"),
    soft(`Reported by ${some(cause.nodes, 3)}. Remedy: ${cause.remedy}`),
    ...listed.map(it => el("span", { className: "effect" }, ...headline(it),
      soft(MAY_OUTLAST_CAUSE.includes(it.code) && ` Reported by ${some(it.nodes, 3)}. Remedy: ${it.remedy}`))),
    codes.length ? el("span", { className: "effect soft" }, `Related problems: ${codes.join(", ")}`) : "");
}

function tiles({ status, nodes, services, tasks }, top) {
  const tile = (label, value, detail) => el("div", {}, el("dt", {}, label), el("dd", {}, value, el("small", {}, detail)));
  const isPartial = top?.missing.length > 0, isUnknown = !top || isPartial && !top.ports.length;
  const total = (field, format) => isUnknown ? "?" : format(top.ports.reduce((sum, port) => sum + port[field], 0));
  const traffic = (label, value, detail) => tile(label, value, detail + (isPartial ? "; incomplete" : ""));
  const members = nodes.filter(it => it.membership !== "left"), alive = members.filter(it => it.membership === "alive").length;
  const healthy = tasks.filter(it => it.state === "healthy").length;
  return el("dl", { className: "tiles" },
    traffic("Connections per second", total("new_per_s", rate), `${total("open", short)} open`),
    traffic("Failures per second", total("failed_per_s", failures), `${total("refused_per_s", rate)} banned or limited`),
    traffic("Sent per second", total("bytes_out_per_s", bytes), `${total("bytes_in_per_s", bytes)} received`),
    tile("Nodes alive", (alive < members.length ? bad : String)(`${alive} of ${members.length}`), ""),
    tile("Healthy tasks", `${healthy} of ${tasks.length}`, plural(services.length, "service")),
    tile("Overlay encryption", status.overlay_encryption, status.unencrypted.length ? `${plural(status.unencrypted.length, "Docker network")} unencrypted` : ""));
}

const rate = value => short(Math.round(value));
const failures = value => value ? bad(rate(Math.max(value, 1))) : "0";

const PORTS = { id: "ports", title: "Published ports", empty: "Portolan is not serving any published ports.", columns: [
  ["Port", r => mono(r.port)],
  ["Service", r => el("span", {}, serviceLink(r.service), " ", r.held ? el("span", { className: "badge warn" }, `${short(r.held)} held`) : "")],
  ["Open", r => short(r.open), "num"],
  ["New/s", r => rate(r.new_per_s), "num"],
  ["In/s", r => bytes(r.bytes_in_per_s), "num"],
  ["Out/s", r => bytes(r.bytes_out_per_s), "num"],
  ["Failed/s", r => failures(r.failed_per_s), "num"],
  ["Refused/s", r => rate(r.refused_per_s), "num"],
] };

const CLIENTS = { id: "clients", title: "Busiest clients in the last minute", empty: "No clients have connected.", columns: [
  ["Client", r => el("span", { title: "Connects through " + some(r.nodes, 8) }, r.client ? mono(r.client) : soft("hidden"), " ", r.banned ? badge("banned") : "")],
  ["Port", r => el("span", { title: r.service }, mono(r.port))],
  ["Open", r => short(r.open), "num"],
  ["Attempts", r => short(r.attempts), "num"],
  ["Refused", r => short(r.refused), "num"],
] };
