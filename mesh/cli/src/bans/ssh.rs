//! Warns an operator who has banned the machine from which they are logged in.

use std::{fs, net::IpAddr};

use ipnetwork::IpNetwork;
use portolan_api::BanRow;
use portolan_command::client::Client;

/// The number of processes in which the session's variable is looked for. `sudo` removes it, but the shell above has it.
const MAX_ANCESTORS: usize = 16;

/// Returns a warning if new ranges have banned the client of this SSH session.
pub(super) async fn warning(client: &Client, ranges: &[IpNetwork]) -> Option<String> {
    let own = session_client().filter(|ip| ranges.iter().any(|range| range.contains(*ip)))?;
    // Only the agent knows the exemptions. If it does not tell, the warning stays.
    let bans = client.get::<Vec<BanRow>>(&format!("/v1/bans/of?client={own}")).await;
    (!bans.is_ok_and(|bans| bans.is_empty())).then(|| {
        format!(
            "this bans {own}, the address you are logged in from. The node's own SSH stays open; `portolan ban --exempt {own}` lets you \
             reach the published ports"
        )
    })
}

fn session_client() -> Option<IpAddr> {
    let ancestors = std::iter::successors(Some("self".to_owned()), |process| {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        Some(status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().to_owned())
    });
    ancestors.take(MAX_ANCESTORS).find_map(|process| {
        let variables = fs::read(format!("/proc/{process}/environ")).ok()?;
        let mut variables = variables.split(|byte| *byte == 0);
        let value = variables.find_map(|it| it.strip_prefix(b"SSH_CONNECTION="))?;
        let address = str::from_utf8(value).ok()?.split(' ').next()?;
        address.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
    })
}
