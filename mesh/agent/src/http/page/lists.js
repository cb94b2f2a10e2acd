// The views Services, Nodes and Tasks.

import { TONES, bad, badge, duration, el, lines, mono, note, serviceLink, soft, some, sparkline, table } from "./widgets.js";

export const services = ({ all, history, filter }) => [
  table(SERVICES, all.services.map(row => ({ ...row, recent: recent(history?.services, row.name) })), filter),
  table(NETWORKS, all.networks, filter),
];

export const nodes = ({ all, history, filter }) => [
  table(NODES, all.nodes.map(row => ({ ...row, recent: recent(history?.nodes, row.name) })), filter),
  table(ADDRESSES, all.addresses, filter),
  table(PLANES, all.status.planes, filter,
    note(`The agent has been up for ${duration(all.status.uptime_s)}. The overlay MTU is ${all.status.overlay_mtu}. Gossip encryption is ${all.status.encryption}.`)),
  table(PORTS, all.status.ports, filter),
];

export function tasks({ all, filter }) {
  const troubledFirst = [...all.tasks].sort((a, b) => (a.state === "healthy") - (b.state === "healthy"));
  return [tasksByNode(all.nodes, troubledFirst, filter), table(TASKS, troubledFirst, filter)];
}

// A service may be called "constructor".
const recent = (byName, name) => byName && Object.hasOwn(byName, name) ? byName[name] : null;

const SERVICES = { title: "Services", empty: "No services yet. Create them with `portolan apply -f stack.yml`.", columns: [
  ["Service", r => serviceLink(r.name)],
  ["Tasks", r => el("span", {}, badgeOf(r.healthy, Math.max(r.tasks, r.wanted ?? 0))), "num"],
  ["Through this node, last 15 minutes", r => sparkline(r.recent)],
  ["Published ports", r => lines(r.ports, mono)],
  ["VIPs", r => r.vips.length ? lines(r.vips, ([network, ip]) => el("span", {}, mono(ip), " ", soft(network))) : soft(r.endpoint_mode === "dnsrr" ? "dnsrr" : "")],
  ["Stack", r => soft(r.stack)],
  ["Problems", r => lines(r.problems, bad)],
] };

const NETWORKS = { title: "Networks", empty: "No networks.", columns: [
  ["Network", r => el("span", {}, el("span", { className: "name" }, r.name), r.internal ? soft(" internal") : "")],
  ["VNI", r => String(r.vni), "num"],
  ["Subnet", r => mono(r.subnet)],
  ["Endpoints", r => String(r.endpoints), "num"],
  ["Nodes", r => soft(some(r.slices.map(([node]) => node), 6))],
  ["Problems", r => lines(r.problems, bad)],
] };

const NODES = { title: "Nodes", empty: "No nodes.", columns: [
  ["Node", r => el("span", {}, el("span", { className: "name", title: r.id }, r.name), r.me ? soft(" this node") : "")],
  ["Membership", r => badge(r.membership)],
  ["State", r => badge(r.state)],
  ["Address", r => mono(r.address)],
  ["Swarm", r => el("span", {}, r.swarm, r.availability === "active" ? "" : badge(r.availability))],
  ["From this node, last 15 minutes", r => sparkline(r.recent)],
  ["Zone", r => r.zone],
  ["Tasks", r => String(r.tasks), "num"],
  ["Version", r => soft(r.version)],
] };

const ADDRESSES = { title: "Floating addresses", empty: "No floating addresses. Add one with `portolan address add IP`.", columns: [
  ["Address", r => mono(r.address)],
  ["Mode", r => r.mode + (r.exclusive ? ", exclusive" : "")],
  ["Holder", r => r.holders.length ? el("span", { className: "name" }, r.holders.join(", ")) : badge("not served")],
  ["Last move", r => r.moved ? el("span", {}, r.moved.text, " ", soft(duration(r.moved.age_s) + " ago")) : ""],
  ["Next move", r => soft(r.delay?.text ?? "")],
  ["Candidates", r => soft(r.candidates.join(", "))],
  ["Problems", r => lines(r.problems, bad)],
] };

const PLANES = { title: "Forwarding on this node", empty: "Forwarding has not started yet.", columns: [
  ["Path", r => el("span", { className: "name" }, r.plane === "relay" ? "relay" : "fast path (ebpf)")],
  ["Serving", r => r.serving ? badge("serving") : soft("no")],
  ["Reason", r => r.reason],
  ["Ports", r => String(r.frontends), "num"],
] };

const PORTS = { title: "Ports on this node", empty: "No published ports.", columns: [
  ["Port", r => mono(r.frontend)],
  ["Service", r => r.service],
  ["State", r => badge(r.problem ? "not served" : r.active ? "serving" : "no task")],
  ["Tasks", r => String(r.active), "num"],
  ["Draining", r => String(r.draining), "num"],
  ["Served by", r => el("span", {}, r.plane, r.plane_reason ? soft(" " + r.plane_reason) : "")],
  ["Problem", r => r.problem ? bad(r.problem) : ""],
] };

const TASKS = { title: "Tasks", empty: "No tasks yet. Add one with `portolan task add SERVICE --netns PATH`.", columns: [
  ["Task", r => el("span", { className: "name", title: r.id }, r.name)],
  ["State", r => badge(r.state)],
  ["Reason", r => r.state === "unhealthy" ? bad(r.reason) : soft(r.reason)],
  ["Node", r => r.node],
  ["Addresses", r => lines(r.endpoints, ([network, ip]) => el("span", {}, mono(ip), " ", soft(network)))],
  ["Weight", r => r.service ? String(r.weight) : "", "num"],
] };

function badgeOf(healthy, tasks) {
  const tone = tasks === 0 ? "" : healthy === tasks ? "good" : healthy === 0 ? "bad" : "warn";
  return el("span", { className: "badge " + tone }, `${healthy} / ${tasks}`);
}

function task(row) {
  const addresses = [...new Set(row.endpoints.map(([, ip]) => ip))].join(" ");
  return el("li", { className: TONES[row.state] || "", title: row.reason },
    el("div", {}, el("b", {}, row.name), badge(row.state)),
    row.image ? el("small", {}, row.image) : "",
    el("small", { className: "mono" }, addresses));
}

// Each node with its tasks. A filter that finds the node shows all of them.
function tasksByNode(members, everyTask, filter) {
  const found = node => !filter || node.textContent.toLowerCase().includes(filter);
  const nodes = members.map(row => {
    const head = el("div", { className: "head" },
      el("h3", {}, el("b", {}, row.name), row.swarm ? el("span", { className: "badge" }, row.swarm) : "",
        row.availability !== "active" ? badge(row.availability) : "",
        row.cordoned ? badge("cordoned") : "",
        row.membership !== "alive" ? badge(row.membership) : "",
        row.state !== "up" ? badge(row.state) : ""),
      mono(row.address));
    const all = everyTask.filter(task => task.node === row.name).map(task);
    const tasks = found(head) ? all : all.filter(found);
    if (!tasks.length && !found(head)) return null;
    const list = tasks.length ? el("ul", {}, ...tasks) : el("div", { className: "none" }, "No tasks");
    return el("div", { className: "node" + (row.membership === "down" ? " away" : "") }, head, list);
  }).filter(node => node);
  const count = nodes.length === members.length ? String(nodes.length) : `${nodes.length} of ${members.length}`;
  return el("section", {}, el("h2", {}, "Tasks by node", el("span", {}, count)), el("div", { className: "nodes" }, ...nodes));
}
