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

/* The destination and the id of the last datagram that was dropped on its way out. Its fragments follow on the same CPU. */
MAP(BPF_MAP_TYPE_PERCPU_ARRAY, last_dropped, __u32, __u64, 1);

/* On the same interfaces. Drops the node's own plain packets to those members. The name selects the direction (pins.rs). */
SEC("classifier")
int to_outside(struct __sk_buff *skb)
{
	struct iphdr ip;
	struct udphdr udp;
	__u32 only = 0;
	/* The kernel has written the headers of its own packets, so they can be read. */
	if (skb->protocol != htons(ETH_P_IP) || skb->ingress_ifindex ||
	    bpf_skb_load_bytes_relative(skb, 0, &ip, sizeof(ip), BPF_HDR_START_NET) || ip.protocol != IPPROTO_UDP)
		return TCX_NEXT;
	__u64 *last = bpf_map_lookup_elem(&last_dropped, &only), to = (__u64)ntohl(ip.daddr) << 16;
	if (!last)
		return TCX_NEXT;
	if (ip.frag_off & htons(0x1fff))
		return *last == (to | ip.id) ? TCX_DROP : TCX_NEXT;
	if (bpf_skb_load_bytes_relative(skb, ip.ihl * 4, &udp, sizeof(udp), BPF_HDR_START_NET))
		return TCX_NEXT;
	__u64 key = to | ntohs(udp.dport);
	if (bpf_map_lookup_elem(&sealed, &key)) {
		*last = to | ip.id;
		return TCX_DROP;
	}
	/* Ids repeat. */
	if (*last == (to | ip.id))
		*last = 0;
	return TCX_NEXT;
}

char licence[] SEC("license") = "Dual BSD/GPL";
