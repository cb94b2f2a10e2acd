//! The commands that ban clients, lift bans and list them.

use clap::Args;
use ipnetwork::IpNetwork;
use portolan_api::{AddBans, BanRow, BansChanged, LiftBans, range_text};
use portolan_command::{
    client::Client,
    failure::Failure,
    options::Listing,
    output::{complain, show},
    table::{Table, count, duration, shorten},
};

#[derive(Debug, Args)]
pub(crate) struct BanArgs {
    /// An IPv4 or IPv6 address, or a range such as 198.51.100.0/24
    #[arg(required = true, value_name = "ADDRESS|RANGE", value_parser = range)]
    ranges: Vec<IpNetwork>,
    /// The duration, such as 90s, 1h30m or 7d, or `forever`
    #[arg(long = "for", value_name = "TIME", default_value = "1d", value_parser = seconds)]
    time: Seconds,
    /// A note that `portolan bans` shows
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Keep this ban apart from other bans of the address, under the name of a fail2ban jail on this node
    #[arg(long, value_name = "NAME")]
    jail: Option<String>,
    /// Accept a range wider than /16, or /32 for IPv6, and an address in a network of the Swarm
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    listing: Listing,
}

#[derive(Debug, Args)]
pub(crate) struct UnbanArgs {
    /// An address or range from `portolan bans`
    #[arg(required = true, value_name = "ADDRESS|RANGE", value_parser = range)]
    ranges: Vec<IpNetwork>,
    /// Lift only the ban of this jail on this node, and succeed if it has ended already
    #[arg(long, value_name = "NAME")]
    jail: Option<String>,
    #[command(flatten)]
    listing: Listing,
}

/// A duration; `None` is forever.
type Seconds = Option<u32>;

pub(crate) async fn ban(client: &Client, args: BanArgs) -> Result<(), Failure> {
    let BanArgs { ranges, time, reason, jail, force, listing } = args;
    let request = AddBans { ranges, for_s: time, reason: reason.unwrap_or_default(), jail, force };
    let changed: BansChanged = client.post("/v1/bans", &request).await?;
    let time =
        time.map_or("forever".to_owned(), |seconds| format!("for {}", duration(seconds.into())));
    report(listing, &changed, &format!("banned {} {time}", named(&changed.bans)))
}

pub(crate) async fn unban(client: &Client, args: UnbanArgs) -> Result<(), Failure> {
    let request = LiftBans { ranges: args.ranges, jail: args.jail };
    let changed: BansChanged = client.post("/v1/bans/lift", &request).await?;
    if !changed.remaining.is_empty() {
        complain(&[format!("warning: other bans remain for {}", named(&changed.remaining))]);
    }
    match (changed.bans.is_empty(), request.jail) {
        (false, _) => report(args.listing, &changed, &format!("unbanned {}", named(&changed.bans))),
        (true, Some(_)) => {
            show(args.listing.format, &changed, |_| "the jail has no such ban\n".to_owned())
        }
        (true, None) => Err(Failure::failed(
            "there is no such ban; write the address or range as `portolan bans` lists it",
        )),
    }
}

pub(crate) async fn list(client: &Client, Listing { format }: Listing) -> Result<(), Failure> {
    let rows: Vec<BanRow> = client.get("/v1/bans").await?;
    show(format, &rows, |rows| table(rows))
}

pub(crate) fn table(rows: &[BanRow]) -> String {
    let mut table = Table::new(["CLIENT", "ENDS IN", "ADDED BY", "JAIL", "REASON"]);
    for BanRow { ban, left_s } in rows {
        let left = left_s.map_or("never".to_owned(), duration);
        table.row([
            range_text(ban.range),
            left,
            ban.node.clone(),
            ban.jail.clone().unwrap_or_default(),
            ban.reason.clone(),
        ]);
    }
    table.render()
}

/// Prints a change. Fails if no node has confirmed it.
fn report(listing: Listing, changed: &BansChanged, done: &str) -> Result<(), Failure> {
    let (confirmed, all) =
        (changed.confirmed.len(), changed.confirmed.len() + changed.unconfirmed.len());
    show(listing.format, changed, |_| {
        format!("{done}; {confirmed} of {} confirmed\n", count(all, "node"))
    })?;
    complain(
        &changed
            .unconfirmed
            .iter()
            .map(|it| format!("warning: not confirmed: {}", it.reason))
            .collect::<Vec<_>>(),
    );
    if confirmed == 0 { Err(Failure::Failed(Vec::new())) } else { Ok(()) }
}

fn named(rows: &[BanRow]) -> String {
    let mut names: Vec<String> = rows.iter().map(|row| range_text(row.ban.range)).collect();
    names.dedup();
    shorten(&names, 3)
}

fn range(text: &str) -> Result<IpNetwork, String> {
    // A server that listens on `[::]` logs IPv4 clients in their mapped form.
    if let Ok(ip) = text.parse::<std::net::IpAddr>() {
        return Ok(ip.to_canonical().into());
    }
    let range: IpNetwork = text
        .parse()
        .map_err(|_| "write an address such as 198.51.100.7, or a range such as 198.51.100.0/24")?;
    if range.ip() == range.network() {
        Ok(range)
    } else {
        Err(format!(
            "a range starts with its first address; write {}/{}",
            range.network(),
            range.prefix()
        ))
    }
}

/// Parses a duration. Unlike the durations of Compose, it may have days and last for years.
fn seconds(text: &str) -> Result<Seconds, &'static str> {
    if text == "forever" {
        return Ok(None);
    }
    let total = text.split_inclusive(char::is_alphabetic).try_fold(0_u32, |total, part| {
        let mut units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)].into_iter();
        let (number, unit) =
            units.find_map(|(name, unit)| Some((part.strip_suffix(name)?, unit)))?;
        total.checked_add(number.parse::<u32>().ok()?.checked_mul(unit)?)
    });
    total
        .filter(|total| *total > 0)
        .map(Some)
        .ok_or("write whole numbers with the units s, m, h or d, such as 1h30m, or `forever`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_ranges_are_parsed() {
        assert_eq!(
            ["1h30m", "365d", "forever"].map(seconds),
            [Ok(Some(5400)), Ok(Some(31_536_000)), Ok(None)]
        );
        for wrong in ["", "0s", "60", "-1s", "500ms", "1.5h", "99999999d", "1é"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
        assert_eq!(range("::ffff:192.0.2.1"), range("192.0.2.1/32"));
        assert!(range("192.0.2.1/24").unwrap_err().ends_with("192.0.2.0/24"));
    }
}
