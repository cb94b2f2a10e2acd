/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The lease of the programs. They outlive their agent, but nobody updates their backends then. Once the lease has run
 * out, they leave new flows to the kernel wherever something else would serve them. `ctx` is the context of a program on
 * packets or on sockets. */
#pragma once
#include "verdict.h"

/* Returns the node's settings if the lease has run out, and 0 otherwise. */
static __always_inline const struct host *abandoned(__u64 now)
{
	__u32 key = 0;
	const struct host *node = bpf_map_lookup_elem(&host, &key);
	return node && node->lease && now > node->lease ? node : 0;
}

/* Returns true if a socket of this node would take a new flow to an address and port. */
static __always_inline int has_listener(void *ctx, __u8 proto, const struct address *ip, __be16 port)
{
	struct bpf_sock_tuple tuple = {};
	struct bpf_sock *socket;
	if (ip->word[0] || ip->word[1] || ip->word[2] != MAPPED) {
		__builtin_memcpy(&tuple.ipv6.daddr, ip, sizeof(*ip));
		tuple.ipv6.dport = port;
		if (proto == IPPROTO_TCP)
			socket = bpf_skc_lookup_tcp(ctx, &tuple, sizeof(tuple.ipv6), BPF_F_CURRENT_NETNS, 0);
		else
			socket = bpf_sk_lookup_udp(ctx, &tuple, sizeof(tuple.ipv6), BPF_F_CURRENT_NETNS, 0);
	} else {
		tuple.ipv4.daddr = ip->word[3];
		tuple.ipv4.dport = port;
		if (proto == IPPROTO_TCP)
			socket = bpf_skc_lookup_tcp(ctx, &tuple, sizeof(tuple.ipv4), BPF_F_CURRENT_NETNS, 0);
		else
			socket = bpf_sk_lookup_udp(ctx, &tuple, sizeof(tuple.ipv4), BPF_F_CURRENT_NETNS, 0);
	}
	if (!socket)
		return 0;
	bpf_sk_release(socket);
	return 1;
}

/* Returns true if an agent runs, or hangs. */
static __always_inline int has_relay(void *ctx, const struct host *node)
{
	struct address loopback = {{0, 0, MAPPED, htonl(0x7f000001)}};
	return has_listener(ctx, IPPROTO_TCP, &loopback, node->relay_port);
}

/* Returns true if such a socket exists and is not the relay's. An agent that hangs still has its listeners. */
static __always_inline int has_other_listener(void *ctx, const struct host *node, __u8 proto, const struct address *ip, __be16 port)
{
	return has_listener(ctx, proto, ip, port) && !has_relay(ctx, node);
}
