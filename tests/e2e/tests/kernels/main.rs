//! Tests that need IPVS, WireGuard or `AppArmor`. `tests/kernels/run` gives each module a virtual machine of its name,
//! except for `ipvs`, which it runs on every kernel.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

mod behind_proxy;
mod between;
mod data_path;
mod encryption;
mod https;
mod install;
mod ipvs;
mod package;
mod swarm;
mod trial;
