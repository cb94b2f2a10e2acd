// SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause
/* Refuses plain VXLAN packets while encryption is on (stamp.h). These programs work without the fast path. */
#include "kernel.h"
#include "stamp.h"

/* On the WireGuard link. */
SEC("classifier")
int add_stamp(struct __sk_buff *skb)
{
	skb->tc_index = STAMP;
	return TCX_NEXT;
}

/* On the VXLAN link. Packets without a key do not come from the wire, but from the fast path (exit.h). */
SEC("classifier")
int check_stamp(struct __sk_buff *skb)
{
	struct bpf_tunnel_key key = {};
	if (skb->tc_index == STAMP)
		return TCX_NEXT;
	return bpf_skb_get_tunnel_key(skb, &key, SHORT_TUNNEL_KEY, 0) && bpf_skb_get_tunnel_key(skb, &key, SHORT_TUNNEL_KEY, BPF_F_TUNINFO_IPV6) ? TCX_NEXT : TCX_DROP;
}

char licence[] SEC("license") = "Dual BSD/GPL";
