//! Admission to a cluster, with a shared key and with a key for each node, and the switch of encryption.

mod encryption;
mod identity;
mod shared_key;
