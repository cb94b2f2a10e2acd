/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The proof that a packet of the VXLAN link came through the WireGuard link. The packet filter checks that too, but the
 * reload of a firewall can remove it while no agent runs. The proof is a value of `tc_index`, which no packet brings
 * from the wire, and which the kernel keeps while it unpacks VXLAN. */
#pragma once

#define STAMP 0x7077
