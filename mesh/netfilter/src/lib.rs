//! All I/O with nftables and iptables. No other crate runs their programs.
//!
//! - A [`Table`] is one of Portolan's own tables, and a [`Definition`] is its contents. The [`Keeper`] restores the tables
//!   that another program has changed.
//! - [`Exceptions`] and [`UserChain`] are Portolan's rules in the chains of other programs.
//! - A [`Watch`] lists the node's rules once for each change. A [`Reader`] follows them in the background.
//!
//! Everything works in the network namespace of the calling thread, and blocks.
//!
//! This crate does not know what the rules say. Their texts stay with their subjects, and `portolan_firewall` evaluates
//! the rules of other programs.

mod chains;
mod definition;
mod fingerprint;
mod firewalld;
mod legacy_tables;
mod listing;
mod netlink;
mod nft;
mod run;
mod syntax;
mod table;
mod watch;

pub use crate::{
    chains::{docker_user::UserChain, exceptions::Exceptions},
    definition::{Chain, Definition, MAX_SHORT_SET, Object, Set},
    fingerprint::fingerprint,
    firewalld::{FIREWALLD_TABLE, UNLOCK_FIREWALLD, is_firewalld_locked},
    listing::{ListedRange, list_chains, list_ranges, parse_chains},
    netlink::{
        SetChange, comments, counters,
        maps::{MapElement, MapReader},
    },
    nft::{
        BLOCK_LISTS_TABLE, RELAY_TABLE, apply, check, has_nft_of_node, libraries_of_nft,
        remove_own_tables,
    },
    run::Error,
    syntax::{list, removal},
    table::{Desired, Patch, Table, keeper::Keeper},
    watch::{Reader, Watch, reading::Reading},
};
