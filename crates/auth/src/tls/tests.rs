use std::fs;

use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;

const NODE: &str = DEFAULT_NODE_NAME;

struct TestAuthority(CertifiedIssuer<'static, KeyPair>);

impl TestAuthority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, name: &str, usage: ExtendedKeyUsagePurpose) -> TempDir {
        self.issue_until(name, usage, 3000)
    }

    fn issue_until(&self, name: &str, usage: ExtendedKeyUsagePurpose, year: i32) -> TempDir {
        let (dir, key) = (TempDir::new().unwrap(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        // The common name must not make a node.
        params.distinguished_name.push(DnType::CommonName, NODE);
        params.extended_key_usages = vec![usage];
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        write(&dir, CA_FILE, self.0.pem());
        write(&dir, CERTIFICATE_FILE, params.signed_by(&key, &self.0).unwrap().pem());
        write(&dir, KEY_FILE, key.serialize_pem());
        dir
    }
}

fn write(dir: &TempDir, file: &str, content: impl AsRef<[u8]>) {
    fs::write(dir.path().join(file), content).unwrap();
}

fn read(dir: &TempDir, file: &str) -> String {
    fs::read_to_string(dir.path().join(file)).unwrap()
}

fn node(dir: &TempDir) -> Tls {
    Tls::node(dir.path(), NODE).unwrap()
}

fn client(dir: &TempDir) -> Tls {
    Tls::client(Some(dir.path()), NODE).unwrap()
}

/// Returns the client's stream, the server's stream and the client's identity.
async fn handshake(
    client: &Tls,
    server: &Tls,
) -> Result<(TlsStream<DuplexStream>, TlsStream<DuplexStream>, Option<CertificateIdentity>), HandshakeError> {
    let (near, far) = tokio::io::duplex(64 * 1_024);
    let (near, far) = tokio::join!(client.connect("host.test", near), server.accept(far, Protocol::Grpc));
    let (near, (far, identity)) = (near?, far?);
    Ok((near, far, identity?))
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl fmt::Display>, part: &str) {
    let message = result.err().unwrap().to_string();
    assert!(message.contains(part), "{message}");
}

#[tokio::test]
async fn node_needs_exact_name_and_either_key_usage() {
    let ca = TestAuthority::new();
    for usage in [ServerAuth, ClientAuth] {
        let node = node(&ca.issue(NODE, usage));
        let (stream, _, identity) = handshake(&node, &node).await.unwrap();
        assert!(identity.unwrap().is_node && stream.is_http2() && stream.is_write_vectored());
        for name in ["*.berth.internal", "gw"] {
            let dir = ca.issue(name, ClientAuth);
            assert!(!handshake(&client(&dir), &node).await.unwrap().2.unwrap().is_node);
            assert_fails(Tls::node(dir.path(), NODE), "this certificate does not name a node");
        }
    }
}

#[tokio::test]
async fn only_clients_accept_a_host_name() {
    let ca = TestAuthority::new();
    let server = |name, usage| Tls::node(ca.issue(name, usage).path(), name).unwrap();
    let dir = ca.issue(NODE, ServerAuth);
    assert_fails(handshake(&node(&dir), &server("host.test", ServerAuth)).await, "does not name a node");
    let dir = ca.issue("gw", ClientAuth);
    handshake(&client(&dir), &server("host.test", ServerAuth)).await.unwrap();
    assert_fails(handshake(&client(&dir), &server("other.test", ServerAuth)).await, "--tls-name");
    assert_fails(handshake(&client(&dir), &server("host.test", ClientAuth)).await, "key usage");
}

#[tokio::test]
async fn invalid_certificates_get_no_identity() {
    let ca = TestAuthority::new();
    let server = node(&ca.issue(NODE, ServerAuth));
    let foreign = TestAuthority::new().issue(NODE, ServerAuth);
    assert_fails(handshake(&client(&foreign), &server).await, "server certificate is not signed");
    write(&foreign, CA_FILE, ca.0.pem());
    for (dir, part) in [
        (foreign, "client certificate is not signed"),
        (ca.issue_until(NODE, ClientAuth, 2001), "has expired"),
        (ca.issue("web", ServerAuth), "key usage"),
    ] {
        assert_fails(handshake(&client(&dir), &server).await, part);
    }
}

#[tokio::test]
async fn reload_waits_for_a_matching_key() {
    let ca = TestAuthority::new();
    let (dir, renewed) = (ca.issue(NODE, ServerAuth), ca.issue_until(NODE, ServerAuth, 3001));
    let tls = node(&dir);
    let first = tls.validity();
    write(&dir, CERTIFICATE_FILE, read(&renewed, CERTIFICATE_FILE));
    tls.reload().await;
    assert!(tls.reload_error().unwrap().contains("does not match"));
    assert_eq!(tls.validity(), first);
    write(&dir, KEY_FILE, read(&renewed, KEY_FILE));
    tls.reload().await;
    assert_eq!((tls.validity(), tls.reload_error()), (node(&renewed).validity(), None));
}

#[tokio::test]
async fn removed_authority_breaks_only_its_connections() {
    let (old, new) = (TestAuthority::new(), TestAuthority::new());
    let dirs = [&old, &new].map(|ca| ca.issue(NODE, ServerAuth));
    for dir in &dirs {
        write(dir, CA_FILE, old.0.pem() + &new.0.pem());
    }
    let [stale, local] = dirs.each_ref().map(node);
    let (mut outgoing, _far, _) = handshake(&local, &stale).await.unwrap();
    let (_near, mut incoming, _) = handshake(&stale, &local).await.unwrap();
    let (mut near, mut far, _) = handshake(&local, &local).await.unwrap();
    write(&dirs[1], CA_FILE, new.0.pem());
    local.reload().await;
    assert_fails(outgoing.write_u8(1).await, "not signed");
    assert_fails(incoming.read_u8().await, "not signed");
    near.write_u8(7).await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), 7);
}

#[test]
fn pem_variants_load_and_errors_name_the_cause() {
    let dir = TestAuthority::new().issue(NODE, ServerAuth);
    let key = read(&dir, KEY_FILE);
    let load = |bytes: &[u8]| {
        write(&dir, KEY_FILE, bytes);
        Tls::node(dir.path(), NODE)
    };
    let windows = format!("\u{feff}{}", key.replace('\n', "\r\n\r\n  "));
    load(windows.as_bytes()).unwrap();
    load(&windows.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    assert_fails(load(b""), "tls.key contains no PEM private key");
    assert_fails(load(&key.as_bytes()[..80]), "truncated");
    assert_fails(load(key.replace("PRIVATE", "ENCRYPTED PRIVATE").as_bytes()), "passphrase");
    assert_fails(load(&vec![b'a'; 2 << 20]), "too many bytes");
    assert_fails(load(&KeyPair::generate().unwrap().serialize_der()), "convert it to PEM");
    assert_fails(Tls::server(&dir.path().join(CERTIFICATE_FILE), key.as_ref()), "(not a name, but a PEM");
}

#[tokio::test]
async fn chain_loads_in_any_order() {
    let root = TestAuthority::new();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "intermediate");
    let issuer =
        TestAuthority(CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &root.0).unwrap());
    let dir = issuer.issue(NODE, ServerAuth);
    write(&dir, CA_FILE, root.0.pem());
    let parts = [read(&dir, CERTIFICATE_FILE), issuer.0.pem(), root.0.pem()];
    let expected = berth_io::tls::parse_certificates(&parts.concat()).unwrap();
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2], [0, 2, 1]] {
        write(&dir, CERTIFICATE_FILE, order.map(|index| parts[index].as_str()).concat());
        assert_eq!(handshake(&client(&dir), &node(&dir)).await.unwrap().0.peer_chain(), expected);
        let server = Tls::server(&dir.path().join(CERTIFICATE_FILE), &dir.path().join(KEY_FILE)).unwrap();
        assert_eq!(server.current().chain, expected);
    }
}

#[tokio::test]
async fn library_errors_are_explained() {
    use base64::prelude::{BASE64_STANDARD, Engine as _};

    let ca = TestAuthority::new();
    let dir = ca.issue(NODE, ServerAuth);
    let (server, (mut near, far)) = (node(&dir), tokio::io::duplex(1_024));
    near.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert_fails(server.accept(far, Protocol::Http1).await, "data that is not TLS");

    let mut der = server.current().chain[0].to_vec();
    let version = der.windows(5).position(|field| field == [0xa0, 3, 2, 1, 2]).unwrap();
    der[version + 4] = 0;
    let pem =
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64_STANDARD.encode(der));
    write(&dir, CERTIFICATE_FILE, pem);
    assert_fails(Tls::node(dir.path(), NODE), "version 1 certificate");

    write(&dir, CERTIFICATE_FILE, ca.0.pem());
    write(&dir, KEY_FILE, ca.0.key().serialize_pem());
    assert_fails(handshake(&client(&dir), &server).await, "is that of an authority");
}
