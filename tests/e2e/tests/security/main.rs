//! Admission to a cluster, with a shared key and with a key for each node.

mod identity;
mod shared_key;
