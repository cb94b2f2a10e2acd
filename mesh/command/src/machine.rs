//! Answers the configuration's questions about the machine.

use std::{fs, io, net::IpAddr, os::unix::fs::PermissionsExt, path::Path};

use portolan_config::Machine;
use rustix::time::{ClockId, clock_gettime};

use crate::connection::runtime;

/// The machine that this process runs on.
#[derive(Debug, Clone, Copy, Default)]
pub struct ThisMachine {
    /// Waits for a moment until the network may be up. With `None`, a machine without an address is
    /// an error.
    pub wait: Option<fn()>,
}

impl Machine for ThisMachine {
    fn host_name(&self) -> Option<String> {
        nix::unistd::gethostname().ok()?.into_string().ok()
    }

    fn addresses(&self) -> Vec<(String, IpAddr)> {
        portolan_overlay::outside_addresses().unwrap_or_default()
    }

    fn awaits_network(&self) -> bool {
        self.wait.inspect(|wait| wait()).is_some()
    }

    fn has_just_booted(&self) -> bool {
        clock_gettime(ClockId::Boottime).tv_sec < 60
    }

    fn swarm_address(&self, engine: &Path) -> Option<IpAddr> {
        // The configuration is needed before the agent's runtime exists, so this call has its own.
        runtime().ok()?.block_on(portolan_docker::own_swarm(engine)).ok()??.address
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn read(&self, file: &Path) -> io::Result<(String, u32)> {
        let mode = fs::metadata(file)?.permissions().mode();
        Ok((fs::read_to_string(file)?, mode))
    }
}

#[cfg(test)]
mod tests {
    use portolan_config::{parse_toml, resolve};

    use super::*;

    #[test]
    fn a_key_file_in_utf_16_is_to_be_saved_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, b"\xff\xfea\0b\0").unwrap();
        let text = format!("docker = 'off'\nkey_file = '{}'", file.path().display());
        let found = resolve([parse_toml(&text, "p.toml")], &ThisMachine::default());
        assert!(format!("{found:?}").contains("save it as UTF-8"), "{found:?}");
    }
}
