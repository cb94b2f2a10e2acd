//! Asks one resolver, and returns its message unchanged.
//!
//! This uses hickory's transports directly. Its `NameServerPool` turns negative answers and error
//! codes into errors, which lose records, and it drops the zone of a link-local address.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::{BoxFuture, FutureExt};
use hickory_server::{
    net::{
        NetError,
        runtime::TokioRuntimeProvider,
        tcp::TcpClientStream,
        udp::UdpClientStream,
        xfer::{DnsExchange, DnsHandle, FirstAnswer, Protocol},
    },
    proto::op::{DnsRequest, DnsResponse, ResponseCode},
    resolver::{ConnectionProvider, PoolContext, config::ConnectionConfig},
};

/// The connections to one resolver. They end when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Client {
    address: SocketAddr,
    /// The time that the resolver has for each message.
    timeout: Duration,
    runtime: TokioRuntimeProvider,
}

impl Client {
    pub(crate) fn new(address: SocketAddr, timeout: Duration) -> Self {
        Self { address, timeout, runtime: TokioRuntimeProvider::new() }
    }

    /// Sends a query. Repeats it without EDNS if the resolver does not know that (RFC 6891, section
    /// 7), and over TCP if the answer is truncated.
    pub(super) async fn ask(self, mut request: DnsRequest) -> Result<DnsResponse, NetError> {
        let mut response = self.send(Protocol::Udp, &request).await?;
        let is_rejected =
            matches!(response.metadata.response_code, ResponseCode::FormErr | ResponseCode::NotImp);
        if is_rejected && response.edns.is_none() && request.edns.take().is_some() {
            response = self.send(Protocol::Udp, &request).await?;
        }
        if response.metadata.truncation {
            response = self.send(Protocol::Tcp, &request).await?;
        }
        Ok(response)
    }

    async fn send(
        &self,
        protocol: Protocol,
        request: &DnsRequest,
    ) -> Result<DnsResponse, NetError> {
        let connection = self.clone().connect(protocol).await?;
        connection.send(request.clone()).first_answer().await
    }

    async fn connect(
        self,
        protocol: Protocol,
    ) -> Result<DnsExchange<TokioRuntimeProvider>, NetError> {
        let Self { address, timeout, runtime } = self;
        if protocol == Protocol::Tcp {
            return TcpClientStream::exchange(address, None, timeout, None, runtime).await;
        }
        // Let the kernel choose source ports from its own range. Hickory would use any port from
        // 1024, even one that a service is about to publish.
        let udp = UdpClientStream::builder(address, runtime).with_os_port_selection(true);
        Ok(udp.with_timeout(Some(timeout)).exchange())
    }
}

/// Lets hickory's resolver reach an address with a zone.
impl ConnectionProvider for Client {
    type Conn = DnsExchange<TokioRuntimeProvider>;
    type FutureConn = BoxFuture<'static, Result<Self::Conn, NetError>>;
    type RuntimeProvider = TokioRuntimeProvider;

    fn new_connection(
        &self,
        _: std::net::IpAddr,
        config: &ConnectionConfig,
        _: &PoolContext,
    ) -> Result<Self::FutureConn, NetError> {
        Ok(self.clone().connect(config.protocol.to_protocol()).boxed())
    }

    fn runtime_provider(&self) -> &TokioRuntimeProvider {
        &self.runtime
    }
}
