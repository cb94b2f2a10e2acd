/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The maps that only the programs on the node's own sockets use. */
#pragma once
#include "verdict.h"
#include "sock_addr.h"

/* A socket and an address. */
struct socket_key {
	__u64 cookie;
	__be32 ip;
	__be16 port, pad;
};

/* The address that a process dialled. */
struct dialled {
	struct address ip;
	__be16 port, pad;
};

/* The backend that gets a socket's datagrams to one address. */
struct chosen {
	__u64 seen;
	__u32 backend, generation;
};

#define MAX_SOURCES 16
_Static_assert((MAX_SOURCES & (MAX_SOURCES - 1)) == 0, "a mask is made of it");

/* The node's addresses for connections to tasks of a network. Each address has some 28,000 ports for connections to one
 * task. */
struct sources {
	__u32 count;
	__be32 ip[MAX_SOURCES];
};

/* The key is the network's index in `networks`. */
MAP(BPF_MAP_TYPE_HASH, sources, __u32, struct sources, MAX_NETWORKS);
/* The addresses that sockets dialled, by socket and backend. Connections have a map of their own, so that many of them
 * cannot evict the entries that replies to datagrams need. */
MAP(BPF_MAP_TYPE_LRU_HASH, tcp_dialled, struct socket_key, struct dialled, 16384);
MAP(BPF_MAP_TYPE_LRU_HASH, udp_dialled, struct socket_key, struct dialled, 16384);
/* The backends of datagrams, by socket and dialled address. */
MAP(BPF_MAP_TYPE_LRU_HASH, udp_chosen, struct socket_key, struct chosen, 16384);
