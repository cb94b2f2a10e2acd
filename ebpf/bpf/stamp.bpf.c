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

/* The members whose Docker has to send through the tunnel. The key is the address, followed by Docker's UDP port. */
SPARSE(BPF_MAP_TYPE_HASH, sealed, __u64, __u8, 16384);

/* Returns that key, 0 for a packet without a UDP header, or -1 if the headers cannot be read. */
static __always_inline __s64 sender(struct __sk_buff *skb)
{
	struct {
		struct iphdr ip;
		struct udphdr udp;
	} h;
	if (bpf_skb_load_bytes_relative(skb, 0, &h, sizeof(h), BPF_HDR_START_NET))
		return -1;
	if (h.ip.protocol != IPPROTO_UDP || h.ip.frag_off & htons(0x1fff))
		return 0;
	if (h.ip.ihl != 5 && bpf_skb_load_bytes_relative(skb, h.ip.ihl * 4, &h.udp, sizeof(h.udp), BPF_HDR_START_NET))
		return -1;
	return (__s64)ntohl(h.ip.saddr) << 16 | ntohs(h.udp.dport);
}

/* On the cards. Docker's VXLAN links are in other namespaces, and do not show where a packet came from. */
SEC("classifier")
int refuse_plain(struct __sk_buff *skb)
{
	if (skb->protocol != htons(ETH_P_IP))
		return TCX_NEXT;
	__s64 key = sender(skb);
	if (key < 0) {
		/* Some drivers leave the headers in pages. 96 bytes hold the longest ones. */
		bpf_skb_pull_data(skb, skb->len < 96 ? skb->len : 96);
		key = sender(skb);
	}
	return key > 0 && bpf_map_lookup_elem(&sealed, &key) ? TCX_DROP : TCX_NEXT;
}

char licence[] SEC("license") = "Dual BSD/GPL";
