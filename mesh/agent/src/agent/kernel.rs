//! Everything that changes the kernel: the overlay, the planes, floating addresses and the firewall's exceptions.

mod bpf_fs;
pub(super) mod calls;
mod cgroup;
pub(super) mod connections;
pub(super) mod docker_overlays;
pub(super) mod docker_vips;
pub(super) mod fast_path;
pub(super) mod firewall;
pub(super) mod floating;
pub(super) mod gate;
pub(super) mod guards;
pub(super) mod installation;
mod ipvs;
pub(super) mod link_changes;
mod mailbox;
pub(super) mod overlay;
pub(super) mod places;
pub(super) mod planes;
mod sandboxes;
mod stamps;
