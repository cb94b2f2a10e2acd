/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The proof that the programs work on this kernel. Helpers fail at run time, which the verifier cannot see. A probe is a
 * question for a task without an address (ASK_TASK), so the programs of every node send it back through the tunnel. The node
 * may be this one. */
#pragma once
#include "exit.h"

/* Sends the packet in `scratch` as a probe. Its destination is the node, and its destination port the network's index.
 * Returns 0 on success. */
static __always_inline int send_probe(struct __sk_buff *skb, const struct scratch *scratch)
{
	const struct tuple *t = &scratch->packet.tuple;
	__u32 id = ntohs(t->dport);
	struct label label = {.local = 2, .kind = ASK_TASK, .source = 2, .asked = 1};
	__u32 link = encapsulate(skb, id, ntohl(t->daddr.word[3]), &label);
	return !link || bpf_clone_redirect(skb, link, 0);
}

/* Notes that a node has returned a probe. */
static __always_inline int accept_probe(const struct origin *from)
{
	bpf_map_update_elem(&proven, &from->node, &from->network, BPF_ANY);
	return TCX_DROP;
}
