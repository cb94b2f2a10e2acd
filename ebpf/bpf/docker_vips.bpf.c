// SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause
/* Docker's own virtual addresses, which Docker serves by IPVS if the kernel has it. When a container dials the
 * VIP of a service on a Docker overlay network, the programs replace the address in the system call with that of one of
 * the service's tasks. The packets then take the path that Docker set up. If the process asks for its peer, it gets the
 * VIP.
 *
 * Beside IPVS they take only TCP, and only while the agent renews their lease. IPVS gets all that they leave. Services
 * with a list of callers are the exception.
 *
 * All helpers exist since Linux 5.10, and no atomic operation returns a value (Linux 5.12). The fast path needs newer
 * kernels, but these programs run without it. */
#include "docker_vips.h"
#include "internet.h"

/* After this pause, a socket's datagrams to a VIP may go to another task. */
#define UDP_IDLE 30000000000ull

/* Finds the VIP that a container dials. Writes the address and its network to `at`. */
static __always_inline struct vip *dialled_vip(struct bpf_sock_addr *ctx, __be32 ip, struct overlay_ip *at)
{
	__u64 netns = bpf_get_netns_cookie(ctx);
	struct container *container = bpf_map_lookup_elem(&containers, &netns);
	if (!container)
		return 0;
	__u32 key = 0;
	__u64 *lease = bpf_map_lookup_elem(&vip_lease, &key);
	int is_for_ipvs = lease && *lease && (ctx->protocol != IPPROTO_TCP || bpf_ktime_get_ns() > *lease);
	at->ip = ip;
	for (__u32 i = 0; i < MAX_OVERLAYS; i++) {
		if (i >= container->count)
			return 0;
		at->overlay = container->overlays[i];
		struct vip *vip = bpf_map_lookup_elem(&vips, at);
		if (vip)
			return is_for_ipvs && !bpf_map_lookup_elem(&unleased, at) ? 0 : vip;
	}
	return 0;
}

/* Returns the task whose turn it is, or 0 if there is none. Two flows that begin at the same moment may get the same
 * task. */
static __always_inline __be32 take_turn(struct vip *vip)
{
	__u32 count = vip->count;
	if (!count)
		return 0;
	__u32 at = vip->turn % count;
	atomic_add(&vip->turn, 1);
	/* A mask, because after a 32-bit comparison clang 19 adds the 64-bit register, which the verifier rejects. */
	return vip->tasks[at & (MAX_TASKS - 1)];
}

static __always_inline int is_udp(const struct bpf_sock_addr *ctx)
{
	return ctx->type == SOCK_DGRAM && ctx->protocol == IPPROTO_UDP;
}

/* Notes that a UDP socket sends to a task through a VIP. If this fails, the process sees the task as its peer. */
static __always_inline void note_vip(struct bpf_sock_addr *ctx, __be32 task, __be32 vip)
{
	struct talk talk = {.socket = bpf_get_socket_cookie(ctx), .ip = task};
	bpf_map_update_elem(&udp_vips, &talk, &vip, BPF_ANY);
	talk.direct_port = ctx->user_port;
	if (talk.direct_port && bpf_map_lookup_elem(&udp_vips, &talk))
		bpf_map_delete_elem(&udp_vips, &talk);
}

/* Notes that a UDP socket sends directly to a task that it has also reached through a VIP, so that the answers from this
 * port keep the task's address. */
static __always_inline void note_direct(struct bpf_sock_addr *ctx, __be32 ip)
{
	struct talk talk = {.socket = bpf_get_socket_cookie(ctx), .ip = ip};
	if (!bpf_map_lookup_elem(&udp_vips, &talk))
		return;
	talk.direct_port = ctx->user_port;
	bpf_map_update_elem(&udp_vips, &talk, &ip, BPF_ANY);
}

/* Adds a connection to the counters in a map whose key is a `struct vip_call`. */
static __always_inline void count_call(void *counters, struct bpf_sock_addr *ctx, __be32 ip)
{
	struct vip_call call = {.netns = bpf_get_netns_cookie(ctx), .ip = ip, .port = ntohs(ctx->user_port)};
	__u64 *count = bpf_map_lookup_elem(counters, &call);
	if (!count) {
		__u64 none = 0;
		bpf_map_update_elem(counters, &call, &none, BPF_NOEXIST);
		count = bpf_map_lookup_elem(counters, &call);
	}
	if (count)
		atomic_add(count, 1);
}

/* Chooses the address to which a socket really connects. Returns 0 to leave the address as it is. */
static __always_inline __be32 connect(struct bpf_sock_addr *ctx, __be32 ip)
{
	int udp = is_udp(ctx);
	if (ctx->type != SOCK_STREAM && !udp)
		return 0;
	struct overlay_ip at = {};
	struct vip *vip = dialled_vip(ctx, ip, &at);
	if (!vip) {
		/* `dialled_vip` sets the network only for a container on one of Docker's overlay networks. */
		if (udp)
			note_direct(ctx, ip);
		else if (at.overlay && !is_internet4(ip))
			count_call(&not_by_vip, ctx, ip);
		return 0;
	}
	__be32 task = take_turn(vip);
	if (!task) {
		if (udp)
			return 0;
		count_call(&without_task, ctx, ip);
		/* The service has no task. The VIP would not answer for seconds. Nobody can listen on port 0 of the
		 * container itself, so the process learns at once that the connection is refused. */
		ctx->user_port = 0;
		return LOCALHOST;
	}
	struct talk talk = {.socket = bpf_get_socket_cookie(ctx), .ip = task};
	/* If this fails, the process sees the task as its peer. That is better than no connection. */
	if (udp)
		note_vip(ctx, task, ip);
	else
		bpf_map_update_elem(&tcp_vips, &talk, &ip, BPF_ANY);
	return task;
}

/* Tells the agent the network namespace of a socket that the agent opened. */
static __always_inline void answer(struct bpf_sock_addr *ctx)
{
	__u64 socket = bpf_get_socket_cookie(ctx);
	__u64 *netns = bpf_map_lookup_elem(&asked, &socket);
	if (netns)
		*netns = bpf_get_netns_cookie(ctx);
}

SEC("cgroup/connect4")
int connect4(struct bpf_sock_addr *ctx)
{
	/* Only the agent connects to port 0. */
	if (!ctx->user_port)
		answer(ctx);
	__be32 task = connect(ctx, ctx->user_ip4);
	if (task)
		ctx->user_ip4 = task;
	return ALLOW;
}

/* Java and others dial IPv4 addresses with IPv6 sockets. */
SEC("cgroup/connect6")
int connect6(struct bpf_sock_addr *ctx)
{
	if (ctx->user_ip6[0] || ctx->user_ip6[1] || ctx->user_ip6[2] != MAPPED)
		return ALLOW;
	__be32 task = connect(ctx, ctx->user_ip6[3]);
	if (task)
		ctx->user_ip6[3] = task;
	return ALLOW;
}

/* Handles datagrams of unconnected sockets, including those of IPv6 sockets to mapped addresses. */
SEC("cgroup/sendmsg4")
int sendmsg4(struct bpf_sock_addr *ctx)
{
	__be32 ip = ctx->user_ip4;
	struct overlay_ip at = {};
	struct vip *vip = is_udp(ctx) ? dialled_vip(ctx, ip, &at) : 0;
	if (!vip) {
		/* The kernel also calls this for a connected IPv6 socket, with the address of the task that `connect` chose. */
		if (ctx->sk->dst_ip4 != ip)
			note_direct(ctx, ip);
		return ALLOW;
	}
	__u64 now = bpf_ktime_get_ns();
	struct talk to_vip = {.socket = bpf_get_socket_cookie(ctx), .ip = ip};
	struct partner *partner = bpf_map_lookup_elem(&partners, &to_vip);
	__be32 task = 0;
	if (partner && now - partner->seen < UDP_IDLE) {
		at.ip = partner->ip;
		if (bpf_map_lookup_elem(&ready, &at)) {
			task = partner->ip;
			partner->seen = now;
		}
	}
	if (!task) {
		task = take_turn(vip);
		if (!task)
			return ALLOW;
		struct partner new = {.seen = now, .ip = task};
		bpf_map_update_elem(&partners, &to_vip, &new, BPF_ANY);
	}
	/* Write this each time, because the kernel evicts the oldest entries first. */
	note_vip(ctx, task, ip);
	ctx->user_ip4 = task;
	return ALLOW;
}

/* Returns the VIP through which a socket reaches a task. Returns the address itself if there is none. */
static __always_inline __be32 dialled(struct bpf_sock_addr *ctx, __be32 ip)
{
	__u64 netns = bpf_get_netns_cookie(ctx);
	if (!bpf_map_lookup_elem(&containers, &netns))
		return ip;
	struct talk talk = {.socket = bpf_get_socket_cookie(ctx), .ip = ip};
	__be32 *vip = ctx->type == SOCK_STREAM ? bpf_map_lookup_elem(&tcp_vips, &talk) : bpf_map_lookup_elem(&udp_vips, &talk);
	if (!vip)
		return ip;
	talk.direct_port = ctx->user_port;
	return ctx->type != SOCK_STREAM && bpf_map_lookup_elem(&udp_vips, &talk) ? ip : *vip;
}

static __always_inline int restore4(struct bpf_sock_addr *ctx)
{
	ctx->user_ip4 = dialled(ctx, ctx->user_ip4);
	return ALLOW;
}

static __always_inline int restore6(struct bpf_sock_addr *ctx)
{
	if (ctx->user_ip6[2] == MAPPED)
		ctx->user_ip6[3] = dialled(ctx, ctx->user_ip6[3]);
	return ALLOW;
}

SEC("cgroup/getpeername4")
int getpeername4(struct bpf_sock_addr *ctx)
{
	return restore4(ctx);
}

SEC("cgroup/getpeername6")
int getpeername6(struct bpf_sock_addr *ctx)
{
	return restore6(ctx);
}

SEC("cgroup/recvmsg4")
int recvmsg4(struct bpf_sock_addr *ctx)
{
	return restore4(ctx);
}

SEC("cgroup/recvmsg6")
int recvmsg6(struct bpf_sock_addr *ctx)
{
	return restore6(ctx);
}

char licence[] SEC("license") = "Dual BSD/GPL";
