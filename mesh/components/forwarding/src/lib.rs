//! Everything that changes the kernel: the overlay, the planes, floating addresses and the firewall's exceptions.

#[path = "../../base/src/bpf_fs.rs"]
mod bpf_fs;
#[path = "../../service_map/src/kernel.rs"]
pub(super) mod calls;
#[path = "../../base/src/cgroup.rs"]
mod cgroup;
#[path = "connections.rs"]
pub(super) mod connections;
#[path = "../../encryption/src/docker_overlays.rs"]
pub(super) mod docker_overlays;
#[path = "docker_vips.rs"]
pub(super) mod docker_vips;
#[path = "fast_path.rs"]
pub(super) mod fast_path;
#[path = "firewall.rs"]
pub(super) mod firewall;
#[path = "../../floating/src/lib.rs"]
pub(super) mod floating;
#[path = "gate.rs"]
pub(super) mod gate;
#[path = "../../policy/src/enforcer.rs"]
pub(super) mod guards;
#[path = "installation.rs"]
pub(super) mod installation;
#[path = "ipvs.rs"]
mod ipvs;
#[path = "../../base/src/link_changes.rs"]
pub(super) mod link_changes;
#[path = "mailbox.rs"]
mod mailbox;
#[path = "overlay.rs"]
pub(super) mod overlay;
#[path = "../../sandboxes/src/inventory.rs"]
pub(super) mod places;
#[path = "planes.rs"]
pub(super) mod planes;
#[path = "../../sandboxes/src/docker.rs"]
mod sandboxes;
#[path = "stamps.rs"]
mod stamps;
