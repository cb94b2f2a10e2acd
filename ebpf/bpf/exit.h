/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The ways by which a packet leaves the programs. */
#pragma once
#include "flow.h"

/* Not a verdict: the packet is ready to leave by the link and the exit in `scratch`. */
#define READY 0x7fffffff

enum exit {
	BY_LINK,
	INTO_TASK, /* directly to the task's end of its veth pair */
	TO_NEIGHBOUR, /* by a link; the kernel finds the next hop */
	INTO_GATE, /* by the far end of the gate */
};

static __always_inline int set_exit(struct scratch *scratch, __u32 link, enum exit exit)
{
	scratch->link = link;
	scratch->exit = exit;
	return READY;
}

/* Prepares a packet for a node. Returns READY or a verdict. */
static __always_inline int into_tunnel(struct __sk_buff *skb, struct scratch *scratch, __u32 network, __u32 node, const struct label *label)
{
	__u32 link = encapsulate(skb, network, node, label);
	return link ? set_exit(scratch, link, BY_LINK) : drop(DROP_FAILED);
}

/* Sends a reply that came by the VXLAN link to its client. If `bpf_redirect_neigh` has to find the next hop, kernels from
 * before October 2025 overwrite the tunnel's metadata and never free it. So the next hop is looked up here. Where the
 * kernel does not tell it, the packet passes the VXLAN link once more, which frees the metadata. */
__noinline int leave_tunnel(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return drop(DROP_FAILED);
	struct bpf_fib_lookup *route = &scratch->route;
	if (!scratch->packet.v6 && !find_route(skb, &scratch->tuple, route) && route->ifindex == scratch->link) {
		struct bpf_redir_neigh hop = {route->family, route->dst};
		return bpf_redirect_neigh(scratch->link, &hop, sizeof(hop), 0);
	}
	struct label label = {.local = 2, .kind = ONWARD, .task = scratch->link, .source = 2};
	return put(skb, 0, label) ? drop(DROP_FAILED) : bpf_redirect(skb->ifindex, BPF_F_INGRESS);
}

/* Returns the link by which a packet of `leave_tunnel` leaves, and 0 for other packets of the VXLAN link. */
static __always_inline __u32 onward_link(struct __sk_buff *skb, const struct origin *origin)
{
	const struct label *label = (void *)(long)skb->data;
	if (origin->has_key || (const void *)(label + 1) > (void *)(long)skb->data_end)
		return 0;
	return label->kind == ONWARD ? label->task : 0;
}

/* Sends a packet on its way if it is READY. Returns the final verdict. */
static __always_inline int leave_if_ready(struct __sk_buff *skb, const struct scratch *scratch, int verdict, int has_key)
{
	if (verdict != READY)
		return verdict;
	if (scratch->exit == BY_LINK || scratch->exit == INTO_GATE)
		return bpf_redirect(scratch->link, 0);
	if (scratch->exit == TO_NEIGHBOUR)
		return has_key ? leave_tunnel(skb) : bpf_redirect_neigh(scratch->link, 0, 0, 0);
	/* A packet from the tunnel has the Ethernet address of another host, and the kernel marks it so. Kernels before
	 * 6.12.29 keep that mark on the way to the task, whose network stack then drops the packet. */
	if (skb->pkt_type != PACKET_HOST)
		bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(scratch->link, 0);
}
