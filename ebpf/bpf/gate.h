/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The gate: the way for flows that have to pass the kernel first. The program on the card leaves their packets alone. A NAT
 * rule gives them an address behind a veth pair, so they pass connection tracking and the firewall like packets for a
 * container. `from_outside` runs on the far end of the pair, restores the address that the client dialled, and goes on as on
 * a card. Replies take the same way back. */
#pragma once
#include "exit.h"

/* The upper byte of the mark of a packet that has passed `input`. The rest is the link on which it came. */
#define SCREENED 0x6f

/* The priority of a packet whose flow takes the gate: `ptgt` in ASCII. Other programs' rules use the mark. */
#define OF_GATED_FLOW 0x70746774

/* Leaves a packet of an open flow to the kernel. If connection tracking has forgotten the flow, a rule knows the packet by its
 * priority, and translates it again. */
static __always_inline int leave_to_gate(struct __sk_buff *skb)
{
	skb->priority = OF_GATED_FLOW;
	return leave(TO_GATE);
}

/* Replaces one address of a packet by what a map has for it. Returns the new address, or 0. */
static __always_inline const struct address *translate(struct __sk_buff *skb, const struct packet *p, void *map, enum end end)
{
	const struct address *from = end == SOURCE ? &p->tuple.saddr : &p->tuple.daddr;
	const struct address *to = bpf_map_lookup_elem(map, from);
	if (!to)
		return 0;
	struct nat nat = {.ip = *to, .port = end == SOURCE ? p->tuple.sport : p->tuple.dport, .ip_delta = ip_delta(from, to)};
	return rewrite(skb, p, &nat, end) ? 0 : to;
}

/* Restores the address that a client dialled. Returns false if the packet is not for the gate. */
__noinline int leave_gate(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	if (!scratch || !is_of_flow(&scratch->packet))
		return 0;
	struct packet *p = &scratch->packet;
	if (p->first)
		remember(p, 1);
	const struct address *dialled = translate(skb, p, &own_of, DESTINATION);
	if (!dialled)
		return 0;
	p->tuple.daddr = *dialled;
	p->first = 0;
	p->gated = 1;
	if (skb->priority == OF_GATED_FLOW)
		skb->priority = 0;
	return 1;
}

/* Lets a packet arrive once more on its link, if the kernel has sent it here from the end of `input`. This time the kernel
 * forwards it to the gate (mesh/components/forwarding/src/gate/rules.rs). */
static __always_inline int return_to_link(struct __sk_buff *skb)
{
	__u32 link = skb->mark & 0xffffff;
	skb->mark = 0;
	return bpf_redirect(link, BPF_F_INGRESS);
}

/* Returns true for a packet of `return_to_link`, and keeps the kernel from dropping it for its Ethernet address. */
static __always_inline int has_returned(struct __sk_buff *skb)
{
	__be32 to[2] = {};
	if (skb->pkt_type != PACKET_OTHERHOST || bpf_skb_load_bytes(skb, 0, to, 6))
		return 0;
	return to[0] == htonl(0x02670000) && to[1] == htonl(0x00010000) && !bpf_skb_change_type(skb, PACKET_HOST);
}

/* Gives a reply the source address that connection tracking expects. `tuple` in `scratch` is that of the client's packets.
 * Returns 0 on success. */
__noinline int enter_gate(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return -1;
	struct packet *p = &scratch->packet;
	p->tuple.saddr = scratch->tuple.daddr;
	p->tuple.sport = scratch->tuple.dport;
	/* The Ethernet addresses of the kernel's end and of the far end (mesh/overlay/src/gate.rs). */
	__u8 macs[12] = {2, 0x67, 0, 0, 0, 1, 2, 0x67, 0, 0, 0, 2};
	return !translate(skb, p, &gate_of, SOURCE) || put(skb, 0, macs);
}
