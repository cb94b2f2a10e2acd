//! Gives the kernel's ciphers the drivers that an ordinary machine has, and checks that it uses them.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};

/// The cipher of Docker's `--opt encrypted`, as `/proc/crypto` names it.
pub(crate) const IPSEC: &[&str] = &["rfc4106(gcm(aes))"];
/// The ciphers of WireGuard. In Linux 6.12, the modules that accelerate them also register these names.
pub(crate) const WIREGUARD: &[&str] = &["chacha20", "poly1305"];

/// Loads the modules for this CPU's features, as udev does. The virtual machines have no udev.
pub(crate) fn load_drivers() -> Result<()> {
    let alias = fs::read_to_string("/sys/devices/system/cpu/modalias")?;
    // Some modules refuse an emulated CPU, so the exit code says nothing. `require_accelerated` judges the result.
    Command::new("modprobe").args(["-q", alias.trim()]).output().context("run modprobe")?;
    Ok(())
}

/// Fails if one of the ciphers has only its generic driver. The kernel lists a cipher once it is in use.
pub(crate) fn require_accelerated(ciphers: &[&str]) -> Result<()> {
    let listing = fs::read_to_string("/proc/crypto")?;
    for cipher in ciphers {
        eprintln!("The cipher {cipher} has the driver {}.", accelerated_driver(&listing, cipher)?);
    }
    Ok(())
}

fn accelerated_driver<'a>(listing: &'a str, cipher: &str) -> Result<&'a str> {
    let entries = listing.split("\n\n").filter(|entry| field(entry, "name") == Some(cipher));
    let preferred = entries.max_by_key(|entry| field(entry, "priority")?.parse::<u32>().ok());
    let driver = preferred
        .and_then(|entry| field(entry, "driver"))
        .with_context(|| format!("/proc/crypto lists no driver for the cipher {cipher}"))?;
    ensure!(
        !driver.contains("-generic") && !driver.contains("-lib"),
        "the cipher {cipher} has only the generic driver {driver}, which would distort the figures; load this CPU's module for it, such as aesni_intel"
    );
    Ok(driver)
}

fn field<'a>(entry: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = entry.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cipher_needs_a_driver_without_generic_parts() {
        let entry = |driver, priority| {
            format!("name     : gcm(aes)\ndriver   : {driver}\npriority : {priority}\n\n")
        };
        let generic = entry("gcm_base(ctr(aes-generic),ghash-clmulni)", 99);
        let both = entry("generic-gcm-aesni", 400) + &generic;
        assert_eq!(accelerated_driver(&both, "gcm(aes)").unwrap(), "generic-gcm-aesni");
        assert!(accelerated_driver(&generic, "gcm(aes)").is_err());
        assert!(accelerated_driver(&both, "chacha20").is_err());
    }
}
