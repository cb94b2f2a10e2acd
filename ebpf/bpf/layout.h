/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The maps and their contents. build.rs translates the structs, enums and numbers to Rust. Addresses and ports
 * are in network order unless a comment says otherwise. Times are in ns of the monotonic clock.
 *
 * After a change here, the next build copies the state from the old maps, matching fields by name (src/inherit.rs).
 * Therefore rename a field if its meaning changes, let 0 in a new field mean the old behaviour, and increase ABI in
 * src/lib.rs. A new map that may start empty needs no new ABI. */
#pragma once
#include "kernel.h"

static __always_inline int is_none(const struct address *a)
{
	return !(a->word[0] | a->word[1] | a->word[2] | a->word[3]);
}

static __always_inline int is_same(const struct address *a, const struct address *b)
{
	return !((a->word[0] ^ b->word[0]) | (a->word[1] ^ b->word[1]) | (a->word[2] ^ b->word[2]) | (a->word[3] ^ b->word[3]));
}

/* The source and the destination of a packet. */
struct tuple {
	struct address saddr, daddr;
	__be16 sport, dport;
	__u8 proto, pad[3];
} __attribute__((aligned(8)));

/* A flow has an entry at the node that the client's packets reach first, and one at the task's node. A node that is
 * both has two entries. */
enum flow_kind {
	/* At the client's node. The key is the tuple of the client's packets. */
	FLOW_ENTRY = 1,
	/* At the task's node. The key is the tuple of the task's packets. */
	FLOW_TASK = 2,
};

/* Bits of a flow's state. */
/* Both ends know the flow: the client acknowledged what the task sent, or the task sent more than a SYN. */
#define ESTABLISHED 1
/* The task acknowledged the client's FIN. */
#define CLIENT_CLOSED 2
#define TASK_CLOSED 4
/* Neither end will send data. */
#define CLOSED 8
/* The task refused the flow. The client's next SYN goes to another backend. */
#define REFUSED 16
/* The client sent a FIN. `fin` is the number that acknowledges it. */
#define CLIENT_FIN 32
/* Another backend had the flow before, and refused it or did not answer. */
#define RETRIED_ONCE 64
/* The entry is in `flows`. */
#define SETTLED 128
/* The client acknowledged data that left directly (direct_link in fast_path.bpf.c). */
#define DIRECT_WORKS 512
/* FLOW_TASK: the last repetition did not go to the client's node. */
#define PAST_NODE 1024
/* FLOW_ENTRY: the flow's packets pass the kernel and the gate (gate.h). */
#define GATED 2048
/* The task closed first. For a minute it refuses new connections with the same addresses and ports (TIME_WAIT). */
#define TASK_WAITS 256
/* FLOW_ENTRY: the flow is in `begun` of its backend's counters. */
#define COUNTED 4096
/* FLOW_ENTRY: the flow is in `unheard` there. */
#define UNHEARD 8192
/* FLOW_ENTRY: the flow is another agent's test of the port. It is in no counter, and ejects no backend. */
#define TESTING 16384
/* FLOW_ENTRY: the flow entered the gate in the middle, and the agent has not told connection tracking yet. */
#define PICKED_UP 32768
/* FLOW_ENTRY: the client's limits apply when it completes the handshake. */
#define UNCHARGED 65536
/* FLOW_ENTRY: the flow is in `open` of its client. */
#define CHARGED 131072
/* FLOW_ENTRY: the agent has found the client banned, and resets the connection. */
#define BANNED 262144
/* FLOW_ENTRY: the flow began in flood mode. Later flows of the flood evict its entries from `opening`. */
#define FLOODED 524288
/* The client's last packet was a RST, and it is unknown if the task has accepted it. */
#define CLIENT_RST 1048576
/* FLOW_ENTRY: a limit has held back the end of the handshake, and that has been counted. */
#define HELD 2097152
/* The client came by a link with CARD_PRIVATE. Other nodes may send it replies only by such a link. */
#define PRIVATE_CLIENT 4194304
/* FLOW_ENTRY: two bits that count the refusals which the client does not get yet (hold.h), and their unit. */
#define SPARE_REFUSALS 25165824
#define SPARE_REFUSAL 8388608
/* UDP: the flow has a shorter idle timeout while it is brief. */
#define SHORT_IF_BRIEF 33554432
/* The flow has had DIRECT_WORKS. */
#define DIRECT_WORKED 67108864
/* A flow is brief if its last datagram came within this time of its first. Its timeout is then divided by the factor.
 * `UdpTimeout` of the model has the same values. */
#define BRIEF_MS 2000
#define CONVERSATION_FACTOR 4

struct flow {
	__u64 created;
	__u64 seen; /* the last time data passed, in either direction; without an idle timeout, the last packet */
	__u64 bytes_in, bytes_out; /* of payload, from the client and to the client */
	__u32 packets_in, packets_out;
	/* FLOW_ENTRY: the task's address and port. FLOW_TASK: the address and port that the client dialled. */
	struct address ip;
	__be16 port;
	__be16 client_port; /* FLOW_TASK: the client's own port. The task may see another one. */
	__u32 kind, state;
	__u32 node;    /* FLOW_ENTRY: the task's node; FLOW_TASK: the client's node. Host order; 0 is this one. */
	__u32 network; /* the task's network, as an index into `networks` */
	__u32 ifindex; /* FLOW_ENTRY: the link to the client; FLOW_TASK: the task's link */
	__u32 backend, generation, frontend; /* FLOW_ENTRY */
	__u32 idle_ms; /* after this long without data, the flow is over; 0 is never */
	__be32 ack_in, ack_out; /* TCP: the last acknowledgement numbers of the client and of the task */
	__be32 opens; /* TCP: the number that acknowledges the task's SYN */
	__be32 fin;   /* TCP: the number that acknowledges the client's FIN */
	__u32 ip_delta, port_delta; /* FLOW_TASK: the change of a checksum if the task's address and port replace the dialled ones */
	__u8 macs[12]; /* Ethernet destination and source of packets to the task; zero if the client is outside */
	__u32 waits_ms; /* TCP: the time of the first packet that the client has not answered, in ms, 32 bits; 0 is none */
	__u32 direct; /* FLOW_TASK: the link by which replies leave directly to the client; 0 is unknown, loopback is none */
	/* TCP, a sequence number of the task in host order. FLOW_ENTRY: the end of the last segment that passed this
	 * node. FLOW_TASK: with DIRECT_WORKS, the highest end of a segment that left directly, and otherwise the end
	 * of the one that has to prove that way. */
	__u32 sent;
};

struct frontend_key {
	struct address ip; /* none means every address of the node */
	__be16 port; /* 0 means every port of a virtual address */
	__u8 proto, pad;
};

struct frontend {
	__u32 id, generation, slots;
	__u32 network; /* the only network that reaches it; 0 means all networks and clients outside */
	__u32 flags;
	__u32 idle_ms; /* the idle timeout of new flows; 0 is none */
	__u32 table;   /* the size of its Maglev table; 0 is none */
	__u32 list;    /* the list of clients, with FRONTEND_LISTED; 0 is the one with the frontend's id */
	/* The slots that follow the first `slots`: of the backends that are farther away, and of the farthest. */
	__u32 farther, farthest;
};

/* Only the clients on a list may begin flows. */
#define FRONTEND_LISTED 1
/* New flows go to the backend with the fewest flows. Without this flag, backends take turns. */
#define FRONTEND_LEAST 2
/* The client's address decides which backend it gets. */
#define FRONTEND_SOURCE 4
/* All backends that take new flows have IPv6 addresses too. */
#define FRONTEND_IPV6 8
/* Some of them are out of reach. */
#define FRONTEND_PARTIAL 16
/* The frontend is in `client_limits`. */
#define FRONTEND_LIMITED 32
/* Tasks must see their clients' addresses, so the programs keep the frontend after their lease has run out. */
#define FRONTEND_NO_PROXY 64
/* A task's refusal may come before the news of its end, so the client gets a few more tries. */
#define FRONTEND_ARMED 128
/* The last task is lost, and the frontend is in `holds`. */
#define FRONTEND_HELD 256
/* It is not known yet if the new tasks listen on IPv6. The frontend is in `holds`, and only its IPv6 clients wait. */
#define FRONTEND_AWAITS_IPV6 512
/* New flows get SHORT_IF_BRIEF. */
#define FRONTEND_SHORT_IF_BRIEF 1024
/* The flags from this bit on are the index of a second list of clients, which many frontends share; 0 is none. Its
 * number is SHARED_LISTS plus the index. */
#define FRONTEND_SHARED_SHIFT 16
#define SHARED_LISTS 3221225472
/* In place of a shared list, there may be a pair: a single entry whose value has two indexes. That of a list is in the
 * bits from this one on, and the bits below have that of another list or pair. The entry has the address `::`, so that
 * a build which knows no pairs takes it for a list without clients. */
#define PAIR_SHIFT 16
/* The most named lists that a cluster has. */
#define MAX_SHARED_LISTS 100

struct hold {
	__u64 until; /* new connections wait until then */
	__u64 total; /* the number of clients that have waited */
};

/* The ports of a held virtual address on which its new tasks already listen. Unused places are 0. */
#define MAX_OPEN_PORTS 16
struct open_ports {
	__u16 ports[MAX_OPEN_PORTS]; /* in host order */
};

/* A connection that waits, with all that the agent needs to replay its latest SYN. */
struct held_syn {
	__u64 first, last; /* the times of the first and the latest SYN; `last` is 0 once the client has been refused */
	__u32 frontend;
	__u32 pause_ms; /* between the last two SYNs; 0 is unknown */
	__u32 link; /* on which the SYN came */
	__u16 gated; /* nonzero if that is the gate */
	__u16 bucket; /* the client's place in `held_counts` */
	__u8 macs[12];
	__u8 tcp[60]; /* the header, with its options */
};

/* The number of entries in `held_syns`, by a hash of the client: the agent's last count, plus the entries since. */
#define HELD_BUCKETS 256
struct held_counts {
	__u32 buckets[HELD_BUCKETS];
};
/* The limit for each bucket, so that one client cannot fill the table. */
#define MAX_HELD_OF_CLIENT 4096

/* A client of a published port. The port tells a frontend from an earlier one with its id. */
struct client_key {
	__u32 frontend;
	__be32 prefix[2]; /* 0 and an IPv4 address, or the first 64 bits of an IPv6 address */
	__be16 port;
	__u8 proto, pad;
};

struct client {
	__u64 refilled; /* the time at which the token bucket for new flows is full again */
	__u32 open;	/* only with limits: the agent's last count of flows, plus the changes since */
	/* The number of the latest quarter of a minute, and the counts of that quarter and the three before it. */
	__u32 quarter, attempts[4], refused[4];
};

/* The limits for each client of a frontend. 0 is no limit. */
struct limits {
	__u32 connections, count, period_s;
};

enum refusal {
	ADMITTED,
	BY_BAN,
	BY_CONNECTIONS,
	BY_RATE,
};

struct refusal_key {
	__u32 frontend, refusal;
};

/* A client or a prefix of clients on a list. */
struct listed {
	__u32 frontend; /* the list's number, which was a frontend's id in earlier builds */
	struct address ip;
};

struct allow_key {
	__u32 length; /* 32 plus the length of the prefix; 96 more for an IPv4 prefix */
	struct listed client;
};

/* A piece of a frontend's Maglev table. */
struct chunk_key {
	__u32 frontend, generation, number;
};

#define CHUNK 64

struct chunk {
	__u32 backends[CHUNK];
};

struct slot_key {
	__u32 frontend, generation, slot;
};

/* A backend of one frontend. Its index in `backends` is reused with another generation. */
struct backend {
	__u64 ejected;  /* the time until which it gets no new flows */
	__u64 answered;	   /* the last time it answered a new flow */
	struct address ip;
	struct address ip6; /* for IPv6 clients; may be none */
	__be16 port; /* 0 means the dialled port */
	__u16 draining; /* it keeps its flows, but gets no new ones */
	__u32 node; /* host order; 0 is this one */
	__u32 ifindex;
	__u8 macs[12];
	__u32 generation;
	__u32 network; /* 0 if it is out of reach, so that only the relay can give it new flows */
	__u32 weight;
	__u32 others; /* nonzero if another backend of its frontend takes flows */
	__u32 is_filtered; /* nonzero if it ignores the callers that its rules forbid */
	__u32 since; /* the time at which it got its index, in units of 2^28 ns (0.27 s) */
};

struct backend_counters {
	__u64 flows, bytes_in, bytes_out, failures; /* bytes of payload, without headers */
	/* The outcomes of flows (outcomes.h). A CPU may take back what another one has counted, so only the sums have a
	 * meaning. */
	__u64 begun, answered, refused, unheard;
	__u64 refused_port; /* at a virtual address: the last port that the task refused, in host order */
};

/* The acknowledgement number of a SYN that tests a port: `ptpt` in ASCII. */
#define PORT_TEST 1886679156

/* A test of a task through a published port. */
struct tested_key {
	struct address ip; /* the dialled address */
	__be32 task;
	__be16 port, pad;
};

enum tested_step {
	TEST_ARRIVED,
	TEST_FORWARDED,
	TEST_ANSWERED,
};

struct tested {
	__u64 at;
	__u32 step, pad;
};

/* A task of this node. */
struct task {
	__u32 ifindex; /* the node's end of its veth pair */
	__u8 macs[12]; /* of the task and of the gateway */
	__u32 network;
	__u32 bridge; /* the link of which `ifindex` is a port; 0 is unknown */
};

/* Labels, which only the agent reads. After a restart it learns from them what is served. Text ends at the first
 * zero. */
struct backend_label {
	__u8 node[16], task[64], name[128];
	__u32 frontend;
	__u16 weight;
	__u8 local, draining;
};

struct frontend_label {
	__u8 service[64], name[128];
	__u8 network[64]; /* the network of a virtual address */
	__u32 tcp_idle_ms; /* 0 is no timeout */
	__u32 udp_idle_ms;
	__u32 local_first;
};

/* A network of this node. Its index in `networks` stays the same as long as the node is on it. Index 0 is unused. */
struct network {
	__u32 ifindex; /* the VXLAN link, the same for all */
	__u32 vni;
	__be32 subnet, mask;
	__u32 underlay; /* this node's underlay address, host order */
	__u32 mtu; /* the largest packet that fits the tunnel without fragments */
	__be32 gateway;
	__be32 prefix[3]; /* the start of its IPv6 addresses, which end in the IPv4 address */
};

/* A range of a network's addresses that belong to a node, a task or a service. The rest of the subnet may belong to
 * anybody. */
struct ranged {
	__u32 vni;
	__be32 ip;
};

struct range_key {
	__u32 length; /* 32 plus the length of the prefix */
	struct ranged range;
};

/* The agent's network namespace and its settings. */
struct host {
	__u64 netns; /* its cookie; 0 is none */
	__u32 direct_return; /* not 0: replies leave directly to the client if possible */
	__u32 handover; /* enum handover */
	__u32 underlay_link; /* the link on which the programs may unpack plain VXLAN packets; 0 is none */
	__be16 tunnel_port;  /* the UDP port of VXLAN */
	__be16 relay_port;   /* a port at 127.0.0.1 on which only the agent's relay listens */
	__u64 uplinks; /* the links to other machines: bit N is set if there is one whose index modulo 64 is N */
	__u64 lease;   /* the time from which the programs count as abandoned (lease.h); 0 is never */
	__u32 gate_link; /* the far end of the gate (gate.h); 0 is none */
	__u32 forwards;	 /* nonzero if the kernel forwards packets from outside, and so has connections without sockets */
	__u32 narrowest; /* the least MTU of the links to other machines; 0 is unknown */
	__u32 ways;	 /* WAYS_ bits */
	__u32 wireguard_link; /* the link through which encrypted VXLAN packets come; 0 is none */
	__u32 main_link; /* the link with the node's underlay address; 0 is none */
};

/* Flows know another node by its label, which stays the same when encryption is switched. Unless a map says otherwise,
 * the label is also the node's address in VXLAN packets. */
/* The maps `ways` and `labels` have entries. */
#define WAYS_DIFFER 1
/* A node that is missing in `ways` gets no packets. */
#define WAYS_SEND_ENCRYPTED 2
/* Packets have to come through the WireGuard link (stamp.h). */
#define WAYS_TAKE_ENCRYPTED 4

/* The outer addresses of VXLAN packets to a node, in host order. */
struct way {
	__u32 local, remote;
};

/* Bits in the map `cards`. */
/* The link leads only to containers of this node. */
#define CARD_CONTAINERS 1
/* The kernel refuses packets from addresses to which it has no route (`rp_filter`, ip-sysctl). */
#define CARD_CHECKS_SOURCE 2
/* That route also has to lead through this link. */
#define CARD_STRICT 4
/* The kernel forwards the link's packets of IPv4, and of IPv6. */
#define CARD_FORWARDS 8
#define CARD_FORWARDS_V6 16
/* Other nodes may lack a safe route to the link's clients, as with a VPN. */
#define CARD_PRIVATE 32

/* A TCP port of a task. */
struct listener {
	__be32 ip;
	__be16 port, pad;
};

/* The agent's DNS server at the node's address (names.h). */
struct name_server {
	__be32 address; /* 0 is none */
	__be16 listen_port, pad;
	__u32 ttl; /* of answers, in seconds */
};

/* A task that queries that server from a container bridge. */
struct name_client {
	__u64 scope; /* clients with the same scope get the same answers */
	__u32 ifindex; /* the node's end of one of its veth pairs */
	__u32 is_internal;
};

struct name_key {
	__u64 scope;
	__u64 name; /* a hash */
};

/* The steps in which these programs replace those of a build with other map layouts. The other build's programs are
 * still attached, and get the packets that these programs leave. */
enum handover {
	HANDOVER_DONE,
	HANDOVER_PREPARED, /* the other programs serve everything, because not all of these may be attached yet */
	HANDOVER_RUNNING,  /* these programs begin connections; the other programs serve the flows that are not copied yet */
};

/* A histogram of the time that tasks took to accept connections. The bounds are 5 ms, 10 ms, 20 ms and so on. */
#define CONNECT_BOUNDS 10
struct connect_times {
	__u64 within[CONNECT_BOUNDS]; /* flows that took at most as long as each bound */
	__u64 count, sum;	      /* of all flows; the sum in ns */
};

enum counter {
#define COUNTER(name, text, meaning) name,
#include "counters.h"
#undef COUNTER
};

/* On small machines, the agent shrinks the maps that allocate all their memory at the start (src/plane/open.rs). */
#define MAX_NETWORKS 1024
#define MAX_FRONTENDS 65536
#define MAX_BACKENDS 131072

MAP(BPF_MAP_TYPE_ARRAY, host, __u32, struct host, 1);
MAP(BPF_MAP_TYPE_ARRAY, networks, __u32, struct network, MAX_NETWORKS);
/* The network of each task's link, by the link's index. */
SPARSE(BPF_MAP_TYPE_HASH, links, __u32, __u32, 32768);
/* The index of each network in `networks`, by its VNI. */
MAP(BPF_MAP_TYPE_HASH, vnis, __u32, __u32, MAX_NETWORKS);
SPARSE(BPF_MAP_TYPE_HASH, frontends, struct frontend_key, struct frontend, MAX_FRONTENDS);
/* The counters of round robin, by the frontend's id. They are separate because an update of the frontend would reset
 * them. */
MAP(BPF_MAP_TYPE_ARRAY, tickets, __u32, __u32, MAX_FRONTENDS);
/* The last time a backend of a frontend answered, by the frontend's id. 0 is never. */
MAP(BPF_MAP_TYPE_ARRAY, answers, __u32, __u64, MAX_FRONTENDS);
/* The Maglev tables, in pieces of 64 backends. The table of a frontend with up to 25 backends has four pieces. */
SPARSE(BPF_MAP_TYPE_HASH, chunks, struct chunk_key, struct chunk, 4 * MAX_FRONTENDS);
/* The number of flows of each backend: the agent's last count, plus the flows that began since. */
MAP(BPF_MAP_TYPE_ARRAY, load, __u32, __u32, MAX_BACKENDS);
SPARSE(BPF_MAP_TYPE_HASH, slots, struct slot_key, __u32, 2 * MAX_BACKENDS);
MAP(BPF_MAP_TYPE_ARRAY, backends, __u32, struct backend, MAX_BACKENDS);
/* Counters of the backends in use. An array would take memory for all backends on each CPU. */
SPARSE(BPF_MAP_TYPE_PERCPU_HASH, backend_stats, __u32, struct backend_counters, MAX_BACKENDS);
/* Established flows. Nothing evicts an entry: if the map is full, new flows stay in `opening`. The agent sets the
 * size. */
SPARSE(BPF_MAP_TYPE_HASH, flows, struct tuple, struct flow, 262144);
/* Flows that are not established yet, and closed ones. A flood of new or short flows evicts only entries of this
 * map. */
MAP(BPF_MAP_TYPE_LRU_HASH, opening, struct tuple, struct flow, 65536);
/* The published ports and the tunnel's UDP port, one bit each: first those of TCP, then those of UDP. Most packets are for
 * none of them, and cost no more than this lookup. */
#define PORT_WORDS 1024
MAP(BPF_MAP_TYPE_ARRAY, published, __u32, __u64, 2 * PORT_WORDS);
/* The published ports that Swarm's own mesh serves too, in the same form. */
MAP(BPF_MAP_TYPE_ARRAY, shared_ports, __u32, __u64, 2 * PORT_WORDS);
/* The flows at published ports that belong to the kernel, with the time of their last packet (foreign.h). */
MAP(BPF_MAP_TYPE_LRU_HASH, foreign, struct tuple, __u64, 8192);
/* The properties of the links on which clients' packets arrive, by their index. Links without any are missing. */
SPARSE(BPF_MAP_TYPE_HASH, cards, __u32, __u32, 4096);
/* The address behind the gate that stands for each of the node's own, and the other way round. */
SPARSE(BPF_MAP_TYPE_HASH, gate_of, struct address, struct address, 256);
SPARSE(BPF_MAP_TYPE_HASH, own_of, struct address, struct address, 256);
/* The last time, as in `since` of a backend, that a task accepted a connection that the kernel carries, unless
 * it has refused one since. */
MAP(BPF_MAP_TYPE_LRU_HASH, listeners, struct listener, __u32, 4096);
/* The nodes that have returned a probe (proof.h), by their label in host order. */
SPARSE(BPF_MAP_TYPE_HASH, proven, __u32, __u32, 4096);
/* A backend that has not answered a client, by the label of its node. The agent empties the map, and probes these nodes. */
MAP(BPF_MAP_TYPE_HASH, suspects, __u32, __u32, 64);
/* The last step of each test of a port. The agent removes old entries. */
SPARSE(BPF_MAP_TYPE_HASH, tested, struct tested_key, struct tested, 4096);
/* The number of flows that began in the present slice of 2^28 ns (0.27 s), and in the one before. */
struct pace {
	__u64 slice;
	__u32 flows, before;
	__u32 calm; /* more flows than this in a slice are a flood; the agent sets the number */
	__u32 asked; /* the number of backends that this slice's searches ask at most */
};
MAP(BPF_MAP_TYPE_ARRAY, pace, __u32, struct pace, 1);
/* A number of events in the present slice, and in the one before. */
struct rate {
	__u32 slice, now, before;
};
/* The new flows of each frontend, by its id modulo FLOW_RATES. Beyond that number, frontends share their rates. */
#define FLOW_RATES 4096
MAP(BPF_MAP_TYPE_ARRAY, flow_rates, __u32, struct rate, FLOW_RATES);
/* The number of frontends with new flows. */
MAP(BPF_MAP_TYPE_ARRAY, busy_frontends, __u32, struct rate, 1);
/* The last slice in which a frontend was in flood mode, by its id. The agent removes old entries. */
MAP(BPF_MAP_TYPE_HASH, floods, __u32, __u32, 64);
struct flood_entry {
	struct tuple key;
	__u64 created;
};
/* The last FLOODED entries, as a ring of half the size of `opening`, and the next place in it. */
MAP(BPF_MAP_TYPE_ARRAY, flood_ring, __u32, struct flood_entry, 32768);
MAP(BPF_MAP_TYPE_ARRAY, flood_cursor, __u32, __u32, 1);
/* The recent clients of published ports, their limits by the frontend's id, and the numbers of refusals. */
MAP(BPF_MAP_TYPE_LRU_HASH, clients, struct client_key, struct client, 16384);
SPARSE(BPF_MAP_TYPE_HASH, client_limits, __u32, struct limits, 8192);
SPARSE(BPF_MAP_TYPE_HASH, refusals, struct refusal_key, __u64, 4096);
/* The holds by the frontend's id, and their clients. */
SPARSE(BPF_MAP_TYPE_HASH, holds, __u32, struct hold, 8192);
SPARSE(BPF_MAP_TYPE_HASH, open_ports, __u32, struct open_ports, 8192);
SPARSE(BPF_MAP_TYPE_HASH, held_syns, struct tuple, struct held_syn, 4 * MAX_HELD_OF_CLIENT);
MAP(BPF_MAP_TYPE_ARRAY, held_counts, __u32, struct held_counts, 1);
/* The end of each ban. The list's number is the IP version. The longest prefix decides, and exempt ones have the end 0. */
SPARSE(BPF_MAP_TYPE_LPM_TRIE, bans, struct allow_key, __u64, 262144);
/* The clients on block lists, with the same keys. Exempt clients split a range into several. */
SPARSE(BPF_MAP_TYPE_LPM_TRIE, block_lists, struct allow_key, __u32, 524288);
/* The node's own addresses. OWN_RESOLVER marks those where the node's DNS server answers. */
#define OWN 1
#define OWN_RESOLVER 2
MAP(BPF_MAP_TYPE_HASH, own, struct address, __u32, 2048);
/* A floating address of the cluster. */
struct floating {
	__u32 holder; /* the label of a node that holds it, in host order; 0 is none */
	__u32 flags;
	__u32 link; /* the link that this node shares with the holder; 0 is none, or this node is a holder */
	__u8 macs[12]; /* of the holder and of this node on that link */
};
/* Published ports answer there although the node may not have the address, because it has just moved or is about to. */
#define FLOATING_ANSWERS 1
/* Only the ports that name the address answer there. */
#define FLOATING_EXCLUSIVE 2
SPARSE(BPF_MAP_TYPE_HASH, floating, struct address, struct floating, 256);
/* The other nodes with the fast path, by their label in host order. PEER_AWAY marks those that do not answer. */
#define PEER 1
#define PEER_AWAY 2
MAP(BPF_MAP_TYPE_HASH, peers, __u32, __u32, 4096);
/* The way to a node by its label, and its label by the source address of its VXLAN packets. */
SPARSE(BPF_MAP_TYPE_HASH, ways, __u32, struct way, 4096);
SPARSE(BPF_MAP_TYPE_HASH, labels, __u32, __u32, 8192);
SPARSE(BPF_MAP_TYPE_HASH, tasks, struct address, struct task, 16384);
MAP(BPF_MAP_TYPE_PERCPU_ARRAY, counters, __u32, __u64, 64);
MAP(BPF_MAP_TYPE_PERCPU_ARRAY, connect_times, __u32, struct connect_times, 1);
/* The clients on lists. The value is the IP version of the prefix, 4 or 6, because a short IPv6 prefix can
 * contain mapped IPv4 addresses. */
SPARSE(BPF_MAP_TYPE_LPM_TRIE, allowed, struct allow_key, __u32, 4194304);
SPARSE(BPF_MAP_TYPE_LPM_TRIE, ranges, struct range_key, __u32, 262144);
SPARSE(BPF_MAP_TYPE_HASH, backend_labels, __u32, struct backend_label, MAX_BACKENDS);
SPARSE(BPF_MAP_TYPE_HASH, frontend_labels, __u32, struct frontend_label, MAX_FRONTENDS);
/* The DNS server, its clients by their IPv4 address, and the virtual address of each name. */
#define MAX_NAME_CLIENTS 4096
#define MAX_NAMES 65536
MAP(BPF_MAP_TYPE_ARRAY, name_server, __u32, struct name_server, 1);
SPARSE(BPF_MAP_TYPE_HASH, name_clients, __be32, struct name_client, MAX_NAME_CLIENTS);
SPARSE(BPF_MAP_TYPE_HASH, names, struct name_key, __be32, MAX_NAMES);

/* Returns true if a TCP or UDP port is in a map with one bit for each. */
static __always_inline int has_port(void *map, __u8 proto, __be16 port)
{
	__u32 number = ntohs(port), word = number / 64 + (proto == IPPROTO_UDP ? PORT_WORDS : 0);
	__u64 *ports = bpf_map_lookup_elem(map, &word);
	return !ports || *ports >> (number & 63) & 1;
}

static __always_inline int is_published(__u8 proto, __be16 port)
{
	return has_port(&published, proto, port);
}
