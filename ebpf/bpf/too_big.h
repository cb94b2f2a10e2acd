/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Packets that do not fit the tunnel or the link to a client. Redirected packets bypass the kernel's own check. */
#pragma once
#include "rewrite.h"

/* An ICMP error: its headers, and the start of the packet that caused it (RFC 792, RFC 1191). */
struct error {
	struct iphdr ip;
	__u8 type, code;
	__u16 check, unused;
	__be16 mtu;
	/* The IP header and the ports. For TCP the whole header, which the kernel does not allow to be cut off. */
	__u8 about[40];
};

struct error_v6 {
	struct ipv6hdr ip;
	__u8 type, code;
	__u16 check;
	__be32 mtu;
	__u8 about[60];
};

#define ERROR_HEADERS offsetof(struct error, about)
#define ERROR_HEADERS_V6 offsetof(struct error_v6, about)

/* Returns true if a packet is larger than `mtu`. If the kernel is to split the packet into segments, their size counts. */
static __always_inline int exceeds(struct __sk_buff *skb, const struct packet *p, __u32 mtu)
{
	if (__builtin_expect(skb->len <= mtu + ETH_HLEN, 1))
		return 0;
	__u32 l4 = p->v6 ? L4_OF_V6 : L4;
	if (!skb->gso_size)
		return 1;
	__u32 headers = l4 - ETH_HLEN + 8;
	if (p->tuple.proto == IPPROTO_TCP) {
		__u8 offset;
		if (bpf_skb_load_bytes(skb, l4 + 12, &offset, 1))
			return 0;
		headers = l4 - ETH_HLEN + (offset >> 4) * 4;
	}
	return skb->gso_size + headers > mtu;
}

/* Returns the MTU of a link if the packet exceeds it, and 0 otherwise. */
__noinline int exceeded_link_mtu(struct __sk_buff *skb, const struct packet *p, __u32 link)
{
	__u32 mtu = 0;
	if (!p || bpf_check_mtu(skb, link, &mtu, 0, 0) < 0)
		return 0;
	return exceeds(skb, p, mtu) ? mtu : 0;
}

/* Returns true if a packet does not fit the tunnel and must not be fragmented. IPv6 packets must never be fragmented. If an
 * IPv4 packet may be, the tunnel fragments it and the other end reassembles it. */
static __always_inline int is_too_big(struct __sk_buff *skb, const struct packet *p, __u32 mtu)
{
	__be16 flags = htons(0x4000);
	if (!exceeds(skb, p, mtu))
		return 0;
	return p->v6 || (!bpf_skb_load_bytes(skb, ETH_HLEN + offsetof(struct iphdr, frag_off), &flags, 2) && flags & htons(0x4000));
}

static __always_inline __u16 folded(__u32 sum)
{
	return checksum(0xffff, sum);
}

/* Corrects the checksum of an ICMP error that quotes a segment with an unfinished checksum. A network card is to
 * complete the segment's checksum, and until then the field contains the sum of the pseudo-header. If the error leaves
 * by a card that computes no checksums, the kernel completes the field. Everything from the ports on then adds up to
 * the negative of the pseudo-header's sum, and the error's checksum has to count that. */
static __always_inline void correct_checksum(__u16 *of, const void *ends, __u32 size, __u8 proto, const __u8 *segment, __u32 length)
{
	__u16 check = *(__u16 *)(segment + (proto == IPPROTO_TCP ? 16 : 6));
	__u32 sum = (__u16)~folded(bpf_csum_diff(0, 0, (void *)ends, size, 0));
	__u16 pseudo = ~folded(sum + htons(proto) + htons(length));
	if (check != pseudo)
		return;
	__u16 without = folded(bpf_csum_diff(0, 0, (void *)segment, 20, 0));
	*of = folded((__u32)(__u16)~*of + without + (__u16)~pseudo);
}

/* Cuts a packet to its first `length` bytes, puts `headers` between them and the Ethernet header, swaps the Ethernet
 * addresses, and sends the packet back. With a `link`, the packet comes in through that link instead. The programs then
 * pass it on to the task like the error of a router on the way to the client. */
static __always_inline int answer(struct __sk_buff *skb, void *headers, __u32 size, __u32 length, __u32 link)
{
	__u8 turned[12];
	if (bpf_skb_load_bytes(skb, 6, turned, 6) || bpf_skb_load_bytes(skb, 0, turned + 6, 6))
		return drop(DROP_FAILED);
	if (bpf_skb_change_tail(skb, ETH_HLEN + length, 0) || bpf_skb_adjust_room(skb, size, BPF_ADJ_ROOM_MAC, 0))
		return drop(DROP_FAILED);
	if (bpf_skb_store_bytes(skb, 0, turned, 12, 0) || bpf_skb_store_bytes(skb, ETH_HLEN, headers, size, 0))
		return drop(DROP_FAILED);
	count(TOO_BIG);
	return link ? bpf_redirect(link, BPF_F_INGRESS) : bpf_redirect(skb->ifindex, 0);
}

/* Answers an IPv4 packet that is too big. `link` is that of `answer`. */
__noinline int send_too_big_v4(struct __sk_buff *skb, __u32 mtu, __be32 from, __u32 link)
{
	struct error e = {.ip = {.ihl = 5, .version = 4, .ttl = 64, .protocol = IPPROTO_ICMP}, .type = 3, .code = 4};
	if (bpf_skb_load_bytes(skb, ETH_HLEN, e.about, 28))
		return drop(DROP_FAILED);
	const struct iphdr *about = (const struct iphdr *)e.about;
	__u32 length = 28;
	if (about->protocol == IPPROTO_TCP) {
		if (bpf_skb_load_bytes(skb, ETH_HLEN, e.about, 40))
			return drop(DROP_FAILED);
		length = 40;
	}
	e.mtu = htons(mtu);
	e.ip.tot_len = htons(ERROR_HEADERS + length);
	e.ip.saddr = from;
	e.ip.daddr = about->saddr;
	e.ip.check = folded(bpf_csum_diff(0, 0, (void *)&e.ip, sizeof(e.ip), 0));
	/* The bytes that were not copied are zero, and add nothing. */
	e.check = folded(bpf_csum_diff(0, 0, (void *)&e.type, sizeof(e) - sizeof(e.ip), 0));
	correct_checksum(&e.check, &about->saddr, 8, about->protocol, e.about + 20, skb->len - L4);
	return answer(skb, &e, ERROR_HEADERS, length, link);
}

/* Does the same for IPv6 (RFC 4443, section 3.2). */
__noinline int send_too_big_v6(struct __sk_buff *skb, __u32 mtu, const struct address *from, __u32 link)
{
	if (!from)
		return drop(DROP_FAILED);
	struct error_v6 e = {.ip = {.version = 6, .nexthdr = IPPROTO_ICMPV6, .hop_limit = 64}, .type = ICMPV6_TOO_BIG};
	if (bpf_skb_load_bytes(skb, ETH_HLEN, e.about, 48))
		return drop(DROP_FAILED);
	const struct ipv6hdr *about = (const struct ipv6hdr *)e.about;
	__u32 length = 48;
	/* The sender of a fragment needs the ports behind the fragment header. */
	if (about->nexthdr == IPPROTO_TCP || about->nexthdr == IPPROTO_FRAGMENT) {
		if (bpf_skb_load_bytes(skb, ETH_HLEN, e.about, 60))
			return drop(DROP_FAILED);
		length = 60;
	}
	e.mtu = htonl(mtu);
	e.ip.payload_len = htons(8 + length);
	e.ip.saddr = *from;
	e.ip.daddr = about->saddr;
	__u32 ends = (__u16)~folded(bpf_csum_diff(0, 0, (void *)&e.ip.saddr, 32, 0));
	__u32 sum = (__u16)~folded(bpf_csum_diff(0, 0, (void *)&e.type, sizeof(e) - sizeof(e.ip), 0));
	e.check = folded(ends + sum + htons(8 + length) + htons(IPPROTO_ICMPV6));
	correct_checksum(&e.check, &about->saddr, 32, about->nexthdr, e.about + 40, skb->len - L4_OF_V6);
	return answer(skb, &e, ERROR_HEADERS_V6, length, link);
}

static __always_inline int send_too_big(struct __sk_buff *skb, const struct packet *p, __u32 mtu, const struct address *from, __u32 link)
{
	return p->v6 ? send_too_big_v6(skb, mtu, from, link) : send_too_big_v4(skb, mtu, from->word[3], link);
}
