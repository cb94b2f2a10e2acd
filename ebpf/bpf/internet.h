/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Tells the addresses of the internet from private and special ones. */
#pragma once
#include "kernel.h"

/* The same as `is_internet` in mesh/model/src/rules.rs, for IPv4. */
static __always_inline int is_internet4(__be32 address)
{
	__u32 ip = ntohl(address);
	__u32 first = ip >> 24;
	return first && first != 10 && first != 127 && first < 224 && ip >> 22 != 0x191 && ip >> 16 != 0xa9fe &&
	       ip >> 20 != 0xac1 && ip >> 16 != 0xc0a8 && ip != 0xa83f8110;
}
