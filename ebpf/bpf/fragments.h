/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Fragments. Only the first fragment of a packet has the ports. They are kept for the later ones. If another fragment
 * arrives before it, the kernel gets all of them, and puts them together for the gate or the relay. */
#pragma once
#include "verdict.h"

/* The fields that all fragments of a packet have in common (RFC 791, section 3.2; RFC 8200, section 4.5). */
struct fragmented {
	struct address saddr, daddr;
	__be32 id;
	__u32 proto;
};

/* Both are 0 if the kernel gets the fragments. */
struct ports {
	__be16 sport, dport;
};

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 8192);
	__type(key, struct fragmented);
	__type(value, struct ports);
} fragments SEC(".maps");

#define MORE_FRAGMENTS htons(0x2000)
#define FRAGMENT_OFFSET htons(0x1fff)
#define FRAGMENT_OFFSET_V6 htons(0xfff8)
