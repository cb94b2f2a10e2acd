/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Counts the clients of published ports, and applies bans and limits. A client's entry changes only when a flow begins or ends.
 * All functions take the client from `tuple` in `scratch`. */
#pragma once
#include "flow.h"

#define QUARTER (15000 * MS)

__noinline int is_banned(void)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return 0;
	scratch->ban_key.length = 160;
	scratch->ban_key.client.frontend = scratch->packet.v6 ? 6 : 4;
	scratch->ban_key.client.ip = scratch->tuple.saddr;
	const __u64 *end = bpf_map_lookup_elem(&bans, &scratch->ban_key);
	if (end && scratch->packet.now < *end)
		return 1;
	return bpf_map_lookup_elem(&block_lists, &scratch->ban_key) != 0;
}

/* Returns the client's entry with its counts moved to the present quarter, or 0 if none can be created. */
static __always_inline struct client *client_of(struct scratch *scratch, __u32 frontend)
{
	const struct tuple *t = &scratch->tuple;
	struct client_key *key = &scratch->client_key;
	key->frontend = frontend;
	key->prefix[0] = t->saddr.word[0];
	key->prefix[1] = scratch->packet.v6 ? t->saddr.word[1] : t->saddr.word[3];
	key->port = t->dport;
	key->proto = t->proto;
	struct client *client = bpf_map_lookup_elem(&clients, key);
	if (!client) {
		/* Nothing writes `client` in `scratch`, so it is all zero. */
		bpf_map_update_elem(&clients, key, &scratch->client, BPF_NOEXIST);
		client = bpf_map_lookup_elem(&clients, key);
	}
	__u32 quarter = scratch->packet.now / QUARTER;
	if (!client || client->quarter >= quarter)
		return client;
	__u32 passed = quarter - client->quarter;
	client->quarter = quarter;
	for (__u32 i = 0; i < 4 && i < passed; i++) {
#pragma unroll
		for (int at = 3; at > 0; at--) {
			client->attempts[at] = client->attempts[at - 1];
			client->refused[at] = client->refused[at - 1];
		}
		client->attempts[0] = client->refused[0] = 0;
	}
	return client;
}

/* Counts a client's attempt to begin a flow, and its refusal (enum refusal). Returns 0, or the verdict for a refusal. */
__noinline int count_attempt(__u32 frontend, __u32 refusal)
{
	struct scratch *scratch = get_scratch();
	struct client *client = scratch ? client_of(scratch, frontend) : 0;
	if (client) {
		client->attempts[0] += 1;
		client->refused[0] += refusal != ADMITTED;
	}
	if (refusal == ADMITTED)
		return 0;
	struct refusal_key key = {frontend, refusal};
	__u64 one = 1, *total = bpf_map_lookup_elem(&refusals, &key);
	if (total)
		*total += 1;
	else
		bpf_map_update_elem(&refusals, &key, &one, BPF_NOEXIST);
	return drop(refusal == BY_BAN ? DROP_BANNED : DROP_LIMITED);
}

/* The steps of `apply_limits`, as bits. */
enum { CHECK = 1, CHARGE = 2, RELEASE = 4 };

/* Checks that the client may have one more flow, charges it for one, or releases one. Returns an `enum refusal`. */
__noinline int apply_limits(__u32 frontend, __u32 steps)
{
	struct scratch *scratch = get_scratch();
	const struct limits *limits = bpf_map_lookup_elem(&client_limits, &frontend);
	struct client *client = scratch && limits ? client_of(scratch, frontend) : 0;
	if (!client)
		return ADMITTED;
	/* The count is negative if two CPUs release flows that it lacks. The agent's sweep corrects it. */
	long open = *(volatile __s32 *)&client->open;
	if (steps & RELEASE) {
		if (open > 0)
			atomic_add(&client->open, -1);
		return ADMITTED;
	}
	if (steps & CHECK && limits->connections && open >= limits->connections)
		return BY_CONNECTIONS;
	__u64 now = scratch->packet.now, period = limits->period_s * 1000 * MS, debt = client->refilled - now;
	/* The bucket is full, or its debt is left over from another limit. */
	if (debt > 2 * period)
		debt = 0;
	debt += limits->count ? period / limits->count : 0;
	if (steps & CHECK && debt > period)
		return BY_RATE;
	if (steps & CHARGE) {
		/* Another CPU may have taken the client's last flow since the check. */
		open = (__s32)next_turn(&client->open);
		if (steps & CHECK && limits->connections && open >= limits->connections) {
			atomic_add(&client->open, -1);
			return BY_CONNECTIONS;
		}
		client->refilled = now + (debt < period ? debt : period);
	}
	return ADMITTED;
}

/* Returns a verdict if a packet of a BANNED or UNCHARGED flow must not reach its task, and 0 otherwise. Anyone can forge a SYN,
 * so only the end of the handshake is charged. A client that has reached its limit meanwhile repeats that packet. */
static __always_inline int hold_back(const struct packet *p, struct flow *f)
{
	if (f->state & BANNED) {
		/* The agent needs the acknowledgement number to reset the connection. */
		track(f, p, CLIENT);
		return drop(DROP_BANNED);
	}
	if ((p->tcp & (TCP_ACK | TCP_RST)) != TCP_ACK || !f->opens || p->ack != f->opens)
		return 0;
	int refusal = apply_limits(f->frontend, CHECK | CHARGE);
	if (refusal && f->state & HELD)
		return drop(DROP_LIMITED);
	if (refusal) {
		f->state |= HELD;
		return count_attempt(f->frontend, refusal);
	}
	f->state = (f->state & ~(UNCHARGED | TESTING)) | CHARGED;
	return 0;
}

static __always_inline void release_if_closed(struct flow *f)
{
	if ((f->state & (CHARGED | CLOSED)) != (CHARGED | CLOSED))
		return;
	f->state &= ~CHARGED;
	apply_limits(f->frontend, RELEASE);
}
