/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Packets to published ports that belong to the kernel. The programs run before connection tracking and routing, so they note
 * the flows that they must not take: those that they left to Swarm's mesh or the relay, and those that a container began
 * from a port that happens to be published. It does little harm to leave too much, because the relay listens there. */
#pragma once
#include "choose.h"
#include "lease.h"

/* The time for which connection tracking keeps a silent UDP flow (`nf_conntrack_udp_timeout_stream`). */
#define FOREIGN_UDP (120000 * MS)

/* Leaves this and all later packets of a flow to the kernel. */
static __always_inline void note_foreign(const struct tuple *t, __u64 now)
{
	bpf_map_update_elem(&foreign, t, &now, BPF_ANY);
}

static __always_inline int is_foreign(const struct tuple *t, __u64 now)
{
	__u64 *seen = bpf_map_lookup_elem(&foreign, t);
	if (!seen || (t->proto == IPPROTO_UDP && now > *seen + FOREIGN_UDP))
		return 0;
	*seen = now;
	return 1;
}

/* Returns true if the kernel may have a connection to a published port that no socket shows. */
static __always_inline int may_be_tracked(const struct tuple *t)
{
	__u32 key = 0;
	const struct host *node = bpf_map_lookup_elem(&host, &key);
	return (node && node->forwards) || has_port(&shared_ports, t->proto, t->dport);
}

/* Returns true if Swarm's mesh or another listener gets a new flow, because the lease has run out. */
static __always_inline int yields(struct __sk_buff *skb, const struct tuple *t, __u64 now)
{
	const struct host *node = abandoned(now);
	return node && (has_port(&shared_ports, t->proto, t->dport) || has_other_listener(skb, node, t->proto, &t->daddr, t->dport));
}

/* Returns true if the kernel does not take a packet with these addresses from a link with these CARD_ bits. Finds the link
 * to the client on the way. `parse` has refused the IPv6 addresses of this kind. */
static __always_inline int is_martian(struct __sk_buff *skb, struct scratch *scratch, __u32 card)
{
	const struct tuple *t = &scratch->tuple;
	if (skb->pkt_type != PACKET_HOST)
		return 1;
	if (scratch->packet.v6)
		return 0;
	__u32 from = ntohl(t->saddr.word[3]) >> 24, to = ntohl(t->daddr.word[3]) >> 24;
	if (!from || from == 127 || from >= 224 || !to || to == 127 || to >= 224 || bpf_map_lookup_elem(&own, &t->saddr))
		return 1;
	long result = find_route(skb, t, &scratch->route);
	/* The results up to this one mean that there is no route. */
	if (result)
		return card & CARD_CHECKS_SOURCE && result > 0 && result <= BPF_FIB_LKUP_RET_NOT_FWDED;
	scratch->back = scratch->route.ifindex;
	return card & CARD_STRICT && scratch->back != skb->ifindex;
}

/* The loader clears this on a kernel without IPsec, which would refuse a call of the helper. */
const volatile __u32 kernel_has_ipsec = 1;

/* Returns true if IPsec has decrypted a packet. In tunnel mode, the packet then arrives on its link a second time. */
static __always_inline int is_from_ipsec(struct __sk_buff *skb)
{
	struct bpf_xfrm_state state;
	return kernel_has_ipsec && !bpf_skb_get_xfrm_state(skb, 0, &state, sizeof(state), 0);
}

/* Returns a verdict if a packet from a card that has no flow belongs to the kernel, and 0 otherwise. Takes the tuple from
 * `scratch`, and corrects `back` there. */
__noinline int leave_if_foreign(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return drop(DROP_FAILED);
	const struct packet *p = &scratch->packet;
	const struct tuple *t = &scratch->tuple;
	__u32 link = skb->ifindex;
	if (!is_syn(p) && is_foreign(t, p->now))
		return leave(FOREIGN);
	/* No client sends this. It answers a container. */
	if ((p->tcp & (TCP_SYN | TCP_ACK)) == (TCP_SYN | TCP_ACK)) {
		note_foreign(t, p->now);
		return leave(FOREIGN);
	}
	const __u32 *found = bpf_map_lookup_elem(&cards, &link);
	__u32 card = found ? *found : 0;
	/* Every engine hands out the same addresses, so the task may have the client's. */
	if (card & CARD_CONTAINERS)
		return leave(FROM_CONTAINER);
	/* The programs send replies past the kernel's IPsec policies, and so in clear text. */
	if (is_from_ipsec(skb))
		return leave(FROM_IPSEC);
	if (is_martian(skb, scratch, card))
		return leave(MARTIAN);
	if (scratch->frontend.flags & FRONTEND_NO_PROXY)
		return 0;
	if (!yields(skb, t, p->now) || (t->proto == IPPROTO_TCP && !is_syn(p)))
		return 0;
	if (t->proto == IPPROTO_TCP)
		note_foreign(t, p->now);
	return leave(NO_AGENT);
}

/* Notes the datagrams that the kernel forwards from a published port, so that the answers find their way back. */
SEC("classifier")
int to_outside(struct __sk_buff *skb)
{
	const void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	const struct iphdr *ip = data + ETH_HLEN;
	const struct ipv6hdr *ip6 = data + ETH_HLEN;
	struct tuple answer = {.proto = IPPROTO_UDP};
	const struct udphdr *udp;
	/* A process of the node cannot have a port on which the relay listens. */
	if (!skb->ingress_ifindex)
		return TCX_NEXT;
	if (skb->protocol == htons(ETH_P_IP)) {
		if (data + L4 + 4 > end || ip->protocol != IPPROTO_UDP || ip->ihl != 5 || ip->frag_off & FRAGMENT_OFFSET)
			return TCX_NEXT;
		udp = data + L4;
		answer.saddr = mapped(ip->daddr);
		answer.daddr = mapped(ip->saddr);
		answer.sport = udp->dport;
		answer.dport = udp->sport;
	} else {
		if (skb->protocol != htons(ETH_P_IPV6) || data + L4_OF_V6 + 4 > end || ip6->nexthdr != IPPROTO_UDP)
			return TCX_NEXT;
		udp = data + L4_OF_V6;
		answer.saddr = ip6->daddr;
		answer.daddr = ip6->saddr;
		answer.sport = udp->dport;
		answer.dport = udp->sport;
	}
	if (!is_published(IPPROTO_UDP, answer.dport) || find(&answer))
		return TCX_NEXT;
	__u64 now = bpf_ktime_get_coarse_ns();
	if (!is_foreign(&answer, now))
		note_foreign(&answer, now);
	return TCX_NEXT;
}
