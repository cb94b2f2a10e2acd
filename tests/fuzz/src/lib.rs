//! The fuzz targets, as functions that panic if an input shows a fault.
//!
//! A test gives each target its seeds. The program in `libfuzzer` searches for further inputs.

#![expect(clippy::unwrap_used, reason = "a panic is how a target reports a fault")]

mod docker_json;
mod firewall_rules;
mod identity;
mod record;
mod rules;
mod stack_file;

/// A function that takes any input.
pub type Target = fn(&[u8]);

/// All targets. Each name is that of a directory in `seeds`.
pub const TARGETS: [(&str, Target); 9] = [
    ("config", |data| drop(portolan_config::parse_toml(text(data), "portolan.toml"))),
    ("dns_query", portolan_dns::fuzz_query),
    ("docker_json", docker_json::run),
    ("firewall_rules", firewall_rules::run),
    ("gossip_packet", portolan_gossip::fuzz_datagram),
    ("identity", identity::run),
    ("record", record::run),
    ("rules", |data| rules::run(text(data))),
    ("stack_file", |data| stack_file::run(text(data))),
];

/// Returns the input up to its first byte that is not UTF-8.
fn text(data: &[u8]) -> &str {
    data.utf8_chunks().next().map_or("", |chunk| chunk.valid())
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    #[test]
    fn each_target_takes_its_seeds_whole_and_cut_short() {
        let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
        assert_eq!(
            fs::read_dir(&all).unwrap().count(),
            TARGETS.len(),
            "each target has one directory"
        );
        for (name, target) in TARGETS {
            let seeds: Vec<_> =
                fs::read_dir(all.join(name)).unwrap().map(|seed| seed.unwrap().path()).collect();
            assert!(!seeds.is_empty(), "{name} has no seed");
            for path in seeds {
                println!("{}", path.display());
                let seed = fs::read(path).unwrap();
                (0..=16).for_each(|sixteenths| target(&seed[..seed.len() * sixteenths / 16]));
            }
        }
    }
}
