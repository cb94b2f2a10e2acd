// SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause
/* Counts the TCP connections of containers when they open and close. It never runs for a packet.
 *
 * The program counts in every namespace except the node's, because a container connects before the agent knows of it. Linux 5.15
 * is the first that tells such a program its namespace. */
#include "map.h"
#include "internet.h"

struct bpf_sock_ops {
	__u32 op, args[4], family;
	__be32 remote_ip4, local_ip4, remote_ip6[4], local_ip6[4];
	__be32 remote_port;
	__u32 local_port, is_fullsock, snd_cwnd, srtt_us, cb_flags, state, rtt_min, snd_ssthresh, rcv_nxt, snd_nxt, snd_una;
	__u32 mss_cache, ecn_flags, rate_delivered, rate_interval_us, packets_out, retrans_out, total_retrans;
	__u32 segs_in, data_segs_in, segs_out, data_segs_out, lost_out, sacked_out, sk_txhash;
	__u64 bytes_received, bytes_acked;
};

enum { CONNECT_CB = 3, PASSIVE_ESTABLISHED_CB = 5, STATE_CB = 10 };
enum { STATE_CB_FLAG = 4 };
enum { TCP_ESTABLISHED = 1, TCP_SYN_SENT = 2, TCP_CLOSE = 7 };

HELPER(59, long, bpf_sock_ops_cb_flags_set, struct bpf_sock_ops *, int);
HELPER(122, __u64, bpf_get_netns_cookie, void *);

/* The same as `is_internet` in mesh/model/src/rules.rs. */
static __always_inline int is_internet(const struct address *peer)
{
	if (peer->word[0] || peer->word[1] || peer->word[2] != MAPPED)
		return ntohl(peer->word[0]) >> 29 == 1;
	return is_internet4(peer->word[3]);
}

/* Describes a socket as an outgoing one. Returns 0 if it does not count. */
static __always_inline int describe(struct bpf_sock_ops *ctx, struct call *call)
{
	__u32 key = 0;
	__u64 *node = bpf_map_lookup_elem(&node_netns, &key);
	call->netns = bpf_get_netns_cookie(ctx);
	if (!node || *node == call->netns)
		return 0;
	/* The verifier refuses a choice between two places in the context, which the compiler would make of these. */
	volatile __be32 v4 = ctx->remote_ip4;
	call->peer = (struct address){{ctx->remote_ip6[0], ctx->remote_ip6[1], ctx->remote_ip6[2], ctx->remote_ip6[3]}};
	if (ctx->family == AF_INET)
		call->peer = mapped(v4);
	__u32 last = ntohl(call->peer.word[3]);
	if (!call->peer.word[0] && (call->peer.word[2] == MAPPED ? last >> 24 == 127 : last == 1))
		return 0;
	if (is_internet(&call->peer))
		call->peer = (struct address){};
	call->port = ntohl(ctx->remote_port);
	return 1;
}

static __always_inline struct call_counts *counts_of(const struct call *call)
{
	struct call_counts *counts = bpf_map_lookup_elem(&calls, call);
	if (counts)
		return counts;
	struct call_counts none = {};
	bpf_map_update_elem(&calls, call, &none, BPF_NOEXIST);
	return bpf_map_lookup_elem(&calls, call);
}

static __always_inline void closed(struct bpf_sock_ops *ctx, struct call *call)
{
	/* A socket does not show who has opened it. But only an outgoing one has an entry for the peer's port. */
	struct call_counts *counts = bpf_map_lookup_elem(&calls, call);
	if (!counts) {
		call->port = ctx->local_port;
		call->is_incoming = 1;
		counts = bpf_map_lookup_elem(&calls, call);
	}
	if (!counts)
		return;
	atomic_add(&counts->sent, ctx->bytes_acked);
	atomic_add(&counts->received, ctx->bytes_received);
	atomic_add(&counts->rtt_us, ctx->srtt_us >> 3);
	atomic_add(&counts->rtts, 1);
	__u32 retransmissions = ctx->total_retrans;
	if (retransmissions)
		atomic_add(&counts->retransmissions, retransmissions);
}

SEC("sockops")
int count_calls(struct bpf_sock_ops *ctx)
{
	__u32 op = ctx->op, before = ctx->args[0], now = ctx->args[1];
	int begins = op == CONNECT_CB || op == PASSIVE_ESTABLISHED_CB;
	if (!begins && !(op == STATE_CB && (before == TCP_SYN_SENT || now == TCP_CLOSE) && before != TCP_CLOSE))
		return 1;
	struct call call = {};
	if (!describe(ctx, &call))
		return 1;
	if (begins)
		bpf_sock_ops_cb_flags_set(ctx, ctx->cb_flags | STATE_CB_FLAG);
	if (op == CONNECT_CB)
		return 1;
	if (op == STATE_CB && before != TCP_SYN_SENT) {
		closed(ctx, &call);
		return 1;
	}
	if (op == PASSIVE_ESTABLISHED_CB) {
		call.port = ctx->local_port;
		call.is_incoming = 1;
	}
	struct call_counts *counts = counts_of(&call);
	if (counts)
		atomic_add(op == STATE_CB && now == TCP_CLOSE ? &counts->failures : &counts->connections, 1);
	return 1;
}

char licence[] SEC("license") = "Dual BSD/GPL";
