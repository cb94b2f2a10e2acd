// SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause
/* Connects processes of the node itself to tasks. When a process dials a frontend through the loopback, an address of
 * the node or a virtual address, the programs replace the address in the system call with that of a task. No packet is
 * ever rewritten. If the process asks for its peer, or for the source of a datagram, it gets the address that it
 * dialled.
 *
 * A connected socket cannot move to another backend. If no backend is likely to answer, the programs therefore leave
 * the connection to the relay, which can try several. The relay also serves connected datagram sockets: when their
 * backend goes away, it sends their datagrams to another one at once. For datagrams of unconnected sockets to a
 * published port, the programs choose the backend. */
#include "lease.h"
#include "sockets.h"

#define MS 1000000ull
/* The number of turns that are tried for one socket. */
#define TRIES 8

#define LOOPBACK htonl(0x7f000000)
#define LOOPBACK_MASK htonl(0xff000000)

/* Increases a counter atomically. Programs on packets can interrupt those on sockets, and write the same counters of a
 * CPU. */
static __always_inline void tally(enum counter which)
{
	__u32 key = which;
	__u64 *counter = bpf_map_lookup_elem(&counters, &key);
	if (counter)
		atomic_add(counter, 1);
}

static __always_inline int is_host(struct bpf_sock_addr *ctx)
{
	__u32 key = 0;
	struct host *of = bpf_map_lookup_elem(&host, &key);
	return of && of->netns && of->netns == bpf_get_netns_cookie(ctx);
}

/* Returns true if the socket is bound to a link or an address, so that it may not be sent elsewhere. */
static __always_inline int is_bound(struct bpf_sock_addr *ctx)
{
	struct bpf_sock *sk = ctx->sk;
	return sk && (sk->bound_dev_if || sk->src_ip4);
}

static __always_inline int is_v4(const struct address *ip)
{
	return !(ip->word[0] | ip->word[1]) && ip->word[2] == MAPPED;
}

static __always_inline int is_loopback(const struct address *ip)
{
	if (is_v4(ip))
		return !ip->word[3] || (ip->word[3] & LOOPBACK_MASK) == LOOPBACK;
	return !(ip->word[0] | ip->word[1] | ip->word[2]) && ip->word[3] == htonl(1);
}

/* Returns true if published ports answer at an address and port. */
static __always_inline int is_of_node(const struct address *ip, __be16 port)
{
	/* At port 53 of 127.0.0.53 and the like the node's own resolver answers, such as systemd-resolved. */
	if (is_loopback(ip))
		return port != htons(53) || !is_v4(ip) || !ip->word[3] || ip->word[3] == LOCALHOST;
	__u32 *what = bpf_map_lookup_elem(&own, ip);
	/* The node's DNS server answers at port 53 of this address. */
	return what && !(*what == OWN_RESOLVER && port == htons(53));
}

/* Returns the frontend that a process dials, or 0. */
static __always_inline struct frontend *dialled_frontend(const struct dialled *dialled, __u8 proto)
{
	const struct address *ip = &dialled->ip;
	__be16 port = dialled->port;
	/* A virtual address serves every port. The relay carries its datagrams. */
	struct frontend_key key = {.ip = *ip, .proto = proto};
	struct frontend *frontend = proto == IPPROTO_TCP ? bpf_map_lookup_elem(&frontends, &key) : 0;
	if (frontend)
		return frontend;
	if (!is_published(proto, port) || !is_of_node(ip, port))
		return 0;
	key.port = port;
	frontend = bpf_map_lookup_elem(&frontends, &key);
	if (frontend)
		return frontend;
	key.ip = (struct address){};
	return bpf_map_lookup_elem(&frontends, &key);
}

/* Returns true if the programs may choose a backend for a socket of the frontend. The relay has to check client lists,
 * and to end idle connections. Other balancing methods need the number of open flows, and nobody counts those of
 * sockets. */
static __always_inline int is_plain(const struct frontend *frontend, __u8 proto)
{
	if (!(frontend->flags & ~(FRONTEND_IPV6 | FRONTEND_LIMITED | FRONTEND_SHORT_IF_BRIEF)) &&
	    (proto == IPPROTO_UDP || !frontend->idle_ms))
		return 1;
	tally(SOCKET_TO_RELAY_POLICY);
	return 0;
}

/* Returns true if Swarm's mesh or another listener gets a new flow, because the lease has run out. */
static __always_inline int yields(struct bpf_sock_addr *ctx, const struct frontend *frontend, const struct dialled *to, __u8 proto)
{
	const struct host *node = frontend->network ? 0 : abandoned(bpf_ktime_get_coarse_ns());
	if (!node || !(has_port(&shared_ports, proto, to->port) || has_other_listener(ctx, node, proto, &to->ip, to->port)))
		return 0;
	tally(NO_AGENT);
	return 1;
}

/* The backend to which a socket is sent. */
struct target {
	__be32 ip;
	__be16 port;
	__u32 index, generation, network;
	__u32 since; /* the time since which the backend exists, or 0 if there is no other one */
};

/* Takes the next turn of round robin, from the same counters as packets. Returns 0 if the backend did not answer
 * lately. */
static __always_inline int take_turn(const struct frontend *frontend, __be16 port, struct target *to)
{
	__u32 id = frontend->id;
	__u32 *tickets_of = bpf_map_lookup_elem(&tickets, &id);
	__u32 slots_of = frontend->slots;
	if (!tickets_of || !slots_of)
		return 0;
	struct slot_key key = {frontend->id, frontend->generation, next_turn(tickets_of) % slots_of};
	__u32 *index = bpf_map_lookup_elem(&slots, &key);
	if (!index)
		return 0;
	to->index = *index;
	struct backend *backend = bpf_map_lookup_elem(&backends, &to->index);
	if (!backend || backend->ejected > bpf_ktime_get_coarse_ns())
		return 0;
	to->ip = backend->ip.word[3];
	to->port = backend->port ? backend->port : port;
	to->generation = backend->generation;
	to->network = backend->network;
	to->since = backend->others ? backend->since : 0;
	return 1;
}

static __always_inline void book_flow(__u32 index)
{
	struct backend_counters *counters = bpf_map_lookup_elem(&backend_stats, &index);
	if (counters)
		atomic_add(&counters->flows, 1);
	tally(SOCKET_FLOW);
}

/* Returns true if a backend may not listen yet, and the relay can try it and then the others. */
static __always_inline int needs_trial(struct bpf_sock_addr *ctx, const struct target *to)
{
	struct listener key = {.ip = to->ip, .port = to->port};
	const __u32 *accepted = bpf_map_lookup_elem(&listeners, &key);
	if (!to->since || (accepted && *accepted >= to->since))
		return 0;
	__u32 first = 0;
	const struct host *node = bpf_map_lookup_elem(&host, &first);
	return node && !abandoned(bpf_ktime_get_coarse_ns()) && has_relay(ctx, node);
}

/* Chooses the backend of a connection. Returns 0 if none is available. */
static __always_inline int connect(struct bpf_sock_addr *ctx, const struct frontend *frontend, struct dialled *dialled, struct target *to)
{
	for (int i = 0; i < TRIES; i++) {
		if (!take_turn(frontend, dialled->port, to))
			continue;
		if (needs_trial(ctx, to))
			break;
		struct socket_key key = {.cookie = bpf_get_socket_cookie(ctx), .ip = to->ip, .port = to->port};
		/* If this fails, the process sees the task as its peer. That is better than no connection. */
		bpf_map_update_elem(&tcp_dialled, &key, dialled, BPF_ANY);
		book_flow(to->index);
		return 1;
	}
	tally(SOCKET_TO_RELAY_NO_BACKEND);
	return 0;
}

/* Returns one of the addresses from which the node connects to a task, or 0 to leave the choice to the kernel. */
static __always_inline __be32 source_to(const struct target *to)
{
	__u32 network = to->network;
	struct sources *from = bpf_map_lookup_elem(&sources, &network);
	if (!from || !from->count)
		return 0;
	__u32 at = bpf_get_prandom_u32() % from->count;
	/* A mask, because a 32-bit comparison does not tell the verifier enough: clang 19 adds the 64-bit register. */
	return from->ip[at & (MAX_SOURCES - 1)];
}

SEC("cgroup/connect4")
int connect4(struct bpf_sock_addr *ctx)
{
	if (ctx->type != SOCK_STREAM || ctx->protocol != IPPROTO_TCP || !is_host(ctx))
		return ALLOW;
	/* Address 0 means the loopback, as for the kernel. */
	struct dialled dialled = {.ip = mapped(ctx->user_ip4 ? ctx->user_ip4 : LOCALHOST), .port = ctx->user_port};
	struct frontend *frontend = dialled_frontend(&dialled, IPPROTO_TCP);
	if (!frontend || !is_plain(frontend, IPPROTO_TCP) || yields(ctx, frontend, &dialled, IPPROTO_TCP))
		return ALLOW;
	if (is_bound(ctx)) {
		tally(SOCKET_TO_RELAY_BOUND);
		return ALLOW;
	}
	struct target to = {};
	if (connect(ctx, frontend, &dialled, &to)) {
		/* If the node does not have this address yet, the bind fails and does no harm. connect(2) chooses the
		 * port. */
		struct sockaddr_in from = {.family = AF_INET, .ip = source_to(&to)};
		if (from.ip)
			bpf_bind(ctx, &from, sizeof(from));
		ctx->user_ip4 = to.ip;
		ctx->user_port = to.port;
	}
	return ALLOW;
}

/* Returns true if an IPv6 TCP socket accepts no IPv4. */
static __always_inline int is_v6only(struct bpf_sock_addr *ctx)
{
	struct sock *sk = bpf_skc_to_tcp6_sock(ctx->sk);
	if (!sk)
		return 1;
	const unsigned char *byte = (const void *)sk + __builtin_preserve_field_info(sk->__sk_common.skc_ipv6only, FIELD_BYTE_OFFSET);
	__u64 bits = *byte;
	bits <<= __builtin_preserve_field_info(sk->__sk_common.skc_ipv6only, FIELD_LSHIFT_U64);
	return bits >> __builtin_preserve_field_info(sk->__sk_common.skc_ipv6only, FIELD_RSHIFT_U64);
}

/* Connects an IPv6 socket to a task, which has an IPv4 address. The kernel treats a mapped address as IPv4. */
SEC("cgroup/connect6")
int connect6(struct bpf_sock_addr *ctx)
{
	if (ctx->type != SOCK_STREAM || ctx->protocol != IPPROTO_TCP || !is_host(ctx))
		return ALLOW;
	struct dialled dialled = {
		.ip = {{ctx->user_ip6[0], ctx->user_ip6[1], ctx->user_ip6[2], ctx->user_ip6[3]}},
		.port = ctx->user_port,
	};
	if (is_none(&dialled.ip))
		dialled.ip.word[3] = htonl(1);
	struct frontend *frontend = dialled_frontend(&dialled, IPPROTO_TCP);
	if (!frontend || !is_plain(frontend, IPPROTO_TCP) || yields(ctx, frontend, &dialled, IPPROTO_TCP))
		return ALLOW;
	if (is_bound(ctx) || is_v6only(ctx)) {
		tally(SOCKET_TO_RELAY_BOUND);
		return ALLOW;
	}
	struct target to = {};
	if (connect(ctx, frontend, &dialled, &to)) {
		struct sockaddr_in6 from = {.family = AF_INET6, .ip = {0, 0, MAPPED, source_to(&to)}};
		if (from.ip[3])
			bpf_bind(ctx, &from, sizeof(from));
		ctx->user_ip6[0] = 0;
		ctx->user_ip6[1] = 0;
		ctx->user_ip6[2] = MAPPED;
		ctx->user_ip6[3] = to.ip;
		ctx->user_port = to.port;
	}
	return ALLOW;
}

SEC("cgroup/getpeername4")
int getpeername4(struct bpf_sock_addr *ctx)
{
	if (ctx->type != SOCK_STREAM || !is_host(ctx))
		return ALLOW;
	struct socket_key key = {.cookie = bpf_get_socket_cookie(ctx), .ip = ctx->user_ip4, .port = ctx->user_port};
	struct dialled *dialled = bpf_map_lookup_elem(&tcp_dialled, &key);
	if (dialled) {
		ctx->user_ip4 = dialled->ip.word[3];
		ctx->user_port = dialled->port;
	}
	return ALLOW;
}

/* Replaces the mapped address of a backend with the address that an IPv6 socket dialled. */
static __always_inline int restore6(struct bpf_sock_addr *ctx, void *map)
{
	if (ctx->user_ip6[2] != MAPPED || !is_host(ctx))
		return ALLOW;
	struct socket_key key = {.cookie = bpf_get_socket_cookie(ctx), .ip = ctx->user_ip6[3], .port = ctx->user_port};
	struct dialled *dialled = bpf_map_lookup_elem(map, &key);
	if (dialled) {
		ctx->user_ip6[0] = dialled->ip.word[0];
		ctx->user_ip6[1] = dialled->ip.word[1];
		ctx->user_ip6[2] = dialled->ip.word[2];
		ctx->user_ip6[3] = dialled->ip.word[3];
		ctx->user_port = dialled->port;
	}
	return ALLOW;
}

SEC("cgroup/getpeername6")
int getpeername6(struct bpf_sock_addr *ctx)
{
	return ctx->type == SOCK_STREAM ? restore6(ctx, &tcp_dialled) : ALLOW;
}

/* Returns the backend of an earlier datagram to the same address in `to`. Returns 0 if the backend takes no more flows,
 * or if the flow was idle for too long. */
static __always_inline int same_as_before(const struct frontend *frontend, struct chosen *chosen, __u64 now, __be16 port, struct target *to)
{
	struct backend *backend = bpf_map_lookup_elem(&backends, &chosen->backend);
	if (!backend || backend->generation != chosen->generation || backend->draining)
		return 0;
	if (frontend->idle_ms && now - chosen->seen > frontend->idle_ms * MS)
		return 0;
	to->ip = backend->ip.word[3];
	to->port = backend->port ? backend->port : port;
	chosen->seen = now;
	return 1;
}

/* Stores the address that a socket dialled to reach a backend. Returns 0 if the socket already reaches the backend
 * through another address: nobody could tell to which of the two a reply belongs. */
static __always_inline int remember(const struct socket_key *to_backend, const struct dialled *dialled)
{
	if (!bpf_map_update_elem(&udp_dialled, to_backend, dialled, BPF_NOEXIST))
		return 1;
	struct dialled *old = bpf_map_lookup_elem(&udp_dialled, to_backend);
	if (old && old->ip.word[3] == dialled->ip.word[3] && old->port == dialled->port)
		return 1;
	if (old) {
		struct socket_key by = {.cookie = to_backend->cookie, .ip = old->ip.word[3], .port = old->port};
		struct chosen *chosen = bpf_map_lookup_elem(&udp_chosen, &by);
		struct backend *backend = chosen ? bpf_map_lookup_elem(&backends, &chosen->backend) : 0;
		if (backend && backend->generation == chosen->generation && backend->ip.word[3] == to_backend->ip &&
		    (backend->port ? backend->port : old->port) == to_backend->port)
			return 0;
	}
	return !bpf_map_update_elem(&udp_dialled, to_backend, dialled, BPF_ANY);
}

/* An IPv6 socket that sends to a mapped address also calls this program. The relay serves its datagrams to other
 * addresses, because the kernel refuses to replace those with a mapped address. */
SEC("cgroup/sendmsg4")
int sendmsg4(struct bpf_sock_addr *ctx)
{
	if (ctx->type != SOCK_DGRAM || ctx->protocol != IPPROTO_UDP || !is_host(ctx))
		return ALLOW;
	struct dialled dialled = {.ip = mapped(ctx->user_ip4 ? ctx->user_ip4 : LOCALHOST), .port = ctx->user_port};
	struct frontend *frontend = dialled_frontend(&dialled, IPPROTO_UDP);
	if (!frontend || !is_plain(frontend, IPPROTO_UDP))
		return ALLOW;
	/* The source may be set for the socket, or for this one datagram. */
	if (is_bound(ctx) || ctx->msg_src_ip4) {
		tally(SOCKET_TO_RELAY_BOUND);
		return ALLOW;
	}
	__u64 now = bpf_ktime_get_coarse_ns();
	struct target to = {};
	struct socket_key by = {.cookie = bpf_get_socket_cookie(ctx), .ip = dialled.ip.word[3], .port = dialled.port};
	struct socket_key at = {.cookie = by.cookie};
	struct chosen *chosen = bpf_map_lookup_elem(&udp_chosen, &by);
	if (chosen && same_as_before(frontend, chosen, now, dialled.port, &to)) {
		at.ip = to.ip;
		at.port = to.port;
		/* Write the entry again: the kernel may have evicted it, and evicts the oldest entries first. */
		if (remember(&at, &dialled)) {
			ctx->user_ip4 = to.ip;
			ctx->user_port = to.port;
			return ALLOW;
		}
	}
	if (yields(ctx, frontend, &dialled, IPPROTO_UDP))
		return ALLOW;
	for (int i = 0; i < TRIES; i++) {
		if (!take_turn(frontend, dialled.port, &to))
			continue;
		at.ip = to.ip;
		at.port = to.port;
		if (!remember(&at, &dialled))
			continue;
		struct chosen now_chosen = {.seen = now, .backend = to.index, .generation = to.generation};
		if (bpf_map_update_elem(&udp_chosen, &by, &now_chosen, BPF_ANY))
			break;
		book_flow(to.index);
		ctx->user_ip4 = to.ip;
		ctx->user_port = to.port;
		return ALLOW;
	}
	tally(SOCKET_TO_RELAY_NO_BACKEND);
	return ALLOW;
}

SEC("cgroup/recvmsg4")
int recvmsg4(struct bpf_sock_addr *ctx)
{
	if (!is_host(ctx))
		return ALLOW;
	struct socket_key key = {.cookie = bpf_get_socket_cookie(ctx), .ip = ctx->user_ip4, .port = ctx->user_port};
	struct dialled *dialled = bpf_map_lookup_elem(&udp_dialled, &key);
	if (dialled) {
		ctx->user_ip4 = dialled->ip.word[3];
		ctx->user_port = dialled->port;
	}
	return ALLOW;
}

SEC("cgroup/recvmsg6")
int recvmsg6(struct bpf_sock_addr *ctx)
{
	return restore6(ctx, &udp_dialled);
}

char licence[] SEC("license") = "Dual BSD/GPL";
