//! Resolves the names of the members to join. Names are tried until each has an address, because a
//! node may start before its resolver.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use portolan_config::Seed;
use portolan_gossip::Gossip;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The timeout of a DNS look-up.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The wait before another attempt to resolve the remaining names.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns the addresses of the members to join, and the names that do not resolve yet.
pub(crate) async fn look_up(seeds: &[Seed]) -> (BTreeSet<SocketAddr>, Vec<(String, u16)>) {
    let (mut found, mut missing) = (BTreeSet::new(), Vec::new());
    for seed in seeds {
        match seed {
            Seed::Address(address) => drop(found.insert(*address)),
            Seed::Name(name, port) => match addresses(name, *port).await {
                Ok(addresses) => found.extend(addresses),
                Err(error) => {
                    tracing::warn!(
                        name,
                        error,
                        "cannot resolve the name of a node to join; trying again"
                    );
                    missing.push((name.clone(), *port));
                }
            },
        }
    }
    (found, missing)
}

/// Resolves the remaining names, and joins each member when its name resolves.
pub(crate) async fn follow(
    gossip: Gossip,
    mut missing: Vec<(String, u16)>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    while !missing.is_empty() {
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            () = tokio::time::sleep(RETRY_DELAY) => {}
        }
        let mut still = Vec::new();
        for (name, port) in missing {
            match addresses(&name, port).await {
                Ok(addresses) => {
                    tracing::info!(name, ?addresses, "resolved the name of a node to join");
                    gossip.join(addresses);
                }
                Err(_) => still.push((name, port)),
            }
        }
        missing = still;
    }
    ends.cancelled().await;
    Ok(())
}

async fn addresses(name: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    match timeout(LOOKUP_TIMEOUT, portolan_dns::look_up(name)).await {
        Ok(found) => Ok(found?.into_iter().map(|ip| SocketAddr::new(ip, port)).collect()),
        Err(_) => Err(format!("no answer within {} s", LOOKUP_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unresolved_names_do_not_delay_the_others() {
        let named = |name: &str| Seed::Name(name.to_owned(), 7946);
        let address = "10.0.0.5:7946".parse().unwrap();
        let seeds = [named("localhost"), Seed::Address(address), named("no-such-name.invalid")];
        let (found, missing) = look_up(&seeds).await;
        assert!(found.contains(&address));
        assert!(found.iter().any(|seed| seed.ip().is_loopback()), "{found:?}");
        assert_eq!(missing, [("no-such-name.invalid".to_owned(), 7946)]);
    }
}
