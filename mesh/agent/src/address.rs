//! The node's own address. At boot the agent may start before the network is up, and a DHCP server
//! may assign another address at any time.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, UdpSocket},
    time::Duration,
};

use base::LinkChanges;
use portolan_model::Remedy;
use tokio::time::{sleep, timeout};

use crate::systemd::report_waiting;

/// The interval at which the agent looks for the address until it appears.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the address may be missing, for example while its interface is configured
/// again.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Waits until the node has the address.
pub(super) async fn appears(address: IpAddr) {
    if is_here(address) {
        return;
    }
    tracing::warn!(%address, "no interface has this address yet; waiting for it. If the address is wrong, {}", Remedy::ChangeAddress);
    while !is_here(address) {
        report_waiting(&format!("waiting until an interface has the address {address}"));
        sleep(POLL_INTERVAL).await;
    }
    tracing::info!(%address, "the address is now assigned to an interface");
}

/// Waits until the node has lost the address.
pub(super) async fn vanishes(address: IpAddr) -> io::Result<()> {
    let changes = LinkChanges::listen()?;
    let wait_until = async |wanted: bool| {
        while is_here(address) != wanted {
            changes.next().await?;
            // The kernel reports an address before it changes the route by which `bind` decides.
            sleep(POLL_INTERVAL).await;
        }
        io::Result::Ok(())
    };
    loop {
        wait_until(false).await?;
        timeout(GRACE_PERIOD, wait_until(true)).await.unwrap_or(Ok(()))?;
        if !is_here(address) {
            return Ok(());
        }
    }
}

/// Returns false if no interface has the address. Finds out with a bind, because gossip binds by
/// the same rules.
fn is_here(address: IpAddr) -> bool {
    let bound = UdpSocket::bind((address, 0));
    !bound.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}
