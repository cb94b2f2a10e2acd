/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Decapsulates other nodes' VXLAN packets before they reach the kernel's VXLAN link. */
#pragma once
#include "flow.h"

/* The results of `unpack`, besides 0. */
enum { UNPACKED = 1, FOR_THE_LINK };

/* The bytes of an IPv4 header up to the end of its fragment offset. */
#define UP_TO_OFFSET 8

/* Returns true for a fragment. The kernel unpacks them all: it has to reassemble the VXLAN packets of the large ones,
 * and a small one would overtake those. */
static __always_inline int is_fragment(const struct iphdr *ip)
{
	return ip->frag_off & (MORE_FRAGMENTS | FRAGMENT_OFFSET);
}

/* Takes a packet of another node's fast path out of the tunnel. Otherwise the kernel would do it later, after its
 * packet filters and a route lookup, which takes a fifth of the time of a request. Returns 0 if the packet is not such
 * a packet, or if the kernel has to unpack it. */
__noinline int unpack(struct __sk_buff *skb)
{
	__u32 key = 0;
	struct host *node = bpf_map_lookup_elem(&host, &key);
	struct scratch *scratch = get_scratch();
	if (!node || !scratch || skb->ifindex != node->underlay_link || skb->vlan_present)
		return 0;
	/* If the network card has joined several packets, only the kernel can unpack them. */
	if (skb->protocol != htons(ETH_P_IP) || skb->gso_size || !reach(skb, L4 + 8))
		return 0;

	const void *data = (void *)(long)skb->data;
	if (data + L4 + 8 > (void *)(long)skb->data_end)
		return 0;
	const struct iphdr *ip = data + ETH_HLEN;
	const struct udphdr *udp = data + L4;
	if (ip->protocol != IPPROTO_UDP || udp->dport != node->tunnel_port)
		return 0;
	/* The kernel checks checksums, and passes on that a router on the way was congested. */
	if (ip->ihl != 5 || ip->frag_off & (MORE_FRAGMENTS | FRAGMENT_OFFSET) || udp->check || (ip->tos & ECN) == ECN)
		return 0;

	if (!reach(skb, INSIDE_TUNNEL + ETH_HLEN + UP_TO_OFFSET))
		return 0;
	data = (void *)(long)skb->data;
	if (data + INSIDE_TUNNEL + ETH_HLEN + UP_TO_OFFSET > (void *)(long)skb->data_end)
		return 0;
	ip = data + ETH_HLEN;
	const __be32 *vxlan = data + L4 + 8;
	const struct label *label = data + INSIDE_TUNNEL;
	const __be16 *type = (const void *)(label + 1);
	if (vxlan[0] != htonl(VXLAN_HAS_VNI) || label->local != 2 || !is_labelled(label) || *type != skb->protocol)
		return 0;
	if (is_fragment(data + INSIDE_TUNNEL + ETH_HLEN))
		return 0;
	/* The kernel may still take an unpacked packet for a tunnel's, and `send_too_big` could not shorten it then. */
	if (label->kind == TO_CLIENT && node->narrowest && skb->len > node->narrowest + INSIDE_TUNNEL + ETH_HLEN)
		return 0;

	__u32 from = ntohl(ip->saddr), vni = ntohl(vxlan[1]) >> 8;
	__u32 *id = bpf_map_lookup_elem(&vnis, &vni);
	struct network *network = id ? bpf_map_lookup_elem(&networks, id) : 0;
	if (!network || ntohl(ip->daddr) != network->underlay || !bpf_map_lookup_elem(&peers, &from))
		return 0;
	/* Either build may know the flow, and only at the VXLAN link can both look at the packet. The other build's
	 * program on the card would unpack it, and drop it if it does not know the flow. */
	if (node->handover != HANDOVER_DONE)
		return FOR_THE_LINK;

	scratch->origin = (struct origin){from, *id, 0};
	struct label copy = *label;
	return !bpf_skb_adjust_room(skb, -INSIDE_TUNNEL, BPF_ADJ_ROOM_MAC, 0) &&
	       !bpf_skb_store_bytes(skb, 0, &copy, sizeof(copy), 0);
}

/* Does the same for a packet of the WireGuard link, which has no Ethernet header. The packet gets its label as one. */
__noinline int unpack_decrypted(struct __sk_buff *skb)
{
	__u32 key = 0;
	struct host *node = bpf_map_lookup_elem(&host, &key);
	struct scratch *scratch = get_scratch();
	if (!node || !scratch || skb->protocol != htons(ETH_P_IP) || skb->gso_size)
		return 0;
	if (!reach(skb, INSIDE_TUNNEL + UP_TO_OFFSET))
		return 0;

	const void *data = (void *)(long)skb->data;
	if (data + INSIDE_TUNNEL + UP_TO_OFFSET > (void *)(long)skb->data_end)
		return 0;
	const struct iphdr *ip = data;
	const struct udphdr *udp = (const void *)(ip + 1);
	const __be32 *vxlan = (const void *)udp + 8;
	const struct label *label = (const void *)(vxlan + 2);
	if (ip->protocol != IPPROTO_UDP || ip->ihl != 5 || ip->frag_off & (MORE_FRAGMENTS | FRAGMENT_OFFSET) ||
	    (ip->tos & ECN) == ECN || udp->dport != node->tunnel_port)
		return 0;
	if (vxlan[0] != htonl(VXLAN_HAS_VNI) || label->local != 2 || !is_labelled(label) ||
	    *(const __be16 *)(label + 1) != skb->protocol)
		return 0;
	if (is_fragment(data + INSIDE_TUNNEL))
		return 0;

	__u32 source = ntohl(ip->saddr), vni = ntohl(vxlan[1]) >> 8;
	__u32 *id = bpf_map_lookup_elem(&vnis, &vni), *from = bpf_map_lookup_elem(&labels, &source);
	if (!id || !from)
		return 0;
	if (node->handover != HANDOVER_DONE)
		return FOR_THE_LINK;

	scratch->origin = (struct origin){*from, *id, 0};
	struct label copy = *label;
	return !bpf_skb_adjust_room(skb, -INSIDE_TUNNEL, BPF_ADJ_ROOM_MAC, 0) &&
	       !bpf_skb_change_head(skb, ETH_HLEN, 0) && !bpf_skb_store_bytes(skb, 0, &copy, sizeof(copy), 0) &&
	       !bpf_skb_store_bytes(skb, sizeof(copy), &(__be16){htons(ETH_P_IP)}, 2, 0);
}
