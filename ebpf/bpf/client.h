/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The client's node: forwards clients' packets to tasks. */
#pragma once
#include "client_table.h"
#include "deliver.h"
#include "foreign.h"
#include "hold.h"
#include "outcomes.h"
#include "too_big.h"

/* Converts an idle timeout to seconds for a label, rounded up. Returns 0 (no timeout) if it does not fit. */
static __always_inline __be16 seconds(__u32 idle_ms)
{
	return idle_ms > 65535000 ? 0 : htons((idle_ms + 999) / 1000);
}

/* Sends a client's packet to the task that `delivery` in `scratch` names. Returns READY, NOT_KNOWN or a verdict. */
__noinline int forward(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return drop(DROP_FAILED);
	const struct packet *p = &scratch->packet;
	struct delivery *to = &scratch->delivery;
	if (!to->node)
		return deliver(skb);
	__u32 id = to->network;
	struct network *network = bpf_map_lookup_elem(&networks, &id);
	if (!network)
		return drop(DROP_FAILED);
	struct label label = {.local = 2, .kind = to->asked ? ASK_TASK : TO_TASK, .task = to->key.saddr.word[3], .source = 2, .asked = to->asked ? to->asked : to->flags, .port = to->key.sport, .idle = to->asked ? htons(to->asked >> 8) : seconds(to->idle_ms)};
	clamp_mss(skb, p, network);
	return into_tunnel(skb, scratch, id, to->node, &label);
}

__noinline int is_private_link(__u32 link)
{
	const __u32 *card = bpf_map_lookup_elem(&cards, &link);
	return card && *card & CARD_PRIVATE;
}

/* Returns the link of the route to the IPv6 client in `scratch`, or 0. The kernel tells it only if it forwards IPv6. */
static __always_inline __u32 link_to_ipv6_client(struct __sk_buff *skb, struct scratch *scratch)
{
	struct bpf_fib_lookup *route = &scratch->route;
	__builtin_memset(route, 0, sizeof(*route));
	route->family = AF_INET6;
	route->ifindex = LOOPBACK_IFINDEX;
	route->src = scratch->tuple.daddr;
	route->dst = scratch->tuple.saddr;
	long result = bpf_fib_lookup(skb, route, sizeof(*route), 0);
	return !result || result == BPF_FIB_LKUP_RET_NO_NEIGH ? route->ifindex : 0;
}

/* Sets PRIVATE_CLIENT in the new flow in `scratch` if its client is behind a private link, or may be. */
__noinline int note_private_client(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return 0;
	int is_private = is_private_link(scratch->flow.ifindex);
	/* Behind the gate, only the route tells the client's link. */
	if (!is_private && scratch->packet.gated) {
		const struct address *client = &scratch->tuple.saddr;
		int is_ipv4 = !client->word[0] && client->word[2] == MAPPED;
		__u32 link = is_ipv4 ? link_to_client(skb, &scratch->tuple, 0) : link_to_ipv6_client(skb, scratch);
		is_private = !link || is_private_link(link);
	}
	if (is_private)
		scratch->flow.state |= PRIVATE_CLIENT;
	return 0;
}

static __always_inline void set_delivery(struct scratch *scratch, const struct packet *p, const struct flow *f)
{
	struct delivery *to = &scratch->delivery;
	set_tuple(&to->key, &f->ip, &p->tuple.saddr, f->port, p->tuple.sport, p->tuple.proto);
	to->node = f->node;
	to->network = f->network;
	to->idle_ms = f->idle_ms;
	to->asked = 0;
	to->flags = (f->state & GATED ? DELIVER_NO_DIRECT : 0) | (has_task_as_client(f) ? DELIVER_FROM_TASK : 0) |
		    (f->state & FLOODED ? DELIVER_FLOODED : 0);
	if (f->state & PRIVATE_CLIENT)
		to->flags |= DELIVER_PRIVATE | DELIVER_NO_DIRECT;
	if (f->state & SHORT_IF_BRIEF)
		to->flags |= DELIVER_SHORT_IF_BRIEF;
}

/* The reasons why a client's packet begins a new flow. */
enum reason {
	UNKNOWN = 1,
	NEW,   /* the old flow is over */
	AGAIN, /* the backend refused the flow or did not answer; the client gets another backend */
	STALE, /* the backend is gone */
};

/* Returns true if the backend seems dead to a client that repeats a datagram. The backend has answered neither this
 * flow nor any other since this one began, although backends of the frontend do answer. A service that never answers
 * (syslog, statsd) therefore keeps its flows, and so does a client that a healthy backend ignores. */
static __always_inline int seems_dead(const struct flow *f, const struct backend *backend, __u64 now)
{
	if (f->packets_out || now < f->created + UNANSWERED || backend->answered >= f->created)
		return 0;
	__u32 frontend = f->frontend;
	__u64 *last = bpf_map_lookup_elem(&answers, &frontend);
	return last && *last;
}

/* Returns the reason (enum reason) why a packet of a known flow begins a new one, or 0 if the flow goes on. */
static __always_inline int new_flow_reason(const struct packet *p, struct flow *f, struct scratch *scratch)
{
	__u32 index = f->backend;
	struct backend *backend = bpf_map_lookup_elem(&backends, &index);
	if (!backend || backend->generation != f->generation)
		return STALE;
	if (p->what != SEGMENT)
		return 0;
	if (p->tuple.proto == IPPROTO_TCP && !is_syn(p))
		return is_of_other(f, p) ? NEW : 0;
	__u64 now = p->now;
	if (f->state & TESTING)
		return NEW;
	scratch->spare_refusals = f->state;
	if (f->state & REFUSED) {
		uncount(f);
		scratch->avoided = 0;
		count(RETRIED);
		return AGAIN;
	}
	if (p->tuple.proto == IPPROTO_TCP) {
		if (f->state & CLOSED)
			return NEW;
		count_if_unheard(f, p);
		if (f->packets_out || now < f->created + UNANSWERED)
			return 0;
	} else if (is_idle(f, now)) {
		return NEW;
	} else if (!seems_dead(f, backend, now)) {
		return 0;
	}
	/* A forbidden caller must not take a healthy backend away from the others. */
	if (!backend->is_filtered)
		eject(index, now);
	bpf_map_update_elem(&suspects, &backend->node, &index, BPF_ANY);
	uncount(f);
	scratch->avoided = backend->node;
	count(RETRIED);
	return AGAIN;
}

/* Fills `flow` in `scratch` with the entry of a new flow at the client's node, except the link to the client. Takes the
 * tuple and the frontend from `scratch`. Returns 0 on success, and -1 if the backend does not exist. */
__noinline int make_entry(__u32 index)
{
	struct scratch *scratch = get_scratch();
	struct backend *backend = bpf_map_lookup_elem(&backends, &index);
	if (!scratch || !backend)
		return -1;
	struct flow *f = &scratch->flow;
	__builtin_memset(f, 0, sizeof(*f));
	/* Read the generation first, because the agent writes it last. A flow to a backend that the agent is just
	 * changing then gets the old generation, and is not valid. */
	f->generation = *(const volatile __u32 *)&backend->generation;
	asm volatile("" ::: "memory");
	f->created = f->seen = scratch->packet.now;
	f->kind = FLOW_ENTRY;
	f->ip = scratch->tuple.saddr.word[0] || scratch->tuple.saddr.word[2] != MAPPED ? backend->ip6 : backend->ip;
	f->port = backend->port ? backend->port : scratch->tuple.dport;
	f->node = backend->node;
	f->network = backend->network;
	f->backend = index;
	f->frontend = scratch->frontend.id;
	f->idle_ms = scratch->frontend.idle_ms;
	f->state = scratch->frontend.flags & FRONTEND_SHORT_IF_BRIEF ? SHORT_IF_BRIEF : 0;
	return 0;
}

/* Adds the link to the client. `otherwise` is the link to use if the kernel does not tell. */
static __always_inline void add_client(struct __sk_buff *skb, struct scratch *scratch, __u32 otherwise)
{
	struct flow *f = &scratch->flow;
	struct task *client = bpf_map_lookup_elem(&tasks, &scratch->tuple.saddr);
	if (client) {
		f->ifindex = client->ifindex;
		__builtin_memcpy(f->macs, client->macs, sizeof(f->macs));
	} else {
		f->ifindex = link_to_client(skb, &scratch->tuple, otherwise);
	}
}

static __always_inline void count_flow(__u32 index, __u32 state)
{
	struct backend_counters *counters = bpf_map_lookup_elem(&backend_stats, &index);
	if (counters) {
		counters->flows += 1;
		counters->begun += !!(state & COUNTED);
	}
	__u32 *flows_of = bpf_map_lookup_elem(&load, &index);
	if (flows_of)
		atomic_add(flows_of, 1);
	count(NEW_FLOW);
}

/* Returns the MTU if a packet to a backend exceeds it and the sender has to be told. Returns 0 otherwise. */
static __always_inline __u32 exceeded_mtu(struct __sk_buff *skb, const struct packet *p, const struct flow *f)
{
	__u32 id = f->network;
	struct network *network = f->node ? bpf_map_lookup_elem(&networks, &id) : 0;
	if (!network)
		return 0;
	__u32 limit = size_limit(skb, network, p);
	return is_too_big(skb, p, limit) ? limit : 0;
}

/* Leaves a new flow to the relay, or to Swarm's mesh. A socket shows the relay's connections, and nothing shows the
 * others. */
static __always_inline int leave_flow(const struct scratch *scratch, enum counter reason)
{
	const struct tuple *t = &scratch->tuple;
	if (t->proto == IPPROTO_TCP && has_port(&shared_ports, t->proto, t->dport))
		note_foreign(t, scratch->packet.now);
	return leave(reason);
}

/* Counts the new flow in `scratch` for its client. A UDP flow is charged at once. */
__noinline int admit_client(int is_attempt)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return 0;
	if (is_attempt)
		count_attempt(scratch->frontend.id, ADMITTED);
	if (!(scratch->frontend.flags & FRONTEND_LIMITED))
		return 0;
	if (scratch->tuple.proto == IPPROTO_TCP)
		scratch->flow.state |= UNCHARGED;
	else if (is_attempt)
		apply_limits(scratch->frontend.id, CHARGE);
	return 0;
}

/* Calls `recycle` for the flow in `scratch`. The function is global, so the kernel verifies it once and not for every call. */
__noinline int recycle_entry(void)
{
	struct scratch *scratch = get_scratch();
	if (scratch)
		recycle(&scratch->tuple, scratch->flow.created);
	return 0;
}

static __always_inline int is_ejected(__u32 index, __u64 now)
{
	const struct backend *backend = bpf_map_lookup_elem(&backends, &index);
	return backend && backend->others && backend->ejected > now;
}

/* Handles a packet to a frontend that belongs to no live flow. `link` is the calling task's link, and 0 for a client
 * outside. Returns READY or a verdict, or NOT_KNOWN if the caller has to search for the connection. */
__noinline int begin_flow(struct __sk_buff *skb, const struct frontend *found, __u32 link, int reason)
{
	struct scratch *scratch = get_scratch();
	if (!found || !scratch)
		return drop(DROP_FAILED);
	const struct packet *p = &scratch->packet;
	/* Copy the frontend. If the agent replaces the value, the kernel may reuse its memory for another frontend at
	 * any time. */
	scratch->frontend = *found;
	scratch->tuple = p->tuple;
	const struct frontend *frontend = &scratch->frontend;
	int midway = p->tuple.proto == IPPROTO_TCP && !is_syn(p);
	/* Keep the entry: the agent needs it to tell the task that the connection is over. */
	if (midway && reason == STALE)
		return leave(ENDED);
	int is_test = is_port_test(p);
	if (is_test)
		note_test(p->seq, TEST_ARRIVED);
	int wait = apply_hold(skb, reason == AGAIN, is_test);
	/* Remove the old flow, so that packets of the new one do not match it. The hold has read it. */
	if (reason != UNKNOWN) {
		bpf_map_delete_elem(&flows, &scratch->tuple);
		bpf_map_delete_elem(&opening, &scratch->tuple);
	}
	if (wait)
		return wait;
	if (!frontend->slots)
		return leave_flow(scratch, TO_RELAY_NO_BACKEND);
	if (p->v6 && !(frontend->flags & FRONTEND_IPV6))
		return leave(TO_RELAY_NO_IPV6);
	if (midway && is_relayed(skb, p))
		return leave(TO_RELAY_FLOW);
	scratch->back = skb->ifindex;
	int left = link || p->gated ? 0 : leave_if_foreign(skb);
	if (left)
		return left;
	if (!link && is_banned())
		return midway ? drop(DROP_BANNED) : count_attempt(frontend->id, BY_BAN);
	if (midway && (p->tcp & (TCP_ACK | TCP_RST)) != TCP_ACK)
		return !link && may_be_tracked(&scratch->tuple) ? leave(FOREIGN) : drop(DROP_NO_FLOW);
	/* The program on the card has already searched for the connection of a packet that comes through the gate. */
	if (midway && !link && !p->gated)
		return NOT_KNOWN;
	/* The gate's rule has the list of clients. */
	if (!p->gated && !allows(frontend, p))
		return leave_flow(scratch, TO_RELAY_NOT_ALLOWED);
	/* A flow that only changes its backend has been counted before. */
	int is_attempt = !link && !midway && !is_test && reason != AGAIN && (reason != STALE || is_syn(p));
	int refusal = is_attempt && frontend->flags & FRONTEND_LIMITED ? apply_limits(frontend->id, CHECK) : ADMITTED;
	if (refusal)
		return count_attempt(frontend->id, refusal);
	int calm = midway || is_test || is_calm(frontend->id);
	/* For a connection that this node does not know, the Maglev table gives the same backend on every node. */
	struct caller caller = {.link = link, .avoided = reason == AGAIN ? scratch->avoided : 0, .by_table = midway || is_test || (!calm && !p->gated)};
	int chosen = is_test && !link ? tested_backend() : 0;
	if (!chosen)
		chosen = choose(p, frontend, &caller);
	/* In a flood, a connection that avoids its place in the Maglev table gets an entry. */
	if (!calm && caller.by_table && is_syn(p) && is_ejected(chosen - 1, p->now)) {
		caller.by_table = 0;
		chosen = choose(p, frontend, &caller);
	}
	/* Otherwise each datagram of the flow would take a turn of its own. */
	if (chosen == -TO_RELAY_NO_BACKEND && p->tuple.proto == IPPROTO_UDP && frontend->flags & FRONTEND_PARTIAL)
		note_foreign(&scratch->tuple, p->now);
	if (chosen <= 0)
		return midway ? drop(DROP_NO_FLOW) : leave_flow(scratch, -chosen);
	__u32 index = chosen - 1;
	if (make_entry(index))
		return drop(DROP_FAILED);
	if (link)
		add_client(skb, scratch, link);
	else
		scratch->flow.ifindex = scratch->back;
	scratch->flow.state |= (reason == AGAIN ? RETRIED_ONCE : 0) | (p->gated ? GATED : 0) | (calm ? 0 : FLOODED);
	scratch->flow.state |= scratch->spare_refusals;
	if (!link)
		note_private_client(skb);
	if (is_test)
		scratch->flow.state |= TESTING;
	else if (!caller.by_table && deserves_answer(p))
		scratch->flow.state |= COUNTED;
	set_delivery(scratch, p, &scratch->flow);
	__u32 mtu = exceeded_mtu(skb, p, &scratch->flow);
	if (mtu)
		return send_too_big(skb, p, mtu, &p->tuple.daddr, 0);
	if (midway) {
		count(MAGLEV);
		return forward(skb);
	}
	count_bytes(index, p->data, CLIENT);
	admit_client(is_attempt);
	if (calm && is_syn(p) && reason != AGAIN)
		scratch->delivery.flags |= DELIVER_FIRST;
	/* Without an entry, a UDP client seems new with each datagram. That would keep up a flood, and use up its limits. */
	if (!caller.by_table || is_test || (p->tuple.proto == IPPROTO_UDP && (frontend->flags & FRONTEND_LIMITED || !(bpf_get_prandom_u32() & 15)))) {
		track(&scratch->flow, p, CLIENT);
		if (!calm)
			recycle_entry();
		if (bpf_map_update_elem(&opening, &scratch->tuple, &scratch->flow, BPF_ANY))
			return drop(DROP_FAILED);
	}
	if (is_test) {
		note_test(scratch->flow.ip.word[3], TEST_FORWARDED);
		return forward(skb);
	}
	/* Count after the entry exists, because the agent looks for entries when the count has changed. */
	count_flow(index, scratch->flow.state);
	if (p->gated)
		count(GATE_FLOW);
	return forward(skb);
}

/* Returns a verdict on a packet whose connection no task knows, or 0 if it goes to a task nevertheless. The task then
 * accepts a connection that began in a flood, and resets any other. */
__noinline int judge_unknown(void)
{
	struct scratch *scratch = get_scratch();
	const struct pace *now = present_pace();
	if (!scratch || !now)
		return drop(DROP_FAILED);
	const struct packet *p = &scratch->packet;
	int is_allowed = allows(&scratch->frontend, p);
	if (is_allowed && (now->flows > now->calm || now->before > now->calm))
		return 0;
	if (!may_be_tracked(&scratch->tuple))
		return is_allowed ? 0 : drop(DROP_NO_FLOW);
	/* Swarm's mesh may have begun it before the fast path took the port. A packet that has been in the tunnel cannot go
	 * back to the card, so the kernel gets its repetition. */
	note_foreign(&scratch->tuple, p->now);
	return scratch->origin.node ? drop(DROP_NO_FLOW) : leave(FOREIGN);
}

/* Sends a packet to one backend of the frontend in `scratch`, which is the next one after `asked` others. The first is the
 * one in the Maglev table, because it has the connections that began in a flood. The backends in the slots from the place
 * `start` on follow, and behind the slots those that get no new flows. Only a task that knows the connection gets the packet. If there
 * is no other backend, `judge_unknown` may send the packet to the first one in any case.
 * Returns READY, NOT_KNOWN or a verdict. */
__noinline int ask(struct __sk_buff *skb, __u32 start, __u32 asked)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return drop(DROP_FAILED);
	const struct packet *p = &scratch->packet;
	const struct frontend *frontend = &scratch->frontend;
	__u32 turns = frontend->slots, index = 0;
	int by_table = !asked || asked >= 0xffff;
	if (!by_table) {
		__u32 place = asked - 1;
		struct pace *now = place < turns ? 0 : present_pace();
		/* `may_search` has counted only the backends that get new flows. */
		if (now)
			now->asked += 1;
		__u32 *found = slot(frontend->id, frontend->generation, place < turns ? (start * turns / STARTS + place) % turns : place);
		by_table = !found;
		index = found ? *found : 0;
	}
	int is_last = by_table && asked;
	int verdict = is_last ? judge_unknown() : 0;
	if (verdict)
		return verdict;
	if (is_last)
		count(MAGLEV);
	if ((by_table && !maglev_lookup(frontend, maglev_hash(frontend, &scratch->tuple), &index)) || make_entry(index))
		return drop(DROP_NO_FLOW);
	/* As in `choose`: the reply would go to a task. */
	__u32 id = scratch->flow.network;
	struct network *network = bpf_map_lookup_elem(&networks, &id);
	if (!network || is_on(network, &p->tuple.saddr))
		return drop(DROP_NO_FLOW);
	/* The backend is out of reach. */
	if (!id)
		return NOT_KNOWN;
	set_delivery(scratch, p, &scratch->flow);
	if (!is_last)
		scratch->delivery.asked = (asked + 1) << 8 | (start & 0xff);
	return forward(skb);
}

/* The number of backends that `ask_some` asks, and the number of its calls for one packet. */
#define ASKED 32

/* Repeats `ask` while the backends are this node's own and do not know the connection. The function is global, so the
 * kernel verifies it once and not for every call. */
__noinline int ask_some(struct __sk_buff *skb, __u32 start, __u32 asked)
{
	int verdict = ask(skb, start, asked);
	for (__u32 i = 1; i < ASKED && verdict == NOT_KNOWN && start != ONLY_ONE; i++)
		verdict = ask(skb, start, asked + i);
	return verdict;
}

/* Finds the task of a connection that this node does not know, because its packets came through another node before, or
 * because it began in a flood. An address may have moved between nodes, or a load balancer may have changed its mind. The
 * packet goes to one backend after the other, and their nodes return it if they do not know the connection. Takes the
 * frontend from `scratch`. `asked` backends have already returned the packet. With ONLY_ONE as `start`, only the
 * first one is asked. Returns READY or a verdict. It is inlined, because the kernel allows no deeper calls. */
static __always_inline int search(struct __sk_buff *skb, __u32 start, __u32 asked)
{
	int verdict = ask_some(skb, start, asked);
	for (__u32 i = 1; i < ASKED && verdict == NOT_KNOWN && start != ONLY_ONE; i++)
		verdict = ask_some(skb, start, asked + i * ASKED);
	return verdict == NOT_KNOWN ? drop(DROP_NO_FLOW) : verdict;
}

/* Handles the next packet of a flow from its client. */
static __always_inline int continue_flow(struct __sk_buff *skb, const struct packet *p, struct flow *f, struct scratch *scratch)
{
	int held = __builtin_expect(f->state & (BANNED | UNCHARGED), 0) ? hold_back(p, f) : 0;
	if (held)
		return held;
	__u32 mtu = exceeded_mtu(skb, p, f);
	if (mtu)
		return send_too_big(skb, p, mtu, &p->tuple.daddr, 0);
	/* The kernel does not tell the route to an IPv6 client, and anyone can send with the client's address through
	 * another link. So the flow keeps its link as long as that exists. */
	if (track(f, p, CLIENT) && !has_task_as_client(f) && !p->gated && (!p->v6 || is_gone(skb, f->ifindex)))
		f->ifindex = link_to_client(skb, &scratch->tuple, skb->ifindex);
	count_bytes(f->backend, p->data, CLIENT);
	set_delivery(scratch, p, f);
	if (is_to_move(f)) {
		count_if_heard(f);
		release_if_closed(f);
		move(&scratch->tuple, f);
	}
	return forward(skb);
}
