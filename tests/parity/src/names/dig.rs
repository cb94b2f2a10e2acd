//! Sends many DNS queries from a container with one run of `dig`.

use std::net::IpAddr;

use anyhow::{Context, Result};

use crate::container::Container;

/// The status of a query that timed out.
pub(crate) const NO_RESPONSE: &str = "no response";

#[derive(Debug, Clone, Copy)]
pub(super) enum Transport {
    /// UDP without EDNS, so a response has at most 512 bytes.
    Udp,
    Edns,
    Tcp,
}

#[derive(Debug, Clone)]
pub(super) struct Query {
    /// The name as the report shows it.
    pub(super) title: String,
    name: String,
    pub(super) kind: &'static str,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Response {
    /// The response code, or [`NO_RESPONSE`].
    pub(super) status: String,
    pub(super) is_truncated: bool,
    /// The type and the data of each record in the answer section.
    pub(super) records: Vec<(String, String)>,
}

impl Transport {
    pub(super) const ALL: [Self; 3] = [Self::Udp, Self::Edns, Self::Tcp];

    fn option(self) -> &'static str {
        match self {
            Self::Udp => "+noedns",
            Self::Edns => "+bufsize=1232",
            Self::Tcp => "+tcp",
        }
    }
}

impl Query {
    pub(super) fn new(title: &str, name: &str, kind: &'static str) -> Self {
        Self { title: title.to_owned(), name: name.to_owned(), kind }
    }

    /// Returns the question as `dig` reads and prints it.
    fn text(&self) -> String {
        format!("{}. IN {}", self.name, self.kind)
    }
}

/// Asks the first server in a container's `resolv.conf`, and returns the responses in the queries' order.
pub(super) fn ask(
    from: &Container,
    transport: Transport,
    queries: &[Query],
) -> Result<Vec<Response>> {
    // Without a name, `dig` would ask for the root zone.
    if queries.is_empty() {
        return Ok(Vec::new());
    }
    let settings = from.read("/etc/resolv.conf")?;
    let server = settings.lines().find_map(|line| line.strip_prefix("nameserver "));
    let server = server.with_context(|| format!("{} has no DNS server", from.name))?;

    let questions: Vec<String> = queries.iter().map(Query::text).collect();
    let options = "+ignore +nocookie +tries=1 +noall +comments +question +answer";
    let command = format!("dig -r @{server} {} {options}", transport.option());
    // `dig` exits with 9 if a query got no response.
    let printed = from.netns().sh(&format!("{command} {} || [ $? = 9 ]", questions.join(" ")))?;
    Ok(questions.iter().map(|question| find(&printed, question)).collect())
}

/// Returns the name of an IPv4 address's PTR record.
pub(super) fn reverse_name(address: IpAddr) -> Option<String> {
    let IpAddr::V4(address) = address else { return None };
    let octets = address.octets().into_iter().rev();
    Some(octets.map(|octet| format!("{octet}.")).collect::<String>() + "in-addr.arpa")
}

/// Finds the response to a question in `dig`'s output.
fn find(printed: &str, question: &str) -> Response {
    let is_question = |line: &str| {
        line.strip_prefix(';').is_some_and(|it| it.split_whitespace().eq(question.split(' ')))
    };
    let mut blocks = printed.split(", status: ").skip(1);
    let Some(block) = blocks.find(|block| block.lines().any(is_question)) else {
        return Response { status: NO_RESPONSE.to_owned(), ..Response::default() };
    };

    let flags = block.lines().find_map(|line| line.strip_prefix(";; flags:")?.split(';').next());
    let records = block.lines().skip(1).filter(|line| !line.starts_with(';')).filter_map(|line| {
        // The name, the TTL and the class come first.
        let mut fields = line.split_whitespace().skip(3);
        Some((fields.next()?.to_owned(), fields.collect::<Vec<_>>().join(" ")))
    });
    Response {
        status: block.split(',').next().unwrap_or_default().to_owned(),
        is_truncated: flags.is_some_and(|flags| flags.contains("tc")),
        records: records.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRINTED: &str = "\
;; ->>HEADER<<- opcode: QUERY, status: NOERROR, id: 1
;; flags: qr tc rd; QUERY: 1, ANSWER: 1, AUTHORITY: 0, ADDITIONAL: 0
;web.\t\tIN\tMX
web.\t\t5\tIN\tMX\t10 mail.test.
;; communications error to 127.0.0.11#53: timed out
;; ->>HEADER<<- opcode: QUERY, status: NXDOMAIN, id: 2
;; flags: qr rd; QUERY: 1, ANSWER: 0, AUTHORITY: 0, ADDITIONAL: 0
;WEB.\t\tIN\tMX
";

    #[test]
    fn each_question_gets_its_own_response() {
        let records = vec![("MX".to_owned(), "10 mail.test.".to_owned())];
        let expected = Response { status: "NOERROR".to_owned(), is_truncated: true, records };
        assert_eq!(find(PRINTED, "web. IN MX"), expected);

        let denial = Response { status: "NXDOMAIN".to_owned(), ..Response::default() };
        assert_eq!(find(PRINTED, "WEB. IN MX"), denial);
        assert_eq!(find(PRINTED, "web. IN A").status, NO_RESPONSE);
    }
}
