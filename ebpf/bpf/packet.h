/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Parses packets and changes them. */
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

/* Updates a checksum after a change of the data that it covers (RFC 1624). */
static __always_inline __u16 checksum(__u16 old, __u32 delta)
{
	__u32 sum = (__u16)~old + (delta & 0xffff) + (delta >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return ~sum;
}

static __always_inline __u32 ip_delta(const struct address *from, const struct address *to)
{
	return bpf_csum_diff((void *)from, sizeof(*from), (void *)to, sizeof(*to), 0);
}

static __always_inline __u32 port_delta(__be16 from, __be16 to)
{
	return (__u32)(__u16)~from + to;
}

enum end { SOURCE, DESTINATION };

/* A new address and port for one end of a packet, and the resulting change of a checksum. A `port_delta` of 0 means
 * that the port stays the same. */
struct nat {
	struct address ip;
	__be16 port, pad;
	__u32 ip_delta, port_delta;
};

/* Changes some bytes of a packet. Returns 0 on success.
 *
 * No program may write to a packet directly. If the verifier finds such a write, the kernel copies the headers of each
 * packet whose data a local socket still holds, before it runs the program. That would concern all traffic of containers.
 * So all pointers to packets are `const`. */
#define put(skb, at, value) bpf_skb_store_bytes(skb, at, &(value), sizeof(value), 0)

/* The last fields of an IPv4 header, and the ports that follow if there are no options. */
struct ends {
	__u16 pad, check;
	__be32 saddr, daddr;
	__be16 ports[2];
};

/* Gives one end of a segment its new address and port. The TCP or UDP checksum needs a helper, which knows how to change a
 * checksum that a network card is still to complete. */
static __always_inline int rewrite_segment(struct __sk_buff *skb, const struct packet *p, const struct nat *to, enum end end)
{
	const void *data = (void *)(long)skb->data, *stop = (void *)(long)skb->data_end;
	__u32 at = p->tuple.proto == IPPROTO_TCP ? 16 : 6;
	/* A UDP checksum of 0 means that there is none. */
	__u64 flags = p->tuple.proto == IPPROTO_UDP ? BPF_F_MARK_MANGLED_0 : 0;
	if (p->v6) {
		__u32 ip = ETH_HLEN + (end == DESTINATION ? offsetof(struct ipv6hdr, daddr) : offsetof(struct ipv6hdr, saddr));
		if (put(skb, ip, to->ip) || put(skb, L4_OF_V6 + p->extension + 2 * end, to->port))
			return -1;
		at += L4_OF_V6 + p->extension;
		/* A card may have summed up the whole packet. In IPv4, the header's checksum cancels out the change of
		 * the address in that sum. IPv6 has no such checksum, and BPF_F_IPV6 tells the kernel so. Kernels
		 * before 6.16 do not have this flag. */
		if (bpf_l4_csum_replace(skb, at, 0, to->ip_delta, flags | BPF_F_PSEUDO_HDR | BPF_F_IPV6) &&
		    bpf_l4_csum_replace(skb, at, 0, to->ip_delta, flags | BPF_F_PSEUDO_HDR))
			return -1;
	} else {
		if (data + L4 + 8 > stop)
			return -1;
		const struct iphdr *ip = data + ETH_HLEN;
		const __be16 *ports = data + L4;
		int is_source = end == SOURCE;
		struct ends ends = {
			.check = checksum(ip->check, to->ip_delta),
			.saddr = is_source ? to->ip.word[3] : ip->saddr,
			.daddr = is_source ? ip->daddr : to->ip.word[3],
			.ports = {is_source ? to->port : ports[0], is_source ? ports[1] : to->port},
		};
		at += L4;
		if (bpf_skb_store_bytes(skb, L4 - 10, &ends.check, sizeof(ends) - sizeof(ends.pad), 0) ||
		    bpf_l4_csum_replace(skb, at, 0, to->ip_delta, flags | BPF_F_PSEUDO_HDR))
			return -1;
	}
	if (to->port_delta && bpf_l4_csum_replace(skb, at, 0, to->port_delta, flags))
		return -1;
	return 0;
}

/* Gives one end of an IPv4 header its new address. Returns 0 on success. */
static __always_inline int rewrite_header(struct __sk_buff *skb, __u32 at, const struct nat *to, enum end end)
{
	struct iphdr ip;
	if (bpf_skb_load_bytes(skb, at, &ip, sizeof(ip)))
		return -1;
	if (end == DESTINATION)
		ip.daddr = to->ip.word[3];
	else
		ip.saddr = to->ip.word[3];
	ip.check = checksum(ip.check, to->ip_delta);
	return put(skb, at, ip);
}

/* Does the same for an ICMP error and for the packet inside it, whose source and destination are the other way round.
 * In the ICMP checksum, the changes of the inner address and of the inner IP checksum cancel each other out. The inner
 * TCP or UDP checksum stays as it is: nobody can check it, because the data is cut off. */
static __always_inline int rewrite_icmp(struct __sk_buff *skb, const struct packet *p, const struct nat *to, enum end end)
{
	__be32 from;
	__u16 check;
	if (bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct iphdr, saddr), &from, sizeof(from)) || bpf_skb_load_bytes(skb, L4 + 2, &check, sizeof(check)))
		return -1;
	/* The error may also come from a router on the way, which keeps its address. */
	if ((end == DESTINATION || from == p->tuple.saddr.word[3]) && rewrite_header(skb, ETH_HLEN, to, end))
		return -1;
	check = checksum(check, to->port_delta);
	return rewrite_header(skb, INNER_IP, to, !end) || put(skb, INNER_L4 + 2 * !end, to->port) || put(skb, L4 + 2, check);
}

/* Does the same for IPv6. Its ICMP checksum also covers the outer addresses, and the inner header has no checksum. */
static __always_inline int rewrite_icmpv6(struct __sk_buff *skb, const struct packet *p, const struct nat *to, enum end end)
{
	const __u32 saddr = offsetof(struct ipv6hdr, saddr), daddr = offsetof(struct ipv6hdr, daddr);
	struct address from;
	__u16 check;
	if (bpf_skb_load_bytes(skb, ETH_HLEN + saddr, &from, sizeof(from)) || bpf_skb_load_bytes(skb, L4_OF_V6 + 2, &check, sizeof(check)))
		return -1;
	if (end == DESTINATION || is_same(&from, &p->tuple.saddr)) {
		if (put(skb, ETH_HLEN + (end == DESTINATION ? daddr : saddr), to->ip))
			return -1;
		check = checksum(check, to->ip_delta);
	}
	check = checksum(checksum(check, to->ip_delta), to->port_delta);
	return put(skb, INNER_IPV6 + (end == DESTINATION ? saddr : daddr), to->ip) || put(skb, INNER_L4_OF_V6 + p->extension + 2 * !end, to->port) || put(skb, L4_OF_V6 + 2, check);
}

/* Gives one end of a packet its new address and port. Returns 0 on success. The function is global, so the kernel
 * verifies it once and not for every call. */
__noinline int rewrite(struct __sk_buff *skb, const struct packet *p, const struct nat *to, __u32 end)
{
	if (!p || !to)
		return -1;
	enum end which = end == SOURCE ? SOURCE : DESTINATION;
	/* A later fragment has no ports. */
	if (p->what == REST && p->v6)
		return bpf_skb_store_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, saddr) + which * sizeof(to->ip), &to->ip, sizeof(to->ip), BPF_F_RECOMPUTE_CSUM);
	if (p->what == REST)
		return rewrite_header(skb, ETH_HLEN, to, which);
	if (p->what != ICMP_ERROR)
		return rewrite_segment(skb, p, to, which);
	count(ICMP_TRANSLATED);
	return p->v6 ? rewrite_icmpv6(skb, p, to, which) : rewrite_icmp(skb, p, to, which);
}

/* The number of options of a SYN that are read at most. Linux, Windows and macOS send the MSS first. */
#define OPTIONS_READ 40

/* Finds the MSS option among the options of a SYN (RFC 9293, section 3.2). Returns its offset, or -1. */
static __always_inline int find_mss(const __u8 options[64], __u32 length)
{
	__u32 at = 0;
	for (int i = 0; i < OPTIONS_READ; i++) {
		if (at > 36 || at + 4 > length)
			return -1;
		__u32 kind = options[at & 63], size = options[(at + 1) & 63];
		if (kind == 2 && size == 4)
			return at;
		/* Option 1 has no size field and takes one byte. The code has no branch here, so that the verifier
		 * follows only one path. */
		__u32 is_nop = ((kind ^ 1) - 1) >> 31;
		__u32 step = size - is_nop * (size - 1);
		if (!kind || !step)
			return -1;
		at += step;
	}
	return -1;
}

/* Lowers the MSS option of a SYN or SYN-ACK, wherever it stands, to `mss`. */
__noinline int clamp(struct __sk_buff *skb, __u32 l4, __u32 mss)
{
	__u8 options[64] = {};
	__u8 offset;
	if (bpf_skb_load_bytes(skb, l4 + 12, &offset, 1))
		return 0;
	__u32 length = (offset >> 4) * 4 - 20;
	/* The verifiers of Linux 6.12 to 7.3 accept the length only if its bounds are checked one after the other, the
	 * upper one first, on the register that is passed. Without this, the compiler would check both at once, as
	 * `length - 4`, in another register. */
	asm volatile("" : "+r"(length));
	if (length > 40)
		return 0;
	asm volatile("" : "+r"(length));
	if (length < 4 || bpf_skb_load_bytes(skb, l4 + 20, options, length))
		return 0;
	int at = find_mss(options, length);
	if (at < 0)
		return 0;
	__u32 old = options[(at + 2) & 63] << 8 | options[(at + 3) & 63];
	if (old <= mss)
		return 0;
	__be16 from = htons(old), to = htons(mss);
	/* At an odd offset, the two bytes lie across two words of the checksum. */
	__u32 delta = at & 1 ? port_delta(old, mss) : port_delta(from, to);
	bpf_l4_csum_replace(skb, l4 + 16, 0, delta, 0);
	bpf_skb_store_bytes(skb, l4 + 20 + at + 2, &to, 2, 0);
	count(MSS_CLAMPED);
	return 0;
}

/* Returns the network of a task's link, or 0 if there is none. */
static __always_inline __u32 network_of(__u32 ifindex)
{
	__u32 *network = bpf_map_lookup_elem(&links, &ifindex);
	return network ? *network : 0;
}

/* The node that sent a packet through the tunnel, in host order, and the network of the packet's VNI. 0 means none. */
struct origin {
	__u32 node, network;
	__u32 has_key; /* the kernel has attached the tunnel's metadata to the packet */
};

static __always_inline void read_origin(struct __sk_buff *skb, struct origin *origin)
{
	struct bpf_tunnel_key key = {};
	/* Packets of the VXLAN link always have a key. Tests run the programs on packets without one. */
	if (bpf_skb_get_tunnel_key(skb, &key, SHORT_TUNNEL_KEY, 0)) {
		*origin = (struct origin){skb->mark, network_of(skb->ifindex), 0};
		return;
	}
	__u32 *network = bpf_map_lookup_elem(&vnis, &key.tunnel_id);
	*origin = (struct origin){key.remote_ipv4, network ? *network : 0, 1};
}

/* Returns true if an address belongs to a node, a task or a service on the network. */
static __always_inline int is_on(const struct network *network, const struct address *ip)
{
	if ((ip->word[3] & network->mask) != network->subnet)
		return 0;
	if (ip->word[0] && (ip->word[0] != network->prefix[0] || ip->word[1] != network->prefix[1] || ip->word[2] != network->prefix[2]))
		return 0;
	struct range_key key = {.length = 64, .range = {.vni = network->vni, .ip = ip->word[3]}};
	return bpf_map_lookup_elem(&ranges, &key) != 0;
}

/* Returns the size of the largest packet that a network's tunnel carries. The kernel fragments it where necessary. */
static __always_inline __u32 mtu_of(const struct network *network, const struct packet *p)
{
	return p->v6 && network->mtu < IPV6_MIN_MTU ? IPV6_MIN_MTU : network->mtu;
}

/* Returns true if an address is this node's IPv4 address on the network. It may be outside the subnet. */
static __always_inline int is_gateway(const struct network *network, const struct address *ip)
{
	return !ip->word[0] && ip->word[3] == network->gateway;
}

/* Lowers the MSS that a SYN or SYN-ACK offers to what fits the tunnel. */
static __always_inline void clamp_mss(struct __sk_buff *skb, const struct packet *p, const struct network *network)
{
	if (!(p->tcp & TCP_SYN))
		return;
	__u32 l4 = p->v6 ? L4_OF_V6 : L4;
	clamp(skb, l4, mtu_of(network, p) - (l4 - ETH_HLEN) - 20);
}

/* The Ethernet header of the fast path's packets in the tunnel. It names the task to which, or from which, a packet
 * goes. The packet itself keeps the addresses that the client sees, and only the task's node replaces them. All other
 * packets in the tunnel have the Ethernet addresses of nodes, which begin with 02:70 (mesh/overlay/src/names.rs). */
struct label {
	__u8 local, kind; /* 02, and TO_TASK, TO_CLIENT, ASK_TASK or NOT_HERE */
	__be32 task;	  /* the task's IPv4 address */
	__u8 source; /* 02, because a source must not be a multicast address */
	__u8 asked; /* ASK_TASK and NOT_HERE: the number of backends that were asked; see `search` in client.h. TO_TASK: DELIVER_ bits. */
	__be16 port;	  /* the task's port */
	__be16 idle;	  /* the idle timeout in seconds; 0 is none. ASK_TASK and NOT_HERE: the slot where the search began. */
} __attribute__((packed, aligned(2)));

#define TO_TASK 0x71
#define TO_CLIENT 0x72
/* The task's node does not know the connection, and returns the packet. */
#define NOT_HERE 0x73
/* Only for a task that knows the connection. */
#define ASK_TASK 0x74
/* Never in the tunnel: the packet passes the VXLAN link once more, and leaves by the link in `task` (exit.h). */
#define ONWARD 0x75
/* Replies must pass the client's node. */
#define DELIVER_NO_DIRECT 1
/* The client is a task that dialled a virtual address. */
#define DELIVER_FROM_TASK 2
/* As `asked` of ASK_TASK: drop the packet if the task does not know the connection. */
#define ONLY_ONE 255

static __always_inline int is_labelled(const struct label *label)
{
	return label->kind >= TO_TASK && label->kind <= ASK_TASK;
}

/* Prepares a packet for the tunnel to a node. It then has to leave by the network's link. Returns 0 on success. */
__noinline int encapsulate(struct __sk_buff *skb, __u32 id, __u32 node, const struct label *label)
{
	struct network *network = bpf_map_lookup_elem(&networks, &id);
	if (!label || !network)
		return -1;
	struct bpf_tunnel_key key = {
		.tunnel_id = network->vni,
		.remote_ipv4 = node,
		.local_ipv4 = network->underlay,
		.tunnel_ttl = 64,
	};
	/* With the short key the kernel chooses the source address. proof.h finds out if the other node accepts that. */
	if (bpf_skb_set_tunnel_key(skb, &key, sizeof(key), BPF_F_ZERO_CSUM_TX) && bpf_skb_set_tunnel_key(skb, &key, SHORT_TUNNEL_KEY, BPF_F_ZERO_CSUM_TX))
		return -1;
	return put(skb, 0, *label);
}
