/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The client's node: forwards tasks' replies to clients. */
#pragma once
#include "client.h"

/* Returns the index of the backend with this address and node (0 is the local one) that serves the client in `scratch`,
 * although no entry says so. It is the one in the Maglev table, or one that `search` has found. Returns -1 if there is
 * none. */
__noinline int unknown_backend(struct __sk_buff *skb, __be32 address, __u32 node)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return -1;
	struct task *client = bpf_map_lookup_elem(&tasks, &scratch->tuple.saddr);
	struct frontend *found = client ? addressed_by_task(&scratch->tuple, client->network) : addressed(skb, &scratch->tuple);
	if (!found)
		return -1;
	scratch->frontend = *found;
	const struct frontend *frontend = &scratch->frontend;
	__u32 index = 0;
	if (maglev_lookup(frontend, maglev_hash(frontend, &scratch->tuple), &index) && is_backend(index, address, node))
		return index;
	return find_backend(address, node);
}

/* Sends the flow in `scratch`, which this node has just learned from a reply, through the gate if the firewall may keep its
 * client out. */
__noinline int gate_if_doubted(void)
{
	__u32 key = 0;
	const struct host *node = bpf_map_lookup_elem(&host, &key);
	struct scratch *scratch = get_scratch();
	if (!node || !scratch || !node->gate_link || scratch->packet.tcp & (TCP_SYN | TCP_RST))
		return 0;
	struct flow *f = &scratch->flow;
	int is_v6 = scratch->packet.v6;
	__u32 link = f->ifindex;
	const __u32 *card = bpf_map_lookup_elem(&cards, &link);
	if (!card || !(*card & (is_v6 ? CARD_FORWARDS_V6 : CARD_FORWARDS)) || !bpf_map_lookup_elem(&gate_of, &scratch->tuple.daddr))
		return 0;
	if (!allows_address(&scratch->frontend, &scratch->tuple.saddr, is_v6)) {
		f->state |= GATED | PICKED_UP;
		f->ifindex = node->gate_link;
	}
	return 0;
}

/* Returns true if a task refuses a flow. A refused connection to a virtual address does not count: the client chose the
 * port, so the refusal says nothing about the backend. A RST without ACK does not answer a SYN (RFC 9293, section
 * 3.10.7.1). It answers a client whose connection the task does not know. */
static __always_inline int refuses(const struct packet *p, const struct flow *f, const struct backend *backend)
{
	if (p->tuple.proto == IPPROTO_UDP)
		return p->unreachable;
	return (p->tcp & (TCP_RST | TCP_ACK)) == (TCP_RST | TCP_ACK) && !f->packets_out && backend->port;
}

/* Counts an accepted connection in the histogram. `ns` is the time that the task took to accept it. */
__noinline int count_accepted(__u64 ns)
{
	__u32 key = 0;
	struct connect_times *times = bpf_map_lookup_elem(&connect_times, &key);
	if (!times)
		return 0;
	times->count += 1;
	times->sum += ns;
#pragma unroll
	for (int i = 0; i < CONNECT_BOUNDS; i++)
		if (ns <= (5 * MS) << i)
			times->within[i] += 1;
	return 0;
}

/* Charges the client for the connection in `scratch`, which began in a flood or at another node. It is too late to refuse it. */
__noinline int adopt_connection(void)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return 0;
	recycle(&scratch->tuple, scratch->flow.created);
	if (scratch->frontend.flags & FRONTEND_LIMITED) {
		apply_limits(scratch->frontend.id, CHARGE);
		scratch->flow.state |= CHARGED;
	}
	return 0;
}

/* Sends a task's packet to its client. `tuple` in `scratch` is that of the client's packets. The packet comes from the
 * task with this IPv4 address, on this node (0) or another one, and already has the source address that the client
 * dialled. `flags` may have DELIVER_PRIVATE. Returns READY or a verdict. */
__noinline int answer_client(struct __sk_buff *skb, __be32 task, __u32 node, __u32 flags)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return drop(DROP_FAILED);
	const struct packet *p = &scratch->packet;
	struct flow *f = find_for_reply(&scratch->tuple, p);
	if (!f) {
		if (node && may_be_known_elsewhere(p))
			return TCX_NEXT;
		/* The flow began in a flood, or its entry was lost. */
		int index = unknown_backend(skb, task, node);
		if (index < 0 || make_entry(index))
			return drop(DROP_NO_RETURN);
		if (!scratch->frontend.network && is_banned())
			return drop(DROP_BANNED);
		/* An IPv6 client has sent its packets through an unknown link. Most nodes have only one card. */
		__u32 key = 0;
		struct host *this_node = bpf_map_lookup_elem(&host, &key);
		add_client(skb, scratch, this_node ? this_node->main_link : 0);
		if (flags & DELIVER_PRIVATE) {
			if (!is_private_link(scratch->flow.ifindex))
				return drop(DROP_NO_RETURN);
			scratch->flow.state |= PRIVATE_CLIENT;
		}
		gate_if_doubted();
		/* `move` stores this entry if the packet proves that the flow exists. */
		f = &scratch->flow;
	}
	if (f->kind != FLOW_ENTRY)
		return drop(DROP_NO_RETURN);
	__u32 index = f->backend;
	struct backend *backend = bpf_map_lookup_elem(&backends, &index);
	if (!backend || backend->generation != f->generation) {
		/* The agent needs the acknowledgement number to end the connection. A RST or FIN must not close the
		 * flow: the client does not get it, and the agent resets only open connections. */
		if (p->what == SEGMENT && p->tuple.proto == IPPROTO_TCP && p->tcp & TCP_ACK)
			f->ack_out = p->ack;
		return drop(DROP_GONE);
	}
	if (backend->node != node || backend->ip.word[3] != task)
		return drop(DROP_MISDIRECTED);
	__u64 now = p->now;
	if (p->tuple.proto == IPPROTO_UDP && is_idle(f, now))
		return drop(DROP_IDLE);
	__u32 dialled = backend->port ? 0 : ntohs(f->port);
	if (f->state & TESTING) {
		note_test(task, TEST_ANSWERED);
	} else if (refuses(p, f, backend)) {
		/* A closed port answers without options. Multipath TCP uses one to refuse a subflow of a connection that
		 * another task has (RFC 8684, section 3.6). */
		if (!p->has_options)
			eject(index, now);
		if (hides_refusal(f))
			return drop(DROP_REFUSED);
		/* Drop the refusal: the client repeats its packet, and another backend may accept it. If that one
		 * refuses too, the client gets the refusal. */
		if (backend->others && !(f->state & RETRIED_ONCE) && f != &scratch->flow) {
			f->state |= REFUSED;
			return drop(DROP_REFUSED);
		}
		if (f->state & COUNTED)
			count_answer(index, !p->has_options, dialled);
	} else if (!f->packets_out && p->unreachable) {
		/* The rule may concern only this client, so the backend stays in rotation. */
		count_rejection(f, dialled);
	} else if (!f->packets_out && p->what == SEGMENT) {
		if (hides_refusal(f))
			return drop(DROP_REFUSED);
		__u32 frontend = f->frontend;
		__u64 *last = bpf_map_lookup_elem(&answers, &frontend);
		if (last)
			*last = now;
		backend->answered = now;
		backend->ejected = 0;
		if (f->state & COUNTED)
			count_answer(index, p->tcp & TCP_RST, dialled);
		/* If the entry was lost, the start of the flow is unknown. */
		if (p->tcp & TCP_SYN && f != &scratch->flow)
			count_accepted(now > f->created ? now - f->created : 0);
	}
	__u64 direct = direct_bytes(f, p);
	f->bytes_out += direct;
	track(f, p, TASK);
	count_bytes(index, direct + p->data, TASK);
	int to_task = has_task_as_client(f);
	if (to_task && put(skb, 0, f->macs))
		return drop(DROP_FAILED);
	set_exit(scratch, f->ifindex, to_task ? INTO_TASK : f->state & GATED ? INTO_GATE : TO_NEIGHBOUR);
	if (!is_to_move(f))
		return READY;
	release_if_closed(f);
	if (f == &scratch->flow && p->tuple.proto == IPPROTO_TCP)
		adopt_connection();
	move(&scratch->tuple, f);
	/* The agent checks such a flow against the firewall. */
	if (f == &scratch->flow)
		count(MOVED_FLOW);
	return READY;
}
