/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The maps of docker_vips.bpf.c. build.rs translates the structs, enums and numbers to Rust. Addresses are in
 * network order. */
#pragma once
#include "sock_addr.h"

/* The number of overlay networks on which a container can use VIPs. It can be on more. */
#define MAX_OVERLAYS 32
/* The number of tasks of a VIP, enough for a /24. If a service has more, some get no flows. */
#define MAX_TASKS 256
_Static_assert((MAX_TASKS & (MAX_TASKS - 1)) == 0, "a mask is made of it");

/* The Docker overlay networks of a container. Each is known by the start of its id. */
struct container {
	__u32 count, pad;
	__u64 overlays[MAX_OVERLAYS];
};

/* An address on an overlay network. Two networks may have the same subnet. */
struct overlay_ip {
	__u64 overlay;
	__be32 ip;
	__u32 pad;
};

/* The tasks behind a VIP that take new flows. */
struct vip {
	__u32 turn; /* counts the flows */
	__u32 count;
	__be32 tasks[MAX_TASKS];
};

/* A socket, and the VIP or task that it talks to. */
struct talk {
	__u64 socket;
	__be32 ip;
	__u32 direct_port; /* 0, or in `udp_vips` a port of the task that the socket has dialled without the VIP */
};

/* A port of an address that a container has dialled. */
struct vip_call {
	__u64 netns;
	__be32 ip;
	__u32 port;
};

/* The task to which a socket's datagrams for a VIP go. */
struct partner {
	__u64 seen; /* when the last one was sent */
	__be32 ip;
	__u32 pad;
};

/* The key is the cookie of the container's network namespace. */
SPARSE(BPF_MAP_TYPE_HASH, containers, __u64, struct container, 16384);
SPARSE(BPF_MAP_TYPE_HASH, vips, struct overlay_ip, struct vip, 16384);
/* Beside IPVS, the time until which the programs work, on the monotonic clock. Without IPVS it is 0. */
MAP(BPF_MAP_TYPE_ARRAY, vip_lease, __u32, __u64, 1);
/* The VIPs of services with a list of callers. IPVS would hide these, so it gets no TCP or UDP for them. */
SPARSE(BPF_MAP_TYPE_HASH, unleased, struct overlay_ip, __u32, 16384);
/* All tasks that take new flows. */
SPARSE(BPF_MAP_TYPE_HASH, ready, struct overlay_ip, __u32, 65536);
/* The VIP that a socket dialled to reach a task. Datagrams have a map of their own, so that many connections cannot
 * evict the entries that their replies need. */
MAP(BPF_MAP_TYPE_LRU_HASH, tcp_vips, struct talk, __be32, 16384);
MAP(BPF_MAP_TYPE_LRU_HASH, udp_vips, struct talk, __be32, 16384);
/* The key has the VIP. */
MAP(BPF_MAP_TYPE_LRU_HASH, partners, struct talk, struct partner, 16384);
/* The numbers of connections that were refused because their VIP had no task. They send no packet, so map.bpf.c misses them. */
MAP(BPF_MAP_TYPE_LRU_HASH, without_task, struct vip_call, __u64, 1024);
/* The numbers of connections to private addresses other than VIPs. map.bpf.c cannot tell them from calls to a VIP. */
MAP(BPF_MAP_TYPE_LRU_HASH, not_by_vip, struct vip_call, __u64, 4096);
/* The network namespace cookies that the agent asks for. The key is the cookie of a socket in the namespace. Before
 * Linux 5.14, only eBPF programs can read these cookies. */
SPARSE(BPF_MAP_TYPE_HASH, asked, __u64, __u64, 64);
