//! One probe of a health check.
//!
//! An HTTP probe reads only status lines. Unlike an HTTP client, it therefore accepts the scripts that serve as health
//! endpoints, which answer before the request, or send no empty line.

use std::{io, net::SocketAddr, time::Duration};

use portolan_model::{HealthProbe, ProxyProtocol};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy, sink},
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};

/// The limits for reading: up to the final status line, and after it.
const MAX_HEAD_BYTES: u64 = 16 << 10;
const MAX_REST_BYTES: u64 = 1 << 20;

/// The wait for the text of an error.
const BODY_TIMEOUT: Duration = Duration::from_millis(50);
/// The type of a TLS record with an alert, and the major version (RFC 8446, section 5.1).
const TLS_ALERT: [u8; 2] = [21, 3];
const EXPECTS_TLS: &str = "the port expects TLS, and the check sends plain HTTP; check a port without TLS, or use a TCP check";

/// The connection of a probe that has its result.
#[derive(Default)]
pub(super) struct UnreadResponse(Option<TcpStream>);

impl UnreadResponse {
    /// Reads the rest of the response. Closing before its end would reset the connection, and the server would log that.
    pub(super) async fn drain(self, until: Instant) {
        if let Some(stream) = self.0 {
            drop(timeout_at(until, copy(&mut stream.take(MAX_REST_BYTES), &mut sink())).await);
        }
    }
}

/// Probes a task. Returns the reason for the user if it does not answer as configured.
pub(super) async fn probe(
    address: SocketAddr,
    probe: &HealthProbe,
    proxy_protocol: Option<ProxyProtocol>,
    limit: Duration,
) -> (Result<(), String>, UnreadResponse) {
    let mut rest = UnreadResponse::default();
    let exchange = async {
        let stream = TcpStream::connect(address).await?;
        let HealthProbe::Http { path, status, host, .. } = probe else { return Ok(()) };
        let (stream, host) =
            (rest.0.insert(stream), host.clone().unwrap_or_else(|| address.to_string()));
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: portolan\r\nConnection: close\r\n\r\n"
        );
        stream
            .write_all(
                &[proxy_protocol.map_or(&[][..], own_connection), request.as_bytes()].concat(),
            )
            .await?;
        let mut response = BufReader::new(stream.take(MAX_HEAD_BYTES));
        if response.fill_buf().await?.starts_with(&TLS_ALERT) {
            return Err(io::Error::other(EXPECTS_TLS));
        }
        let found = final_status(&mut response, *status).await?;
        if found == *status || *status == 0 && (200..400).contains(&found) {
            return Ok(());
        }
        if found == 400 && asks_for_tls(response).await {
            return Err(io::Error::other(EXPECTS_TLS));
        }
        Err(io::Error::other(format!("GET {path} with Host {host} returned status {found}")))
    };
    let result = timeout(limit, exchange)
        .await
        .unwrap_or_else(|_| Err(io::Error::other(format!("no answer within {limit:?}"))));
    (result.map_err(|error| format!("port {}: {error}", address.port())), rest)
}

/// Returns true if the rest of a response with the status 400 is that of nginx, Apache or Go at a port for HTTPS.
async fn asks_for_tls(response: impl AsyncBufRead + Unpin) -> bool {
    let mut rest = Vec::new();
    drop(timeout(BODY_TIMEOUT, response.take(2048).read_to_end(&mut rest)).await);
    let rest = String::from_utf8_lossy(&rest);
    ["HTTPS port", "HTTPS server", "SSL-enabled", "requires TLS"].iter().any(|it| rest.contains(it))
}

/// Skips interim responses, such as 103 (RFC 9110, section 15.2), unless the check expects one.
async fn final_status(response: impl AsyncBufRead + Unpin, expected: u16) -> io::Result<u16> {
    let mut lines = response.split(b'\n');
    loop {
        let line = lines.next_segment().await?.ok_or_else(|| {
            io::Error::other(
                "the connection closed without a response, as it would on a port that expects TLS",
            )
        })?;
        let status =
            status_of(&line).ok_or_else(|| io::Error::other("the response is not HTTP/1"))?;
        if status >= 200 || status == 101 || status == expected {
            return Ok(status);
        }
        while lines.next_segment().await?.is_some_and(|header| !header.trim_ascii().is_empty()) {}
    }
}

fn status_of(line: &[u8]) -> Option<u16> {
    String::from_utf8_lossy(line).strip_prefix("HTTP/1.")?.split(' ').nth(1)?.trim().parse().ok()
}

/// Returns the header of a connection that is not made for a client: UNKNOWN in version 1, LOCAL in
/// version 2. See <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>, section 2.
fn own_connection(version: ProxyProtocol) -> &'static [u8] {
    match version {
        ProxyProtocol::V1 => b"PROXY UNKNOWN\r\n",
        ProxyProtocol::V2 => b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_final_status_counts() {
        for (response, expected, status) in [
            ("HTTP/1.1 204 No Content\r\n\r\n", 0, Some(204)),
            ("HTTP/1.0 503", 0, Some(503)),
            ("HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 200 OK\r\n", 0, Some(200)),
            ("HTTP/1.1 103 Early Hints\r\n\r\n", 103, Some(103)),
            ("HTTP/1.1 103 Early Hints\r\n\r\n", 0, None),
            ("SSH-2.0-x\r\n", 0, None),
        ] {
            assert_eq!(
                final_status(response.as_bytes(), expected).await.ok(),
                status,
                "{response}"
            );
        }
    }

    #[tokio::test]
    async fn a_port_that_expects_tls_is_named() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = HealthProbe::Http { port: 0, path: "/".into(), status: 0, host: None };
        let of_go =
            b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
        for answer in [&of_go[..], &[21, 3, 1, 0, 2, 2, 70]] {
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_buf(&mut Vec::with_capacity(256)).await.unwrap();
                stream.write_all(answer).await.unwrap();
            };
            let asked =
                probe(listener.local_addr().unwrap(), &check, None, Duration::from_secs(30));
            let ((result, _), ()) = tokio::join!(asked, server);
            assert!(result.unwrap_err().ends_with(EXPECTS_TLS));
        }
    }

    #[tokio::test]
    async fn a_probe_sends_its_host_names_the_status_and_lets_the_server_finish() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = HealthProbe::Http {
            port: 0,
            path: "/".into(),
            status: 0,
            host: Some("shop.example".into()),
        };
        let server = async {
            let (mut stream, mut request) =
                (listener.accept().await.unwrap().0, Vec::with_capacity(256));
            stream.read_buf(&mut request).await.unwrap();
            assert!(String::from_utf8(request).unwrap().contains("\r\nHost: shop.example\r\n"));
            stream
                .write_all(&[b"HTTP/1.1 400 No\r\n\r\n", &vec![b'x'; 100_000][..]].concat())
                .await
                .unwrap();
            stream.shutdown().await.unwrap();
            assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        };
        let client = async {
            let limit = Duration::from_secs(30);
            let (result, rest) = probe(listener.local_addr().unwrap(), &check, None, limit).await;
            assert!(
                result.unwrap_err().ends_with("GET / with Host shop.example returned status 400")
            );
            rest.drain(Instant::now() + limit).await;
        };
        tokio::join!(server, client);
    }
}
