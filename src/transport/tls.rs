//! TLS 1.3 with certificates on both sides.

mod bypass;
mod wire;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Acceptor, NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, InvalidMessage,
    RootCertStore, ServerConfig, SignatureScheme,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, timeout};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

use self::wire::Wire;
use crate::deferral::{self, Deferral};
use crate::invitation::Reception;
use crate::pacing::Pacer;
use crate::roster::{self, Roster};
use crate::socket::Duplex;
use crate::{Flaw, Role, Service, Stream, Traffic, TrustError};

/// rustls asks the socket for 4 KiB at a time. This buffer makes that fewer system calls.
const READ_BYTES: usize = 64 << 10;
/// The same for connections that carry little.
const FEW_BYTES: usize = 4 << 10;
/// How long a peer whose certificate was refused may take to read that.
const REFUSAL_TIME: Duration = Duration::from_secs(1);
/// The most bytes that are read from it meanwhile.
const REFUSED_BYTES: u64 = 1 << 20;
/// The most such peers at a time. Others are not told why.
const REFUSALS: usize = 64;
/// How many there are.
static REFUSED: AtomicUsize = AtomicUsize::new(0);
/// From this time before its end on, a certificate should be renewed.
const RENEWAL_TIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// The shortest time between two reports of refused clients.
const REPORT_PAUSE: Duration = Duration::from_secs(1);

type Socket = BufReader<Wire>;

fn buffered(socket: TcpStream, service: Service) -> Socket {
    let bytes = match service {
        Service::Channel | Service::Storage | Service::Nbd => READ_BYTES,
        Service::Control | Service::ArbiterPeers | Service::ArbiterClients => FEW_BYTES,
    };
    BufReader::with_capacity(
        bytes,
        Wire { socket, has_short_packets: service == Service::ArbiterPeers, deferred: None },
    )
}

/// The keys of a process.
pub struct Identity {
    client: TlsConnector,
    /// In the order of [`Service::ALL`].
    servers: Vec<Arc<ServerConfig>>,
    roles: Vec<Role>,
    /// For a member of a roster: the file of its keys, and the [`roster::change_count`] of those whom it trusts.
    member: Option<(Vec<u8>, u64)>,
}

/// The authorities in these texts. What is no certificate is left out: one member's entry must not cut off all.
pub fn roots_of<'a>(texts: impl IntoIterator<Item = &'a str>) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        texts.into_iter().flat_map(|text| CertificateDer::pem_slice_iter(text.as_bytes())).flatten(),
    );
    roots
}

fn members_of(roster: Option<Arc<Roster>>) -> RootCertStore {
    roots_of(roster.iter().flat_map(|roster| roster.members.values()).map(|member| member.authority.as_str()))
}

impl Identity {
    /// Reads a private key, its certificate, and after it the certificates of the site's authorities.
    pub fn new(pem: &[u8]) -> Result<Self, String> {
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|error| format!("the private key: {error}"))?;
        let mut certificates = CertificateDer::pem_slice_iter(pem);
        let own = certificates.next().ok_or("there is no certificate")?.map_err(|error| error.to_string())?;
        let mut roots = RootCertStore::empty();
        for authority in certificates {
            let added = authority.map_err(|error| error.to_string()).map(|authority| roots.add(authority));
            added?.map_err(|error| format!("an authority: {error}"))?;
        }
        let member = pem.starts_with(roster::KEYS_HEADING.as_bytes()).then(|| {
            roster::current();
            let changes = roster::change_count();
            roots.extend(members_of(roster::known()).roots);
            (pem.to_owned(), changes)
        });
        let made = Self::from_parts(key, own, roots.into()).map_err(|error| error.to_string())?;
        Ok(Identity { member, ..made })
    }

    /// The same keys, if they are a member's and the roster has changed.
    pub fn with_newer_roster(&self) -> Option<Self> {
        let (pem, changes) = self.member.as_ref()?;
        roster::current();
        (*changes != roster::change_count()).then(|| Self::new(pem).ok())?
    }

    fn roster_changes(&self) -> Option<u64> {
        self.member.as_ref().map(|(_, changes)| *changes)
    }

    fn from_parts(
        key: PrivateKeyDer<'static>,
        own: CertificateDer<'static>,
        roots: Arc<RootCertStore>,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let provider = provider();
        let chain = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let now = UnixTime::now();
        let soon = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + RENEWAL_TIME);
        // The peers decide. But they are on other hosts, and this one can say it here, and in time.
        if let Err(error) = chain.verify_client_cert(&own, &[], soon) {
            let when = if chain.verify_client_cert(&own, &[], now).is_ok() { "soon" } else { "now" };
            tracing::warn!(%error, "others will refuse this host's certificate {when}: renew it (lockstep keys issue)");
        }
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![own.clone()], key.clone_key())?;
        // Every connection checks the certificates.
        client.resumption = Resumption::disabled();
        let server = |service| -> Result<Arc<ServerConfig>, rustls::Error> {
            let mut server = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(Arc::new(Clients { chain: chain.clone(), service }))
                .with_single_cert(vec![own.clone()], key.clone_key())?;
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Ok(Arc::new(server))
        };
        let servers = Service::ALL.into_iter().map(server).collect::<Result<_, _>>()?;
        let parsed = ParsedCertificate::try_from(&own)?;
        let roles = Role::ALL.into_iter().filter(|role| verify_server_name(&parsed, &server_name(*role)).is_ok());
        Ok(Identity { client: Arc::new(client).into(), servers, roles: roles.collect(), member: None })
    }

    /// Whether it has a role that a client of this service needs.
    pub fn may_use(&self, service: Service) -> bool {
        service.clients().iter().any(|role| self.roles.contains(role))
    }

    /// Checks the server of a new connection, and shows it this process's certificate.
    pub async fn connect(&self, socket: TcpStream, service: Service, traffic: Traffic) -> io::Result<Stream> {
        let wants_bypass = traffic == Traffic::Heavy && crate::socket::is_within_host(&socket);
        let (server, reception) = (socket.peer_addr()?, wants_bypass.then(Reception::open).and_then(Result::ok));
        match self.shake_hands(socket, service, reception).await {
            Err(error) if bypass::is_refusal(&error) => {
                self.shake_hands(crate::socket::connect(server, service).await?, service, None).await
            }
            result => result,
        }
    }

    /// With a `reception`, it offers a [bypass](mod@bypass).
    async fn shake_hands(
        &self,
        socket: TcpStream,
        service: Service,
        reception: Option<Reception>,
    ) -> io::Result<Stream> {
        let (name, socket) = (server_name(service.server()), buffered(socket, service));
        let connecting = match reception {
            Some(_) => self.client.with_alpn(vec![bypass::PROTOCOL.into()]).connect(name, socket),
            None => self.client.connect(name, socket),
        };
        match connecting.into_fallible().await {
            Ok(stream) => {
                let mut stream = TlsStream::new(stream.into(), self.roster_changes());
                if let Some(reception) = reception {
                    bypass::invite(&mut stream, reception).await?;
                }
                Ok(Stream::encrypted(stream))
            }
            Err((error, _)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(io::Error::new(error.kind(), TrustError::Closed))
            }
            Err((error, socket)) => Err(refused(error, socket)),
        }
    }

    /// The same for a client that has connected.
    pub fn accept(&self, socket: TcpStream, service: Service) -> Stream {
        let place = Service::ALL.iter().position(|known| *known == service).expect("all services are there");
        let (config, checked) = (self.servers[place].clone(), self.roster_changes());
        let is_within_host = crate::socket::is_within_host(&socket);
        Stream::accepted(Box::pin(async move {
            let mut greeting = LazyConfigAcceptor::new(Acceptor::default(), buffered(socket, service));
            let greeted = (&mut greeting).await.map_err(|error| match greeting.take_io() {
                Some(socket) => refused(error, socket),
                None => error,
            })?;
            let config = if is_within_host { bypass::choose(&greeted.client_hello(), config) } else { config };
            let accepting = greeted.into_stream(config).into_fallible();
            let stream = accepting.await.map_err(|(error, socket)| refused(error, socket))?;
            let mut stream = TlsStream::new(stream.into(), checked);
            bypass::accept(&mut stream).await?;
            Ok(stream)
        }))
    }
}

/// The implementation of all algorithms.
#[allow(deprecated, reason = "the other implementation, `aws-lc-rs`, takes many times as long to build")]
fn provider() -> Arc<CryptoProvider> {
    // The default begins with P-384, which is many times as slow.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    Arc::new(CryptoProvider { kx_groups, ..ring::default_provider() })
}

fn server_name(role: Role) -> ServerName<'static> {
    ServerName::try_from(role.dns_name()).expect("a role has a valid name")
}

/// Accepts clients with one of a service's roles.
#[derive(Debug)]
struct Clients {
    chain: Arc<dyn ClientCertVerifier>,
    service: Service,
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.chain.verify_client_cert(certificate, intermediates, now)?;
        let certificate = ParsedCertificate::try_from(certificate)?;
        let has = |role: &Role| verify_server_name(&certificate, &server_name(*role)).is_ok();
        match self.service.clients().iter().any(has) {
            true => Ok(verified),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// Turns what rustls says about certificates into a [`TrustError`], and reports it: the callers try again, and would
/// say it to nobody.
fn named(error: io::Error, socket: &TcpStream) -> io::Error {
    use CertificateError as Certificate;
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let named = match cause {
        Some(rustls::Error::NoCertificatesPresented) => TrustError::Theirs(Flaw::Missing),
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => TrustError::NoTls,
        Some(rustls::Error::InvalidCertificate(flaw)) => TrustError::Theirs(match flaw {
            Certificate::UnknownIssuer => Flaw::OtherSite,
            Certificate::Expired
            | Certificate::ExpiredContext { .. }
            | Certificate::NotValidYet
            | Certificate::NotValidYetContext { .. } => Flaw::Expired,
            Certificate::NotValidForName
            | Certificate::NotValidForNameContext { .. }
            | Certificate::ApplicationVerificationFailure => Flaw::Role,
            _ => return error,
        }),
        Some(rustls::Error::AlertReceived(alert)) => TrustError::Ours(match alert {
            AlertDescription::CertificateRequired => Flaw::Missing,
            AlertDescription::UnknownCA => Flaw::OtherSite,
            AlertDescription::CertificateExpired => Flaw::Expired,
            // A client says the first, and a server the second.
            AlertDescription::BadCertificate | AlertDescription::AccessDenied => Flaw::Role,
            _ => return error,
        }),
        _ => return error,
    };
    if is_time_to_report() {
        let peer = socket.peer_addr().map_or("a host that is gone".into(), |peer| peer.to_string());
        tracing::warn!("no connection with {peer}: {named}");
    }
    io::Error::new(io::ErrorKind::PermissionDenied, named)
}

/// Ends the count of a refused peer.
struct Counted;

impl Drop for Counted {
    fn drop(&mut self) {
        REFUSED.fetch_sub(1, Relaxed);
    }
}

/// Names the error of a handshake. The peer gets time to read it: a socket that is closed with unread data resets the
/// connection, and the peer would not learn the reason.
fn refused(error: io::Error, mut socket: Socket) -> io::Error {
    let error = named(error, &socket.get_ref().socket);
    let counted = Counted;
    if REFUSED.fetch_add(1, Relaxed) >= REFUSALS {
        return error;
    }
    tokio::spawn(timeout(REFUSAL_TIME, async move {
        let _counted = counted;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket.take(REFUSED_BYTES), &mut tokio::io::sink()).await
    }));
    error
}

/// Whether another refusal may be reported. Somebody who tries again and again should not fill the disk.
pub fn is_time_to_report() -> bool {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    let is_time = last.is_none_or(|last| last.elapsed() >= REPORT_PAUSE);
    if is_time {
        *last = Some(Instant::now());
    }
    is_time
}

/// An encrypted connection whose certificates are checked.
pub struct TlsStream {
    stream: tokio_rustls::TlsStream<Socket>,
    /// Bytes that were encrypted for a write that still waits for the socket. See [`TlsStream::poll_sent`].
    taken: usize,
    /// Between the members of a roster: the [`roster::change_count`] at which the peer was last found there.
    checked: Option<u64>,
    pacer: Pacer,
    /// It carries the data instead.
    bypass: Option<UnixStream>,
}

/// The socket of a connection.
pub fn socket(connection: &mut TlsStream) -> &mut TcpStream {
    &mut connection.stream.get_mut().0.get_mut().socket
}

/// Its [bypass](mod@bypass).
pub fn bypass(connection: &mut TlsStream) -> Option<&mut UnixStream> {
    connection.bypass.as_mut()
}

pub fn defer(connection: &mut TlsStream, deferral: Deferral) {
    connection.stream.get_mut().0.get_mut().deferred = Some(deferral::Reader::new(deferral));
}

/// Whether the certificate of a connection's peer has this role.
pub fn peer_has(connection: &TlsStream, role: Role) -> bool {
    let certificate = connection.stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = certificate.and_then(|certificate| ParsedCertificate::try_from(certificate).ok());
    certificate.is_some_and(|certificate| verify_server_name(&certificate, &server_name(role)).is_ok())
}

impl TlsStream {
    fn new(stream: tokio_rustls::TlsStream<Socket>, checked: Option<u64>) -> Self {
        TlsStream { stream, taken: 0, checked, pacer: Pacer::default(), bypass: None }
    }

    /// Fails if the peer was removed from the roster. Nothing is read from it or written to it after that.
    fn check_peer(&mut self) -> io::Result<()> {
        let changes = roster::change_count();
        if self.checked.is_none_or(|checked| checked == changes) {
            return Ok(());
        }
        let members = WebPkiClientVerifier::builder_with_provider(members_of(roster::known()).into(), provider());
        let peer = self.stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let is_member = |(members, peer): (Arc<dyn ClientCertVerifier>, _)| {
            members.verify_client_cert(peer, &[], UnixTime::now()).is_ok()
        };
        if !members.build().ok().zip(peer).is_some_and(is_member) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, TrustError::Theirs(Flaw::OtherSite)));
        }
        self.checked = Some(changes);
        Ok(())
    }

    /// What carries the data.
    fn carrier(&mut self) -> Pin<&mut dyn Duplex> {
        match &mut self.bypass {
            Some(bypass) => Pin::new(bypass),
            None => Pin::new(&mut self.stream),
        }
    }

    /// Completes a write when the socket has all of it, as for a socket itself. Otherwise the end of a message would
    /// stay here until the next one, because the writers do not flush. While a write waits, its writer must offer the
    /// same bytes again, perhaps with others after them: every writer that loses nothing does so.
    fn poll_sent(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut dyn Duplex>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.check_peer()?;
        if self.bypass.is_some() {
            return write(self.carrier(), context);
        }
        if self.taken == 0 {
            self.taken = ready!(write(self.carrier(), context))?;
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.pacer.on_written(&self.stream.get_ref().0.get_ref().socket, self.taken);
        Poll::Ready(Ok(std::mem::take(&mut self.taken)))
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_peer()?;
        Poll::Ready(match ready!(this.carrier().poll_read(context, buffer)) {
            // The peer's process was killed. Our messages have lengths, so a cut one is noticed.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result.map_err(|error| named(error, &this.stream.get_ref().0.get_ref().socket)),
        })
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_sent(context, |stream, context| stream.poll_write(context, data))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_sent(context, |stream, context| stream.poll_write_vectored(context, data))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().carrier().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().carrier().poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests;
