//! Sends plain HTTP to a proxy as requests for whole URLs (RFC 9112, 3.2.2). The HTTP client would ask for a tunnel,
//! which most proxies grant only to port 443.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ureq::config::Config;
use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, NextTimeout, Transport};

/// Connects to the proxy of a request without TLS. It has the settings for that connection.
#[derive(Debug)]
pub(super) struct Forward(pub Config);

impl Connector for Forward {
    type Out = Forwarded;

    fn connect(&self, details: &ConnectionDetails, _: Option<()>) -> Result<Option<Forwarded>, ureq::Error> {
        let Some(proxy) = details.config.proxy().filter(|_| !details.needs_tls()) else { return Ok(None) };
        let to_proxy = (details.run_connector)(&ConnectionDetails {
            uri: proxy.uri(),
            addrs: details.resolver.resolve(proxy.uri(), &self.0, details.timeout)?,
            config: &self.0,
            current_time: details.current_time.clone(),
            run_connector: details.run_connector.clone(),
            register_shutdown: details.register_shutdown.clone(),
            ..*details
        })?;
        let port = details.uri.port().map(|port| format!(":{port}")).unwrap_or_default();
        let origin = format!("http://{}{port}", details.uri.host().unwrap_or_default());
        let login = proxy.username().map(|user| format!("{user}:{}", proxy.password().unwrap_or_default()));
        let header = login.map(|login| format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode(login)));
        Ok(Some(Forwarded { to_proxy, origin, header: header.unwrap_or_default(), is_between_requests: true }))
    }
}

/// A connection to a proxy, for the requests to one server.
pub(super) struct Forwarded {
    to_proxy: Box<dyn Transport>,
    /// `http://HOST[:PORT]`
    origin: String,
    /// The line with the proxy's login, if it has one.
    header: String,
    is_between_requests: bool,
}

impl std::fmt::Debug for Forwarded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Forwarded").field("origin", &self.origin).finish_non_exhaustive()
    }
}

impl Transport for Forwarded {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.to_proxy.buffers()
    }

    fn transmit_output(&mut self, bytes: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        if !std::mem::take(&mut self.is_between_requests) {
            return self.to_proxy.transmit_output(bytes, timeout);
        }
        let buffer = self.to_proxy.buffers().output();
        let (room, mut request) = (buffer.len(), buffer[..bytes].to_vec());
        for (after, text) in [(b'\n', &self.header), (b' ', &self.origin)] {
            let at = request.iter().position(|&byte| byte == after).map_or(request.len(), |at| at + 1);
            request.splice(at..at, text.bytes());
        }
        request.chunks(room).try_for_each(|part| {
            self.to_proxy.buffers().output()[..part.len()].copy_from_slice(part);
            self.to_proxy.transmit_output(part.len(), timeout)
        })
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.is_between_requests = true;
        self.to_proxy.await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        self.to_proxy.is_open()
    }
}
