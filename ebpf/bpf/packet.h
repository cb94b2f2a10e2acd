/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Parses packets. */
#pragma once
#include "fragments.h"

#define ETH_HLEN 14
/* The place of the TCP or UDP header in an IPv4 and in an IPv6 packet. */
#define L4 (ETH_HLEN + 20)
#define L4_OF_V6 (ETH_HLEN + 40)
/* The place of the packet, with its Ethernet header, inside an IPv4 packet of the tunnel: after the headers of UDP and
 * VXLAN. */
#define INSIDE_TUNNEL (L4 + 8 + 8)
/* An ICMP error contains the start of the packet that caused it: its IP header, followed by the ports. */
#define INNER_IP (L4 + 8)
#define INNER_L4 (INNER_IP + 20)
#define INNER_IPV6 (L4_OF_V6 + 8)
#define INNER_L4_OF_V6 (INNER_IPV6 + 40)

/* Every link carries IPv6 packets of this size (RFC 8200, section 5). */
#define IPV6_MIN_MTU 1280
/* Every host takes IPv4 packets of this size (RFC 791, section 3.1). */
#define IPV4_MIN_MTU 576

/* In the TOS field: both bits mean that a router on the way was congested (RFC 3168). */
#define ECN 3
/* In the first word of VXLAN's header (RFC 7348). */
#define VXLAN_HAS_VNI 0x08000000

#define TCP_FIN 1
#define TCP_SYN 2
#define TCP_RST 4
#define TCP_ACK 16

/* RFC 792. */
#define ICMP_UNREACHABLE 3
#define ICMP_TOO_BIG 4
/* RFC 4443. */
#define ICMPV6_UNREACHABLE 1
#define ICMPV6_TOO_BIG 2

/* The kinds of packets. REST is a later fragment of a packet whose first fragment belonged to a flow. It belongs to the
 * same flow. */
enum what { NOT_OURS, SEGMENT, ICMP_ERROR, FRAGMENT, OPTIONS, REST };

struct packet {
	/* The packet's source and destination. An ICMP error has those of the flow's packets that go in the same
	 * direction as the error. */
	struct tuple tuple;
	__u8 what;
	__u8 tcp; /* flags */
	__u8 v6;
	__u8 unreachable; /* an ICMP error of the type "unreachable", but not because of the packet's size */
	__be32 seq, ack; /* TCP */
	__u32 data; /* bytes of payload, without headers */
	__be32 id;  /* of a fragment */
	__u8 first; /* the first fragment of a packet; others follow */
	__u8 extension; /* IPv6: the size of the fragment header before the ports, also inside an ICMP error */
	__u8 has_options; /* TCP */
	__u8 gated; /* the packet came through the gate */
	__u32 pad;
	__u64 now; /* the time of its arrival */
};

/* Returns true if the flow of a packet can be told. */
static __always_inline int is_of_flow(const struct packet *p)
{
	return p->what == SEGMENT || p->what == ICMP_ERROR || p->what == REST;
}

static __always_inline int is_syn(const struct packet *p)
{
	return (p->tcp & (TCP_SYN | TCP_ACK)) == TCP_SYN;
}

static __always_inline void set_tuple(struct tuple *t, const struct address *saddr, const struct address *daddr, __be16 sport, __be16 dport, __u8 proto)
{
	t->saddr = *saddr;
	t->daddr = *daddr;
	t->sport = sport;
	t->dport = dport;
	t->proto = proto;
	t->pad[0] = t->pad[1] = t->pad[2] = 0;
}

static __always_inline struct tuple reversed(const struct tuple *t)
{
	return (struct tuple){.saddr = t->daddr, .daddr = t->saddr, .sport = t->dport, .dport = t->sport, .proto = t->proto};
}

/* Makes the first `bytes` bytes of a packet readable in place. Returns false if the packet is shorter. */
static __always_inline int reach(struct __sk_buff *skb, __u32 bytes)
{
	return (void *)(long)skb->data + bytes <= (void *)(long)skb->data_end || !bpf_skb_pull_data(skb, bytes);
}

static __always_inline void parse_icmp(struct __sk_buff *skb, struct packet *p)
{
	if (!reach(skb, INNER_L4 + 8))
		return;
	const void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	if (data + INNER_L4 + 8 > end)
		return;
	__u8 type = *(__u8 *)(data + L4);
	const struct iphdr *inner = data + INNER_IP;
	/* Unreachable, time exceeded, parameter problem (RFC 792). */
	if ((type != 3 && type != 11 && type != 12) || inner->ihl != 5)
		return;
	if (inner->protocol != IPPROTO_TCP && inner->protocol != IPPROTO_UDP)
		return;
	const __be16 *ports = data + INNER_L4;
	p->tuple = (struct tuple){.saddr = mapped(inner->daddr), .daddr = mapped(inner->saddr), .sport = ports[1], .dport = ports[0], .proto = inner->protocol};
	p->unreachable = type == ICMP_UNREACHABLE && *(__u8 *)(data + L4 + 1) != ICMP_TOO_BIG;
	p->what = ICMP_ERROR;
}

/* Returns true for addresses that no flow has: link-local and multicast addresses, with which neighbours and routers
 * talk, and ::/64. That range contains the unspecified address, the loopback, and mapped IPv4 addresses, which stand
 * for IPv4 packets in our maps. */
static __always_inline int is_special(const struct address *ip)
{
	return (ip->word[0] & htonl(0xffc00000)) == htonl(0xfe800000) || (ip->word[0] & htonl(0xff000000)) == htonl(0xff000000) || !(ip->word[0] | ip->word[1]);
}

static __always_inline void parse_icmpv6(struct __sk_buff *skb, struct packet *p)
{
	if (!reach(skb, INNER_L4_OF_V6 + 8))
		return;
	const void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	if (data + INNER_L4_OF_V6 + 8 > end)
		return;
	__u8 type = *(__u8 *)(data + L4_OF_V6);
	const struct ipv6hdr *inner = data + INNER_IPV6;
	/* Unreachable, too big, time exceeded, parameter problem (RFC 4443). */
	if (type < 1 || type > 4 || is_special(&inner->saddr) || is_special(&inner->daddr))
		return;
	const struct frag_hdr *fragment = data + INNER_L4_OF_V6;
	__u8 proto = inner->nexthdr;
	if (proto == IPPROTO_FRAGMENT && !(fragment->frag_off & FRAGMENT_OFFSET_V6)) {
		proto = fragment->nexthdr;
		p->extension = sizeof(*fragment);
	}
	if (proto != IPPROTO_TCP && proto != IPPROTO_UDP)
		return;
	p->tuple = (struct tuple){.saddr = inner->daddr, .daddr = inner->saddr, .proto = proto};
	__u32 l4 = INNER_L4_OF_V6 + p->extension;
	if (bpf_skb_load_bytes(skb, l4, &p->tuple.dport, 2) || bpf_skb_load_bytes(skb, l4 + 2, &p->tuple.sport, 2))
		return;
	p->unreachable = type == ICMPV6_UNREACHABLE;
	p->what = ICMP_ERROR;
}

/* Parses the part of a segment after the ports. `length` is the length of the IP packet. */
static __always_inline void parse_segment(struct __sk_buff *skb, struct packet *p, __u32 l4, __u32 length)
{
	__u32 headers = l4 - ETH_HLEN + 8;
	if (p->tuple.proto == IPPROTO_TCP) {
		if (!reach(skb, l4 + 20))
			return;
		const void *data = (void *)(long)skb->data;
		if (data + l4 + 20 > (void *)(long)skb->data_end)
			return;
		p->tcp = *(__u8 *)(data + l4 + 13);
		p->seq = *(__be32 *)(data + l4 + 4);
		p->ack = *(__be32 *)(data + l4 + 8);
		__u32 words = *(__u8 *)(data + l4 + 12) >> 4;
		p->has_options = words > 5;
		headers = l4 - ETH_HLEN + words * 4;
	}
	p->data = length > headers ? length - headers : 0;
	p->what = SEGMENT;
}

static __always_inline struct fragmented fragmented(const struct packet *p)
{
	return (struct fragmented){.saddr = p->tuple.saddr, .daddr = p->tuple.daddr, .id = p->id, .proto = p->tuple.proto};
}

/* Completes a later fragment with the ports of the first one, if the fast path took that. */
static __always_inline void find_ports(struct packet *p)
{
	struct fragmented key = fragmented(p);
	struct ports *ports = bpf_map_lookup_elem(&fragments, &key);
	if (!ports || !ports->dport)
		return;
	p->tuple.sport = ports->sport;
	p->tuple.dport = ports->dport;
	p->what = REST;
}

/* Parses an IPv4 fragment that is not the first one of its packet. */
__noinline int parse_rest(struct __sk_buff *skb, struct packet *p)
{
	if (!p)
		return 0;
	struct iphdr ip;
	p->what = FRAGMENT;
	if (bpf_skb_load_bytes(skb, ETH_HLEN, &ip, sizeof(ip)))
		return 0;
	p->tuple = (struct tuple){.saddr = mapped(ip.saddr), .daddr = mapped(ip.daddr), .proto = ip.protocol};
	p->id = ip.id;
	p->data = ntohs(ip.tot_len) - 20;
	find_ports(p);
	return 0;
}

/* Parses an IPv6 fragment. TCP sends none, so only those of UDP can belong to a flow. */
__noinline int parse_fragment_v6(struct __sk_buff *skb, struct packet *p)
{
	if (!p)
		return 0;
	struct frag_hdr fragment;
	__be16 length;
	p->what = FRAGMENT;
	if (bpf_skb_load_bytes(skb, L4_OF_V6, &fragment, sizeof(fragment)) || fragment.nexthdr != IPPROTO_UDP)
		return 0;
	if (bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, payload_len), &length, sizeof(length)) || ntohs(length) < sizeof(fragment))
		return 0;
	/* A tuple begins with the addresses too. */
	if (bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, saddr), &p->tuple, 2 * sizeof(struct address)))
		return 0;
	p->tuple.proto = IPPROTO_UDP;
	p->id = fragment.id;
	p->extension = sizeof(fragment);
	p->data = ntohs(length) - sizeof(fragment);
	if (fragment.frag_off & FRAGMENT_OFFSET_V6) {
		find_ports(p);
	} else if (p->data >= 8 && !bpf_skb_load_bytes(skb, L4_OF_V6 + sizeof(fragment), &p->tuple.sport, 4)) {
		p->data -= 8;
		p->first = 1;
		p->what = SEGMENT;
	}
	return 0;
}

/* Stores who gets the later fragments of a packet: the flow of this one if `is_ours`, and the kernel otherwise. */
__noinline int remember(const struct packet *p, int is_ours)
{
	if (!p)
		return 0;
	struct fragmented key = fragmented(p);
	struct ports ports = {is_ours ? p->tuple.sport : 0, is_ours ? p->tuple.dport : 0};
	bpf_map_update_elem(&fragments, &key, &ports, BPF_ANY);
	return 0;
}

/* Returns true if the kernel got another fragment of the packet before this first one. */
__noinline int is_overtaken(const struct packet *p)
{
	if (!p)
		return 0;
	struct fragmented key = fragmented(p);
	struct ports *ports = bpf_map_lookup_elem(&fragments, &key);
	return ports && !ports->dport;
}

static __always_inline void parse_ipv6(struct __sk_buff *skb, struct packet *p)
{
	p->v6 = 1;
	if (!reach(skb, L4_OF_V6 + 8))
		return;
	const void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	if (data + L4_OF_V6 + 8 > end)
		return;
	const struct ipv6hdr *ip = data + ETH_HLEN;
	if (is_special(&ip->saddr) || is_special(&ip->daddr))
		return;
	switch (ip->nexthdr) {
	case IPPROTO_TCP:
	case IPPROTO_UDP:
		break;
	case IPPROTO_ICMPV6:
		parse_icmpv6(skb, p);
		return;
	case IPPROTO_FRAGMENT:
		parse_fragment_v6(skb, p);
		return;
	/* Hop-by-hop options, routing, authentication, destination options, mobility. */
	case 0:
	case 43:
	case 51:
	case 60:
	case 135:
		p->what = OPTIONS;
		return;
	default:
		return;
	}
	const __be16 *ports = data + L4_OF_V6;
	__u32 length = ip->payload_len ? 40 + ntohs(ip->payload_len) : skb->len - ETH_HLEN;
	p->tuple = (struct tuple){.saddr = ip->saddr, .daddr = ip->daddr, .sport = ports[0], .dport = ports[1], .proto = ip->nexthdr};
	parse_segment(skb, p, L4_OF_V6, length);
}

static __always_inline void parse(struct __sk_buff *skb, struct packet *p)
{
	*p = (struct packet){.now = bpf_ktime_get_coarse_ns()};
	/* The kernel has already removed the VLAN tag. The packet is for the VLAN's link, where the program sees it
	 * again. */
	if (skb->vlan_present)
		return;
	if (skb->protocol == htons(ETH_P_IPV6)) {
		parse_ipv6(skb, p);
		return;
	}
	if (skb->protocol != htons(ETH_P_IP))
		return;
	if (!reach(skb, L4 + 8)) {
		/* A packet as short as this can only be a last fragment. */
		__be16 part;
		if (!bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct iphdr, frag_off), &part, sizeof(part)) && part & FRAGMENT_OFFSET)
			parse_rest(skb, p);
		return;
	}
	const void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	if (data + L4 + 8 > end)
		return;
	const struct iphdr *ip = data + ETH_HLEN;
	if (ip->ihl != 5) {
		p->what = OPTIONS;
		return;
	}
	if (ip->frag_off & (MORE_FRAGMENTS | FRAGMENT_OFFSET)) {
		if (ip->frag_off & FRAGMENT_OFFSET) {
			parse_rest(skb, p);
			return;
		}
		p->first = 1;
		p->id = ip->id;
	}
	__u8 proto = ip->protocol;
	/* Take the length from the header, because the frame may be padded. It is 0 if the packet is too large for the
	 * field. */
	__u32 length = ip->tot_len ? ntohs(ip->tot_len) : skb->len - ETH_HLEN;
	if (proto == IPPROTO_ICMP) {
		parse_icmp(skb, p);
		return;
	}
	if (proto != IPPROTO_TCP && proto != IPPROTO_UDP)
		return;
	const __be16 *ports = data + L4;
	p->tuple = (struct tuple){.saddr = mapped(ip->saddr), .daddr = mapped(ip->daddr), .sport = ports[0], .dport = ports[1], .proto = proto};
	parse_segment(skb, p, L4, length);
}
