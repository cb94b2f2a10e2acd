/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Finds the frontend of a packet, and chooses the backend of a new flow. */
#pragma once
#include "flow.h"

/* The number of backends that are tried for one packet. From LAST_TRIES on, far and ejected backends are accepted too. */
#define TRIES 8
#define LAST_TRIES 6
/* The number of backends that are compared to find the one with the fewest flows. */
#define COMPARED 64

/* Returns the numbers of the present slice of time, or 0. */
static __always_inline struct pace *present_pace(void)
{
	__u64 slice = bpf_ktime_get_coarse_ns() >> 28;
	__u32 key = 0;
	struct pace *now = bpf_map_lookup_elem(&pace, &key);
	if (now && now->slice != slice) {
		now->before = now->slice + 1 == slice ? now->flows : 0;
		now->slice = slice;
		now->flows = now->asked = 0;
	}
	return now;
}

static __always_inline struct rate *present_rate(void *map, __u32 key, __u32 slice)
{
	struct rate *rate = bpf_map_lookup_elem(map, &key);
	if (rate && rate->slice != slice) {
		rate->before = rate->slice + 1 == slice ? rate->now : 0;
		rate->slice = slice;
		rate->now = 0;
	}
	return rate;
}

static __always_inline __u32 peak(const struct rate *rate)
{
	return rate->now > rate->before ? rate->now : rate->before;
}

/* Counts a new flow. Returns false if its frontend is in flood mode: the node has more new flows than its budget, and the
 * frontend more than an equal share of that. The flow then gets its backend from the Maglev table. It needs no entry at the
 * client's node, so a SYN flood evicts no other entries. A flow from the gate always needs one, for its replies. */
__noinline int is_calm(__u32 frontend)
{
	struct pace *node = present_pace();
	if (!node)
		return 1;
	__u32 slice = node->slice;
	struct rate *own = present_rate(&flow_rates, frontend % FLOW_RATES, slice), *busy = present_rate(&busy_frontends, 0, slice);
	if (!own || !busy)
		return 1;
	if (!own->now++)
		busy->now += 1;
	node->flows += 1;
	if ((node->flows <= node->calm && node->before <= node->calm) || (__u64)peak(own) * peak(busy) <= node->calm)
		return 1;
	__u32 *last = bpf_map_lookup_elem(&floods, &frontend);
	if (last)
		*last = slice;
	else
		bpf_map_update_elem(&floods, &frontend, &slice, BPF_NOEXIST);
	return 0;
}

/* The number of backends that searches may ask in a slice of time. It limits what forged packets can cause. */
#define QUESTIONS 8192

/* Returns true if a search for a connection of this frontend may begin. */
static __always_inline int may_search(const struct frontend *frontend)
{
	struct pace *now = present_pace();
	if (!now)
		return 1;
	if (now->asked >= QUESTIONS)
		return 0;
	now->asked += 1 + frontend->slots;
	return 1;
}

/* Returns the value of the longest prefix on a list that contains the client in `key`, or 0. */
static __always_inline __u32 look_up(struct allow_key *key, __u32 list)
{
	key->client.frontend = list;
	const __u32 *value = bpf_map_lookup_elem(&allowed, key);
	return value ? *value : 0;
}

#define ON_LIST (-1)

/* Searches the shared list with this index, or the first one of a pair. Returns ON_LIST, or the index of the rest,
 * which is 0 at the end. As a global function, it is verified only once, and not in each iteration of its caller. */
__noinline int search_shared(__u32 index, const struct address *client, __u32 version)
{
	if (!client)
		return 0;
	struct allow_key key = {.length = 160};
	__u32 pair = look_up(&key, SHARED_LISTS + index);
	__u32 first = pair >> PAIR_SHIFT;
	key.client.ip = *client;
	if (look_up(&key, SHARED_LISTS + (first ? first : index)) == version)
		return ON_LIST;
	return first ? pair & ((1 << PAIR_SHIFT) - 1) : 0;
}

/* Returns true if a client of this IP version is on the frontend's own list, or on one of its shared lists. */
__noinline int is_listed(const struct frontend *frontend, const struct address *client, __u32 version)
{
	if (!frontend || !client)
		return 0;
	struct allow_key key = {.length = 160, .client = {.ip = *client}};
	if (look_up(&key, frontend->list ? frontend->list : frontend->id) == version)
		return 1;

	int next = frontend->flags >> FRONTEND_SHARED_SHIFT;
#pragma nounroll
	for (int i = 0; i < MAX_SHARED_LISTS && next > 0; i++)
		next = search_shared(next, client, version);
	return next == ON_LIST;
}

/* Returns true if a client may begin flows. */
static __always_inline int allows_address(const struct frontend *frontend, const struct address *client, int is_v6)
{
	return !(frontend->flags & FRONTEND_LISTED) || is_listed(frontend, client, is_v6 ? 6 : 4);
}

static __always_inline int allows(const struct frontend *frontend, const struct packet *p)
{
	return allows_address(frontend, &p->tuple.saddr, p->v6);
}

static __always_inline __u32 *slot(__u32 frontend, __u32 generation, __u32 slot)
{
	struct slot_key key = {frontend, generation, slot};
	return bpf_map_lookup_elem(&slots, &key);
}

/* Writes the backend at a hash's place in the Maglev table to `index`. Returns 0 if there is none. */
static __always_inline int maglev_lookup(const struct frontend *frontend, __u32 hash, __u32 *index)
{
	if (!frontend->table)
		return 0;
	__u32 place = hash % frontend->table;
	struct chunk_key key = {frontend->id, frontend->generation, place / CHUNK};
	struct chunk *chunk = bpf_map_lookup_elem(&chunks, &key);
	if (!chunk)
		return 0;
	*index = chunk->backends[place % CHUNK];
	return 1;
}

/* The finaliser of MurmurHash3. */
static __always_inline __u32 mix(__u32 hash)
{
	hash = (hash ^ hash >> 16) * 0x85ebca6b;
	hash = (hash ^ hash >> 13) * 0xc2b2ae35;
	return hash ^ hash >> 16;
}

/* Folds an address into one word. An IPv4 address stays as it is. */
static __always_inline __u32 digest(const struct address *a)
{
	return a->word[0] ^ a->word[1] ^ a->word[2] ^ MAPPED ^ a->word[3];
}

/* Returns the hash that selects a flow's place in a frontend's Maglev table. */
static __always_inline __u32 maglev_hash(const struct frontend *frontend, const struct tuple *t)
{
	__u32 client = mix(digest(&t->saddr));
	return frontend->flags & FRONTEND_SOURCE ? client : mix(client ^ ((__u32)t->sport << 16 | t->dport));
}

/* Writes the backend with the fewest flows for its weight to `index`. Starts the search at slot `from`. Returns 0 if
 * there is none. The function is global, so the kernel verifies its loop apart from that of `choose`. */
__noinline int pick_least(const struct frontend *frontend, __u32 from, __u64 now, __u32 *index)
{
	if (!frontend || !index)
		return 0;
	__u32 least = 0, weight = 0;
	for (__u32 i = 0; i < COMPARED; i++) {
		if (i >= frontend->slots)
			break;
		__u32 *found = slot(frontend->id, frontend->generation, (from + i) % frontend->slots);
		if (!found)
			continue;
		__u32 candidate = *found;
		struct backend *backend = bpf_map_lookup_elem(&backends, &candidate);
		__u32 *flows_of = bpf_map_lookup_elem(&load, &candidate);
		if (!backend || !flows_of || backend->ejected > now)
			continue;
		/* Nobody counts the flows of a backend that is out of reach, so it only takes turns. */
		if (!backend->network && i)
			continue;
		if (!backend->network) {
			*index = candidate;
			return 1;
		}
		/* Count the new flow too. */
		__u32 flows_then = *flows_of + 1;
		if (weight && (__u64)flows_then * weight >= (__u64)least * backend->weight)
			continue;
		*index = candidate;
		least = flows_then;
		weight = backend->weight;
	}
	return weight != 0;
}

/* Writes the backend for one try to `index`. Returns 0 if there is none. */
static __always_inline int pick(const struct frontend *frontend, const struct packet *p, __u32 try, __u64 now, __u32 *index)
{
	__u32 id = frontend->id;
	if (frontend->flags & FRONTEND_SOURCE)
		return maglev_lookup(frontend, maglev_hash(frontend, &p->tuple) + try * 0x9e3779b1, index);
	__u32 *ticket = bpf_map_lookup_elem(&tickets, &id);
	if (!ticket || !frontend->slots)
		return 0;
	__u32 turn = next_turn(ticket);
	if (frontend->flags & FRONTEND_LEAST && !try)
		return pick_least(frontend, turn, now, index);
	__u32 *found = slot(frontend->id, frontend->generation, turn % frontend->slots);
	if (found)
		*index = *found;
	return found != 0;
}

/* The properties of a client that affect the choice of its backend. */
struct caller {
	__u32 link;    /* the client's link if it is a task of this node; 0 is a client outside */
	__u32 avoided; /* the node of a backend that did not answer; 0 is none */
	__u32 by_table; /* use the Maglev table, which gives the same backend on every node */
};

/* If a backend did not answer, its whole node may be down. */
static __always_inline int is_doubtful(const struct backend *backend, const struct caller *caller, __u64 now)
{
	return backend->ejected > now || (caller->avoided && backend->node == caller->avoided);
}

/* Chooses a backend that is farther away, because the near ones have failed. Returns its index plus 1, or 0. */
__noinline int pick_far(const struct packet *p, const struct frontend *frontend, const struct caller *caller)
{
	if (!p || !frontend || !caller)
		return 0;
	__u32 hash = frontend->flags & FRONTEND_SOURCE ? maglev_hash(frontend, &p->tuple) : bpf_get_prandom_u32();
	for (__u32 try = 0; try < TRIES; try++) {
		int is_last = try >= TRIES / 2 && frontend->farthest;
		__u32 count = is_last ? frontend->farthest : frontend->farther;
		__u32 first = frontend->slots + (is_last ? frontend->farther : 0);
		__u32 *found = count ? slot(frontend->id, frontend->generation, first + (hash + try) % count) : 0;
		if (!found)
			return 0;
		__u32 index = *found;
		struct backend *backend = bpf_map_lookup_elem(&backends, &index);
		if (backend && !is_doubtful(backend, caller, p->now) && (backend->network || !p->gated))
			return index + 1;
	}
	return 0;
}

/* Chooses a backend. Returns its index in `backends` plus 1, or the negative counter of the reason if the relay has to
 * serve the flow. The function is global, so the kernel verifies it once and not for every call. */
__noinline int choose(const struct packet *p, const struct frontend *frontend, const struct caller *caller)
{
	if (!p || !frontend || !caller)
		return -TO_RELAY_NO_BACKEND;
	__u64 now = p->now;
	int why = -TO_RELAY_NO_BACKEND;
	for (__u32 try = 0; try < TRIES; try++) {
		__u32 index = 0;
		int by_table = caller->by_table && !try;
		int far = try == LAST_TRIES && frontend->farther ? pick_far(p, frontend, caller) : 0;
		if (far)
			index = far - 1;
		else if (by_table ? !maglev_lookup(frontend, maglev_hash(frontend, &p->tuple), &index) : !pick(frontend, p, try, now, &index))
			continue;
		struct backend *backend = bpf_map_lookup_elem(&backends, &index);
		if (!backend || (p->v6 && is_none(&backend->ip6)))
			continue;
		if (is_doubtful(backend, caller, now) && !by_table && try < LAST_TRIES)
			continue;
		/* The relay gives the flow to this backend. There is no way from the gate to the relay. */
		if (!backend->network && p->gated)
			continue;
		if (!backend->network)
			return -TO_RELAY_NO_BACKEND;
		/* A packet cannot leave by the link on which it arrived, so the fast path cannot connect a task to
		 * itself. */
		if (caller->link && !backend->node && backend->ifindex == caller->link) {
			why = -TO_RELAY_SELF;
			continue;
		}
		/* If an outside client has an address of the backend's network, the backend's reply would go to the
		 * task with that address. */
		__u32 id = backend->network;
		struct network *network = caller->link ? 0 : bpf_map_lookup_elem(&networks, &id);
		if (network && is_on(network, &p->tuple.saddr))
			return -TO_RELAY_SOURCE;
		return index + 1;
	}
	return why;
}

#define ANY_NODE 0xffffffff

static __always_inline int is_backend(__u32 index, __be32 address, __u32 node)
{
	struct backend *backend = bpf_map_lookup_elem(&backends, &index);
	/* With the node first, the verifier of Debian's Linux 7.3 needs twenty times as many steps for `scan_slots`. */
	return backend && backend->ip.word[3] == address && (backend->node == node || node == ANY_NODE);
}

/* The number of slots that `scan_slots` reads, and the number of its calls for one packet. */
#define SCANNED 128
#define SCAN_GOES_ON -2

/* Looks for a backend in some slots of the frontend in `scratch`. Returns its index, SCAN_GOES_ON, or -1 behind the last
 * slot. The function is global, so the kernel verifies it once and not for every call. */
__noinline int scan_slots(__u32 from, __be32 address, __u32 node)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return -1;
	for (__u32 i = 0; i < SCANNED; i++) {
		__u32 *index = slot(scratch->frontend.id, scratch->frontend.generation, from + i);
		if (!index)
			return -1;
		if (is_backend(*index, address, node))
			return *index;
	}
	return SCAN_GOES_ON;
}

/* Does the same in all slots. Returns the index, or -1. */
static __always_inline int find_backend(__be32 address, __u32 node)
{
	int scanned = SCAN_GOES_ON;
	for (__u32 i = 0; i < SCANNED && scanned == SCAN_GOES_ON; i++)
		scanned = scan_slots(i * SCANNED, address, node);
	return scanned < 0 ? -1 : scanned;
}

/* Returns the index plus 1 of the backend that the test in `scratch` names, or 0 if no client would get it from the fast
 * path. */
__noinline int tested_backend(void)
{
	struct scratch *scratch = get_scratch();
	if (!scratch || !may_search(&scratch->frontend))
		return 0;
	int index = find_backend(scratch->packet.seq, ANY_NODE);
	struct backend *backend = index < 0 ? 0 : bpf_map_lookup_elem(&backends, &index);
	return backend && backend->network && !backend->draining ? index + 1 : 0;
}

/* Returns false if a packet came by a link that leads only to containers. */
static __always_inline int is_uplink(struct __sk_buff *skb)
{
	__u32 key = 0;
	struct host *node = bpf_map_lookup_elem(&host, &key);
	return node && node->uplinks >> (skb->ifindex & 63) & 1;
}

/* Returns true if the kernel knows the destination in `tuple` of `scratch` as an address of this node. The agent learns of
 * a new address up to a second later. Only TCP is looked up, because broadcasts look the same to the kernel, and only at
 * links to other machines, so that containers' traffic stays fast. */
__noinline int is_new_address(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	if (!scratch || !is_uplink(skb) || skb->pkt_type != PACKET_HOST || scratch->tuple.proto != IPPROTO_TCP)
		return 0;
	const struct tuple *t = &scratch->tuple;
	struct bpf_fib_lookup *route = &scratch->route;
	__builtin_memset(route, 0, sizeof(*route));
	route->ifindex = LOOPBACK_IFINDEX;
	if (t->saddr.word[0] || t->saddr.word[2] != MAPPED) {
		route->family = AF_INET6;
		route->src = t->saddr;
		route->dst = t->daddr;
	} else {
		route->family = AF_INET;
		route->src.word[0] = t->saddr.word[3];
		route->dst.word[0] = t->daddr.word[3];
	}
	return bpf_fib_lookup(skb, route, sizeof(*route), 0) == BPF_FIB_LKUP_RET_NOT_FWDED;
}

/* Returns the frontend to which an outside client's packet is addressed, or 0. `t` is `tuple` in `scratch`. */
static __always_inline struct frontend *addressed(struct __sk_buff *skb, const struct tuple *t)
{
	struct frontend_key key = {.ip = t->daddr, .port = t->dport, .proto = t->proto};
	struct frontend *frontend = bpf_map_lookup_elem(&frontends, &key);
	int is_named = frontend != 0;
	if (!is_named) {
		key.ip = (struct address){};
		frontend = bpf_map_lookup_elem(&frontends, &key);
	}
	if (!frontend || frontend->network)
		return 0;
	/* A client may still send to this node after an address has been removed, so a port that names it needs the
	 * address too. */
	const struct floating *moving = bpf_map_lookup_elem(&floating, &t->daddr);
	if (moving && moving->flags)
		return moving->flags & FLOATING_EXCLUSIVE && !is_named ? 0 : frontend;
	return bpf_map_lookup_elem(&own, &t->daddr) || is_new_address(skb) ? frontend : 0;
}

/* Returns the frontend to which a task's packet is addressed, or 0. It is a virtual address of the task's network.
 * Published ports are for clients outside. */
static __always_inline struct frontend *addressed_by_task(const struct tuple *t, __u32 network)
{
	struct frontend_key key = {.ip = t->daddr, .proto = t->proto};
	struct frontend *frontend = bpf_map_lookup_elem(&frontends, &key);
	return frontend && frontend->network == network ? frontend : 0;
}

/* Returns true if a socket of this node has the connection. */
__noinline int is_relayed(struct __sk_buff *skb, const struct packet *p)
{
	if (!p)
		return 0;
	struct bpf_sock_tuple tuple = {};
	struct bpf_sock *socket;
	if (p->v6) {
		/* Both structs begin with the addresses and the ports. */
		__builtin_memcpy(&tuple.ipv6, &p->tuple, sizeof(tuple.ipv6));
		socket = bpf_skc_lookup_tcp(skb, &tuple, sizeof(tuple.ipv6), BPF_F_CURRENT_NETNS, 0);
	} else {
		tuple.ipv4.saddr = p->tuple.saddr.word[3];
		tuple.ipv4.daddr = p->tuple.daddr.word[3];
		tuple.ipv4.sport = p->tuple.sport;
		tuple.ipv4.dport = p->tuple.dport;
		socket = bpf_skc_lookup_tcp(skb, &tuple, sizeof(tuple.ipv4), BPF_F_CURRENT_NETNS, 0);
	}
	if (!socket)
		return 0;
	int connected = socket->state != BPF_TCP_LISTEN;
	bpf_sk_release(socket);
	return connected;
}
