/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Changes the addresses, ports and options of packets. */
#pragma once
#include "packet.h"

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
