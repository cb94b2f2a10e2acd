/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The definitions that programs on socket calls need from the kernel's headers. */
#pragma once
#include "kernel.h"

enum { SOCK_STREAM = 1, SOCK_DGRAM = 2 };
/* The only verdict of these programs: they never forbid a call. */
enum { ALLOW = 1 };
#define LOCALHOST htonl(0x7f000001)

struct bpf_sock_addr {
	__u32 user_family;
	__be32 user_ip4, user_ip6[4];
	__u32 user_port; /* the lower half, in network order */
	__u32 family, type, protocol;
	__be32 msg_src_ip4, msg_src_ip6[4];
	__attribute__((aligned(8))) struct bpf_sock *sk;
};

HELPER(46, __u64, bpf_get_socket_cookie, void *);
HELPER(122, __u64, bpf_get_netns_cookie, void *);

/* The kernel's own structs. Only the names count: the place of a field is found when the program is loaded (CO-RE). */
struct sock_common {
	unsigned char skc_ipv6only : 1;
} __attribute__((preserve_access_index));

struct sock {
	struct sock_common __sk_common;
} __attribute__((preserve_access_index));

struct sockaddr_in {
	__u16 family;
	__be16 port;
	__be32 ip;
	__u8 pad[8];
};

struct sockaddr_in6 {
	__u16 family;
	__be16 port;
	__be32 flow, ip[4], scope;
};

enum { FIELD_BYTE_OFFSET = 0, FIELD_LSHIFT_U64 = 4, FIELD_RSHIFT_U64 = 5 };

HELPER(64, long, bpf_bind, struct bpf_sock_addr *, void *, int);
HELPER(136, struct sock *, bpf_skc_to_tcp6_sock, void *);
