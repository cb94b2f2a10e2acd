/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The maps of map.bpf.c. build.rs translates the structs to Rust. */
#pragma once
#include "kernel.h"

/* The connections between a network namespace and one port of a caller or a destination. */
struct call {
	__u64 netns;
	struct address peer; /* all zero for the internet */
	__u32 port; /* of the destination */
	__u32 is_incoming;
};

/* All but the first two are added when a connection closes. */
struct call_counts {
	__u64 connections, failures;
	__u64 sent, received, retransmissions;
	__u64 rtt_us, rtts; /* the sum of round-trip times, and their number */
};

MAP(BPF_MAP_TYPE_LRU_HASH, calls, struct call, struct call_counts, 16384);
/* The cookie of the node's own network namespace, whose connections are not counted. */
MAP(BPF_MAP_TYPE_ARRAY, node_netns, __u32, __u64, 1);
