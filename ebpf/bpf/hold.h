/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Lets new TCP clients wait while their service has lost its last task. A client repeats a SYN that is dropped, so the
 * wait needs no state, and `held` only counts. All functions take the client and the frontend from `scratch`. */
#pragma once
#include "choose.h"
#include "client_table.h"

/* Linux waits at most 64 s before it repeats a SYN. */
#define LONGEST_SYN_PAUSE (70000 * MS)

/* Returns a verdict if a SYN to a frontend with FRONTEND_HELD has to wait, and 0 once the time is over. */
static __always_inline int hold_client(struct scratch *scratch)
{
	const struct tuple *t = &scratch->tuple;
	struct held_client client = {.first = scratch->packet.now, .frontend = scratch->frontend.id};
	struct hold *hold = bpf_map_lookup_elem(&holds, &client.frontend);
	if (!hold || client.first >= hold->until) {
		/* The relay counts its refusal. The agent counts a client whose entry stays, because Swarm's mesh does
		 * not. */
		if (!has_port(&shared_ports, t->proto, t->dport))
			bpf_map_delete_elem(&held, t);
		return 0;
	}
	client.last = client.first;
	/* A client that has tried a task in vain already makes long pauses. It has waited about twice its last one. */
	const struct flow *tried = bpf_map_lookup_elem(&opening, t);
	if (tried && !tried->packets_out && client.last - tried->created < LONGEST_SYN_PAUSE)
		client.first -= 2 * (client.last - tried->created);
	struct held_client *known = bpf_map_lookup_elem(&held, t);
	if (known)
		known->last = client.last;
	else if (!bpf_map_update_elem(&held, t, &client, BPF_NOEXIST))
		atomic_add(&hold->total, 1);
	return drop(DROP_HELD);
}

/* Returns a verdict if the first packet of a flow has to wait, and 0 otherwise. If `is_again` is set, `spare_refusals`
 * in `scratch` has the state of the client's last attempt at the call. Afterwards it has the bits for the new flow's
 * state. */
__noinline int apply_hold(int is_again, int is_test)
{
	struct scratch *scratch = get_scratch();
	if (!scratch)
		return 0;
	__u32 flags = scratch->frontend.flags, left = scratch->spare_refusals & SPARE_REFUSALS;
	scratch->spare_refusals = 0;
	if (!(flags & (FRONTEND_HELD | FRONTEND_ARMED)) || is_test || !is_syn(&scratch->packet))
		return 0;
	if (flags & FRONTEND_HELD) {
		/* A client that is shut out does not count as held. */
		const struct packet *p = &scratch->packet;
		if ((!scratch->frontend.network && is_banned()) || (!p->gated && !allows(&scratch->frontend, p)))
			return 0;
		return hold_client(scratch);
	}
	/* A lookup takes no lock. */
	if (bpf_map_lookup_elem(&held, &scratch->tuple))
		bpf_map_delete_elem(&held, &scratch->tuple);
	/* At a virtual address the client chooses the port, so most refusals there are meant. */
	__u32 fresh = scratch->frontend.network ? SPARE_REFUSAL : SPARE_REFUSALS;
	scratch->spare_refusals = is_again ? left : fresh;
	return 0;
}

/* Returns true if a task's refusal must not reach the client, because the task may have just ended. The client then
 * repeats its SYN. */
__noinline int hides_refusal(struct flow *f)
{
	struct scratch *scratch = get_scratch();
	if (!scratch || !f)
		return 0;
	const struct packet *p = &scratch->packet;
	if (!(f->state & SPARE_REFUSALS) || f->packets_out || p->has_options)
		return 0;
	if ((p->tcp & (TCP_RST | TCP_ACK)) != (TCP_RST | TCP_ACK))
		return 0;
	f->state = (f->state - SPARE_REFUSAL) | REFUSED;
	return 1;
}
