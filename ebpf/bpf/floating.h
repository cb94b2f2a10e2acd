/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Packets for a floating address that reach a node after the address has left it. */
#pragma once
#include "choose.h"
#include "exit.h"

/* Lowers the hop limit of a packet, so that it ends if two nodes take each other for the holder. Returns 0 on success. */
static __always_inline int take_hop(struct __sk_buff *skb, const struct packet *p)
{
	__u32 at = ETH_HLEN + (p->v6 ? offsetof(struct ipv6hdr, hop_limit) : offsetof(struct iphdr, ttl));
	__u8 hops = 0;
	if (bpf_skb_load_bytes(skb, at, &hops, 1) || hops-- <= 1 || put(skb, at, hops))
		return -1;
	return !p->v6 && bpf_l3_csum_replace(skb, ETH_HLEN + offsetof(struct iphdr, check), htons(0x100), 0, 2);
}

/* Takes a packet that the programs would leave to the kernel with `verdict`. The gate and the relay serve only the node's own
 * addresses, so the holder gets it. Returns READY or a verdict. */
__noinline int pass_on(struct __sk_buff *skb, int verdict)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return verdict;
	const struct packet *p = &scratch->packet;
	const struct floating *moving = p->what == SEGMENT ? bpf_map_lookup_elem(&floating, &p->tuple.daddr) : 0;
	if (!moving || moving->link != skb->ifindex || skb->pkt_type != PACKET_HOST)
		return verdict;
	scratch->tuple = p->tuple;
	if (is_new_address(skb))
		return verdict;
	if (take_hop(skb, p) || put(skb, 0, moving->macs))
		return drop(DROP_FAILED);
	count(PASSED_ON);
	return set_exit(scratch, skb->ifindex, BY_LINK);
}
