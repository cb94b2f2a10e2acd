/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The definitions that the programs need from the kernel's headers (include/uapi/linux/bpf.h and others). Neither the
 * headers nor libbpf have to be installed. */
#pragma once

typedef unsigned char __u8;
typedef unsigned short __u16;
typedef unsigned int __u32;
typedef unsigned long long __u64;
typedef int __s32;
typedef long long __s64;
typedef __u16 __be16;
typedef __u32 __be32;

#define SEC(name) __attribute__((section(name), used))
#define __always_inline inline __attribute__((always_inline))
#define __noinline __attribute__((noinline))
#define __uint(name, val) int(*name)[val]
#define __type(name, val) typeof(val) *name
#define offsetof(type, member) __builtin_offsetof(type, member)

#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define htons(x) ((__u16)__builtin_bswap16(x))
#define htonl(x) ((__u32)__builtin_bswap32(x))
#else
#define htons(x) (x)
#define htonl(x) (x)
#endif
#define ntohs htons
#define ntohl htonl

enum {
	BPF_MAP_TYPE_HASH = 1,
	BPF_MAP_TYPE_ARRAY = 2,
	BPF_MAP_TYPE_PERCPU_HASH = 5,
	BPF_MAP_TYPE_PERCPU_ARRAY = 6,
	BPF_MAP_TYPE_LRU_HASH = 9,
	BPF_MAP_TYPE_LPM_TRIE = 11,
	BPF_MAP_TYPE_RINGBUF = 27
};
enum { LIBBPF_PIN_BY_NAME = 1 };
enum { BPF_F_NO_PREALLOC = 1 };
enum { BPF_ANY = 0, BPF_NOEXIST = 1 };
enum { TCX_NEXT = -1, TCX_PASS = 0, TCX_DROP = 2, TCX_REDIRECT = 7 };
enum { BPF_F_RECOMPUTE_CSUM = 1, BPF_F_PSEUDO_HDR = 0x10, BPF_F_MARK_MANGLED_0 = 0x20, BPF_F_IPV6 = 0x80 };
enum { BPF_F_TUNINFO_IPV6 = 1, BPF_F_ZERO_CSUM_TX = 2 };
enum { BPF_F_INGRESS = 1 };
enum { BPF_FIB_LKUP_RET_NOT_FWDED = 4, BPF_FIB_LKUP_RET_NO_NEIGH = 7 };
enum { AF_INET = 2, AF_INET6 = 10 };
enum { LOOPBACK_IFINDEX = 1 };
enum { ENODEV = 19 };
enum { PACKET_HOST = 0, PACKET_OTHERHOST = 3 };
enum { BPF_ADJ_ROOM_MAC = 1 };
enum { BPF_HDR_START_NET = 1 };
enum { BPF_F_CURRENT_NETNS = -1 };
enum { IPPROTO_ICMP = 1, IPPROTO_TCP = 6, IPPROTO_UDP = 17, IPPROTO_FRAGMENT = 44, IPPROTO_ICMPV6 = 58 };
enum { ETH_P_IP = 0x0800, ETH_P_IPV6 = 0x86dd };
enum { BPF_TCP_LISTEN = 10 };

/* An IPv6 address. The maps contain IPv4 addresses in their mapped form (RFC 4291, section 2.5.5.2). All zero means
 * none. */
struct address {
	__be32 word[4];
};

#define MAPPED htonl(0xffff)

static __always_inline struct address mapped(__be32 ip)
{
	return (struct address){{0, 0, MAPPED, ip}};
}

struct __sk_buff {
	__u32 len, pkt_type, mark, queue_mapping, protocol, vlan_present, vlan_tci, vlan_proto, priority;
	__u32 ingress_ifindex, ifindex, tc_index, cb[5], hash, tc_classid, data, data_end, napi_id;
	__u32 family, remote_ip4, local_ip4, remote_ip6[4], local_ip6[4], remote_port, local_port, data_meta;
	__u64 flow_keys, tstamp;
	__u32 wire_len, gso_segs;
	__u64 sk;
	__u32 gso_size;
};

struct bpf_sock {
	__u32 bound_dev_if, family, type, protocol, mark, priority, src_ip4, src_ip6[4], src_port;
	__be16 dst_port;
	__u16 zero;
	__u32 dst_ip4, dst_ip6[4], state;
	__s32 rx_queue_mapping;
};

struct bpf_sock_tuple {
	union {
		struct {
			__be32 saddr, daddr;
			__be16 sport, dport;
		} ipv4;
		struct {
			struct address saddr, daddr;
			__be16 sport, dport;
		} ipv6;
	};
};

struct bpf_tunnel_key {
	__u32 tunnel_id;
	union {
		__u32 remote_ipv4;
		__u32 remote_ipv6[4];
	};
	__u8 tunnel_tos, tunnel_ttl;
	__u16 tunnel_ext;
	__u32 tunnel_label;
	union {
		__u32 local_ipv4;
		__u32 local_ipv6[4];
	};
};

/* The size of that struct before Linux 5.19, which had no local address. Older kernels refuse more at run time. */
#define SHORT_TUNNEL_KEY offsetof(struct bpf_tunnel_key, local_ipv4)

struct bpf_redir_neigh {
	__u32 family;
	struct address next_hop; /* IPv4 uses the first word */
};

struct bpf_fib_lookup {
	__u8 family, l4_protocol;
	__be16 sport, dport;
	__u16 tot_len;
	__u32 ifindex, tos;
	struct address src, dst; /* IPv4 uses the first word */
	__u32 tbid;
	__u8 macs[12];
};

struct ipv6hdr {
	__u8 priority : 4, version : 4;
	__u8 flow_lbl[3];
	__be16 payload_len;
	__u8 nexthdr, hop_limit;
	struct address saddr, daddr;
};

struct iphdr {
	__u8 ihl : 4, version : 4;
	__u8 tos;
	__be16 tot_len, id, frag_off;
	__u8 ttl, protocol;
	__u16 check;
	__be32 saddr, daddr;
};

/* RFC 8200, section 4.5. */
struct frag_hdr {
	__u8 nexthdr, reserved;
	__be16 frag_off;
	__be32 id;
};

struct udphdr {
	__be16 sport, dport, length, check;
};

struct bpf_xfrm_state {
	__u32 reqid, spi;
	__u16 family, ext;
	__be32 remote[4];
};

#define HELPER(id, ret, name, ...) static ret (*const name)(__VA_ARGS__) = (void *)(id)
HELPER(1, void *, bpf_map_lookup_elem, void *, const void *);
HELPER(2, long, bpf_map_update_elem, void *, const void *, const void *, __u64);
HELPER(3, long, bpf_map_delete_elem, void *, const void *);
HELPER(5, __u64, bpf_ktime_get_ns, void);
HELPER(7, __u32, bpf_get_prandom_u32, void);
HELPER(8, __u32, bpf_get_smp_processor_id, void);
HELPER(9, long, bpf_skb_store_bytes, struct __sk_buff *, __u32, const void *, __u32, __u64);
HELPER(10, long, bpf_l3_csum_replace, struct __sk_buff *, __u32, __u64, __u64, __u64);
HELPER(11, long, bpf_l4_csum_replace, struct __sk_buff *, __u32, __u64, __u64, __u64);
HELPER(13, long, bpf_clone_redirect, struct __sk_buff *, __u32, __u64);
HELPER(20, long, bpf_skb_get_tunnel_key, struct __sk_buff *, struct bpf_tunnel_key *, __u32, __u64);
HELPER(21, long, bpf_skb_set_tunnel_key, struct __sk_buff *, struct bpf_tunnel_key *, __u32, __u64);
HELPER(23, long, bpf_redirect, __u32, __u64);
HELPER(26, long, bpf_skb_load_bytes, const void *, __u32, void *, __u32);
HELPER(28, __s64, bpf_csum_diff, __be32 *, __u32, __be32 *, __u32, __u32);
HELPER(32, long, bpf_skb_change_type, struct __sk_buff *, __u32);
HELPER(38, long, bpf_skb_change_tail, struct __sk_buff *, __u32, __u64);
HELPER(39, long, bpf_skb_pull_data, struct __sk_buff *, __u32);
HELPER(43, long, bpf_skb_change_head, struct __sk_buff *, __u32, __u64);
HELPER(50, long, bpf_skb_adjust_room, struct __sk_buff *, __s32, __u32, __u64);
HELPER(66, long, bpf_skb_get_xfrm_state, struct __sk_buff *, __u32, struct bpf_xfrm_state *, __u32, __u64);
HELPER(68, long, bpf_skb_load_bytes_relative, const void *, __u32, void *, __u32, __u32);
HELPER(69, long, bpf_fib_lookup, void *, struct bpf_fib_lookup *, int, __u32);
HELPER(85, struct bpf_sock *, bpf_sk_lookup_udp, void *, struct bpf_sock_tuple *, __u32, __u64, __u64);
HELPER(86, long, bpf_sk_release, void *);
HELPER(99, struct bpf_sock *, bpf_skc_lookup_tcp, void *, struct bpf_sock_tuple *, __u32, __u64, __u64);
HELPER(130, long, bpf_ringbuf_output, void *, void *, __u64, __u64);
HELPER(152, long, bpf_redirect_neigh, __u32, void *, int, __u64);
HELPER(155, long, bpf_redirect_peer, __u32, __u64);
HELPER(160, __u64, bpf_ktime_get_coarse_ns, void);
HELPER(163, long, bpf_check_mtu, void *, __u32, __u32 *, __s32, __u64);

/* Adds to a number of 32 or 64 bits. For `__sync_fetch_and_add`, clang 20 emits the instruction that also fetches, even if nobody
 * uses the result. Linux 5.10 lacks that instruction, and so does the JIT of arm64 before 5.18. */
#define atomic_add(at, amount)                                                                               \
	do {                                                                                                 \
		if (sizeof(*(at)) == 8)                                                                      \
			asm volatile("lock *(u64 *)(%0 + 0) += %1" ::"r"(at), "r"((__u64)(amount)) : "memory"); \
		else                                                                                         \
			asm volatile("lock *(u32 *)(%0 + 0) += %1" ::"r"(at), "r"((__u64)(amount)) : "memory"); \
	} while (0)

/* Returns the next turn of round robin. With NO_FETCH, two flows that begin at the same moment may get the same turn. */
static __always_inline __u32 next_turn(__u32 *ticket)
{
#ifdef NO_FETCH
	__u32 turn = *ticket;
	atomic_add(ticket, 1);
	return turn;
#else
	return __sync_fetch_and_add(ticket, 1);
#endif
}

#define MAP(map_type, map_name, key_type, value_type, entries)                                               \
	struct {                                                                                             \
		__uint(type, map_type);                                                                      \
		__uint(max_entries, entries);                                                                \
		__uint(pinning, LIBBPF_PIN_BY_NAME);                                                         \
		__type(key, key_type);                                                                       \
		__type(value, value_type);                                                                   \
	} map_name SEC(".maps")

/* A map that allocates memory only for its entries. */
#define SPARSE(map_type, map_name, key_type, value_type, entries)                                            \
	struct {                                                                                             \
		__uint(type, map_type);                                                                      \
		__uint(max_entries, entries);                                                                \
		__uint(map_flags, BPF_F_NO_PREALLOC);                                                        \
		__uint(pinning, LIBBPF_PIN_BY_NAME);                                                         \
		__type(key, key_type);                                                                       \
		__type(value, value_type);                                                                   \
	} map_name SEC(".maps")
