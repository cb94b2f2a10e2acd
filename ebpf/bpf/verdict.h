/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Counts what happens to packets, and gives a verdict its reason. */
#pragma once
#include "layout.h"

static __always_inline void count(enum counter which)
{
	__u32 key = which;
	__u64 *counter = bpf_map_lookup_elem(&counters, &key);
	if (counter)
		*counter += 1;
}

/* A verdict with its reason. The lowest byte is the TCX action, the next one the reason plus 1. A plain TCX action has
 * no reason. */
#define BECAUSE(action, reason) (((action)&0xff) | ((reason) + 1) << 8)

/* Drops a packet for a reason. */
static __always_inline int drop(enum counter reason)
{
	count(reason);
	return BECAUSE(TCX_DROP, reason);
}

/* Leaves a packet to the kernel for a reason. */
static __always_inline int leave(enum counter reason)
{
	count(reason);
	return BECAUSE(TCX_NEXT, reason);
}
