//! Tests that two sides talk only if both certificates are right, and that both name what is wrong otherwise.

use std::time::SystemTime;

use tokio::net::{TcpListener, TcpSocket};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::authority::Authority;
use crate::invitation::Invitation;

const DAY: Duration = Duration::from_secs(24 * 3600);

#[allow(clippy::disallowed_methods, reason = "certificates have dates")]
fn now() -> SystemTime {
    SystemTime::now()
}

/// An authority, and its certificate.
fn site() -> (Authority, String) {
    let authority = Authority::new().unwrap();
    let certificate = authority.certificate(now()).unwrap();
    (authority, certificate)
}

fn identity(site: &(Authority, String), role: Role) -> Identity {
    Identity::new(site.0.issue("a", &[role], now()..now() + DAY, &site.1).unwrap().as_bytes()).unwrap()
}

async fn sockets() -> [TcpStream; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let sockets = [client, listener.accept().await.unwrap().0];
    sockets.iter().for_each(|socket| socket.set_nodelay(true).unwrap());
    sockets
}

/// What an error says about trust.
fn flaw(result: io::Result<()>) -> Option<TrustError> {
    result
        .err()
        .map(|error| *error.get_ref().and_then(|cause| cause.downcast_ref()).unwrap_or_else(|| panic!("{error}")))
}

/// Sends a byte to the server and back.
async fn meet(client: &Identity, server: &Identity, service: Service) -> [Option<TrustError>; 2] {
    let [near, far] = sockets().await;
    let calls = async {
        let mut stream = client.connect(near, service, Traffic::Light).await?;
        stream.write_all(b"x").await?;
        stream.read_u8().await.map(drop)
    };
    let answers = async {
        let mut stream = server.accept(far, service);
        let byte = stream.read_u8().await?;
        stream.write_all(&[byte]).await
    };
    <[_; 2]>::from(tokio::join!(calls, answers)).map(flaw)
}

#[tokio::test]
async fn roles_decide_who_may_connect() {
    let site = site();
    let all: Vec<Identity> = Role::ALL.iter().map(|role| identity(&site, *role)).collect();
    for service in Service::ALL {
        for (server, serves) in Role::ALL.iter().zip(&all) {
            for (client, calls) in Role::ALL.iter().zip(&all) {
                let expected = match () {
                    () if *server != service.server() => {
                        [TrustError::Theirs(Flaw::Role), TrustError::Ours(Flaw::Role)].map(Some)
                    }
                    () if service.clients().contains(client) => [None, None],
                    () => [TrustError::Ours(Flaw::Role), TrustError::Theirs(Flaw::Role)].map(Some),
                };
                assert_eq!(meet(calls, serves, service).await, expected, "{client} calls {server}: {service}");
            }
        }
    }
}

#[tokio::test]
async fn both_sides_name_what_is_wrong() {
    let (site, other) = (site(), site());
    let good = identity(&site, Role::Host);
    // These trust the site, so it is the site that refuses them.
    let stranger = other.0.issue("a", &[Role::Host], now()..now() + DAY, &site.1).unwrap();
    let late = site.0.issue("a", &[Role::Host], now() - 2 * DAY..now() - DAY, &site.1).unwrap();
    for (pem, flaw) in [(stranger, Flaw::OtherSite), (late, Flaw::Expired)] {
        let bad = Identity::new(pem.as_bytes()).unwrap();
        let (theirs, ours) = (Some(TrustError::Theirs(flaw)), Some(TrustError::Ours(flaw)));
        assert_eq!(meet(&bad, &good, Service::Channel).await, [ours, theirs]);
        assert_eq!(meet(&good, &bad, Service::Channel).await, [theirs, ours]);
    }
}

#[tokio::test]
async fn a_client_needs_a_certificate() {
    let site = site();
    let server = identity(&site, Role::Host);
    let [near, far] = sockets().await;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(site.1.as_bytes()).unwrap()).unwrap();
    let nobody = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]).unwrap();
    let nobody = nobody.with_root_certificates(roots).with_no_client_auth();
    let calls = async {
        let stream =
            TlsConnector::from(Arc::new(nobody)).connect(server_name(Role::Host), buffered(near, Service::Channel));
        TlsStream::new(stream.await?.into(), None).read_u8().await.map(drop)
    };
    let mut served = server.accept(far, Service::Channel);
    let (called, answered) = tokio::join!(calls, served.read_u8());
    assert_eq!(flaw(called), Some(TrustError::Ours(Flaw::Missing)));
    assert_eq!(flaw(answered.map(drop)), Some(TrustError::Theirs(Flaw::Missing)));
}

#[tokio::test]
async fn plain_text_is_refused() {
    let server = identity(&site(), Role::Host);
    let [mut near, far] = sockets().await;
    near.write_all(b"a message that is not TLS").await.unwrap();
    let answered = server.accept(far, Service::Channel).read_u8().await;
    assert_eq!(flaw(answered.map(drop)), Some(TrustError::NoTls));
}

#[tokio::test]
async fn a_server_that_only_closes_is_named() {
    let client = identity(&site(), Role::Host);
    let [near, mut far] = sockets().await;
    // As a server of a protocol in plain text does with what it does not understand.
    let closes = async {
        far.read_buf(&mut Vec::with_capacity(4096)).await.unwrap();
        far.shutdown().await.unwrap();
    };
    let (connected, ()) = tokio::join!(client.connect(near, Service::Channel, Traffic::Light), closes);
    assert_eq!(flaw(connected.map(drop)), Some(TrustError::Closed));
}

/// Writers do not flush, so a write that is complete must have left, also when the socket was full.
#[tokio::test]
async fn a_complete_write_has_left() {
    let identity = identity(&site(), Role::Host);
    let [near, far] = sockets().await;
    let data = vec![7; 16 << 20];
    let sends = async {
        let mut stream = identity.connect(near, Service::Channel, Traffic::Light).await.unwrap();
        stream.write_all(&data).await.unwrap();
        stream
    };
    let receives = async {
        let mut stream = identity.accept(far, Service::Channel);
        let mut received = vec![0; data.len()];
        stream.read_exact(&mut received).await.unwrap();
        received
    };
    let (_open, received) = tokio::join!(sends, receives);
    assert!(received == data);
}

/// What a peer of release 0.8 offers in order to go on in plain text within a host.
const WITHIN_HOST: &[u8] = b"lockstep-within-host";

#[tokio::test]
async fn a_connection_within_a_host_stays_encrypted_whatever_the_client_offers() {
    let site = site();
    for (service, offer) in Service::ALL.into_iter().flat_map(|it| [(it, None), (it, Some(WITHIN_HOST))]) {
        let (mut client, server) = (identity(&site, service.clients()[0]), identity(&site, service.server()));
        let mut config = ClientConfig::clone(client.client.config());
        config.alpn_protocols.extend(offer.map(<[u8]>::to_vec));
        client.client = Arc::new(config).into();
        let [near, far] = sockets().await;
        let far = far.into_std().unwrap();
        let wire = TcpStream::from_std(far.try_clone().unwrap()).unwrap();
        let mut served = server.accept(TcpStream::from_std(far).unwrap(), service);
        let (connected, greeted) = tokio::join!(client.connect(near, service, Traffic::Light), served.write_u8(7));
        let (mut stream, ()) = (connected.unwrap(), greeted.unwrap());
        assert_eq!(stream.read_u8().await.unwrap(), 7);

        stream.write_all(b"secret").await.unwrap();
        let (mut seen, mut received) = ([0; 64], [0; 6]);
        wire.peek(&mut seen).await.unwrap();
        served.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"secret");
        assert!(!seen.windows(received.len()).any(|bytes| bytes == received), "{service}");
    }
}

/// A client with heavy traffic, its server, and the server's socket.
async fn heavy(client: &Identity, server: &Identity, server_address: &str) -> io::Result<(Stream, Stream, TcpStream)> {
    let listener = TcpListener::bind((server_address, 0)).await?;
    let near = TcpStream::connect(listener.local_addr()?).await?;
    let far = listener.accept().await?.0.into_std()?;
    let wire = TcpStream::from_std(far.try_clone()?)?;
    let mut served = server.accept(TcpStream::from_std(far)?, Service::Storage);
    let (connected, checked) = tokio::join!(client.connect(near, Service::Storage, Traffic::Heavy), served.stranger());
    Ok((connected?, checked.map(|_| served)?, wire))
}

#[tokio::test]
async fn heavy_traffic_leaves_no_packets_only_within_a_host() {
    let site = site();
    let (client, server) = (identity(&site, Role::Host), identity(&site, Role::Storage));
    // A client of the second address has the first one.
    for (address, is_within_host) in [("127.0.0.1", true), ("127.0.0.2", false)] {
        let (mut stream, mut served, wire) = heavy(&client, &server, address).await.unwrap();
        stream.move_to_this_runtime().unwrap();
        stream.write_u8(7).await.unwrap();
        stream.shutdown().await.unwrap();
        if is_within_host {
            assert_eq!(wire.into_std().unwrap().peek(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        } else {
            assert_eq!(wire.peek(&mut [0]).await.unwrap(), 1);
        }
        assert_eq!((served.read_u8().await.unwrap(), served.read(&mut [0]).await.unwrap()), (7, 0));
        assert_eq!(served.is_within_host(), is_within_host);
        assert_eq!([Role::Host, Role::Operator].map(|role| served.peer_lacks(role)), [false, true]);

        let (data, mut received) = (Vec::from_iter((0..1 << 22).map(|at| (at % 251) as u8)), vec![0; 1 << 22]);
        tokio::try_join!(served.write_all(&data), stream.read_exact(&mut received)).unwrap();
        assert!(received == data);
    }
}

#[tokio::test]
async fn a_refused_client_gets_no_bypass() {
    let site = site();
    let refused = heavy(&identity(&site, Role::Arbiter), &identity(&site, Role::Storage), "127.0.0.1").await;
    assert_eq!(flaw(refused.map(drop)), Some(TrustError::Ours(Flaw::Role)));
}

/// A server that knows only this protocol.
fn server_with(identity: &Identity, protocol: &[u8]) -> TlsAcceptor {
    let mut config = ServerConfig::clone(&identity.servers[0]);
    config.alpn_protocols = vec![protocol.into()];
    Arc::new(config).into()
}

/// Sends a 7 as heavy traffic.
async fn send_heavy(client: &Identity, socket: TcpStream) -> io::Result<Stream> {
    let mut stream = client.connect(socket, Service::Control, Traffic::Heavy).await?;
    stream.write_u8(7).await.map(|()| stream)
}

#[tokio::test]
async fn heavy_traffic_reaches_a_server_of_release_0_8_with_tls() {
    let (host, listener) = (identity(&site(), Role::Host), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let serves = async {
        let server = server_with(&host, WITHIN_HOST);
        assert!(server.accept(listener.accept().await?.0).await.is_err());
        let mut stream = server.accept(listener.accept().await?.0).await?;
        assert_eq!(stream.get_ref().1.alpn_protocol(), None);
        stream.read_u8().await
    };
    assert_eq!(tokio::try_join!(serves, send_heavy(&host, near)).unwrap().0, 7);
}

#[tokio::test]
async fn a_connection_stays_with_tls_if_a_stranger_answers_the_invitation() {
    let (host, [near, far]) = (identity(&site(), Role::Host), sockets().await);
    let serves = async {
        let mut stream = server_with(&host, bypass::PROTOCOL).accept(far).await?;
        let mut guessed = Invitation([0; _]);
        stream.read_exact(&mut [0; 16]).await?;
        stream.read_exact(&mut guessed.0).await?;
        guessed.0[23] ^= 1;
        let _stranger = guessed.accept(&[])?;
        stream.write_u8(0).await?;
        assert_eq!(stream.read_u8().await?, 0);
        stream.read_u8().await
    };
    assert_eq!(tokio::try_join!(serves, send_heavy(&host, near)).unwrap().0, 7);
}

#[tokio::test]
async fn a_relayed_connection_stays_with_tls_although_each_end_is_within_its_host() {
    let (host, [near, mut relays_near]) = (identity(&site(), Role::Host), sockets().await);
    let (listener, relay) = (TcpListener::bind("127.0.0.2:0").await.unwrap(), TcpSocket::new_v4().unwrap());
    relay.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut relays_far = relay.connect(listener.local_addr().unwrap()).await.unwrap();
    let mut served = host.accept(listener.accept().await.unwrap().0, Service::Control);
    let relaying = tokio::spawn(async move { tokio::io::copy_bidirectional(&mut relays_near, &mut relays_far).await });
    let (received, mut stream) = tokio::try_join!(served.read_u8(), send_heavy(&host, near)).unwrap();
    assert_eq!((received, stream.is_within_host(), served.is_within_host()), (7, true, true));
    // A bypass would outlast the relay.
    relaying.abort();
    assert!(relaying.await.is_err());
    let _ = stream.write_u8(8).await;
    assert!(served.read_u8().await.is_err());
}
