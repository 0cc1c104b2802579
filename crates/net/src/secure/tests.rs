//! Tests of certificate verification, the plaintext fallback, and complete and ordered delivery
//! under backpressure.

use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::authority::Authority;
use crate::credentials::RELOAD_INTERVAL;
use crate::{
    BufferedSocket, CertificateFiles, Credentials, CredentialsError, Security, Socket, dial,
};

const TIMEOUT: Duration = Duration::from_secs(20);
const VALID: i32 = 4000;

/// Returns TLS settings that present a certificate signed by `authority`, and trust the CA
/// `trusted`.
fn side_of(authority: &Authority, trusted: &Authority, host: &str, last_year: i32) -> Security {
    let dir = TempDir::new().unwrap();
    let signed = authority.sign("test", &[host], last_year).unwrap();
    Security::read(signed.write(trusted, dir.path()).unwrap()).unwrap()
}

/// Returns TLS settings with a certificate for `host` that `authority` signed.
fn side(authority: &Authority, host: &str, last_year: i32) -> Security {
    side_of(authority, authority, host, last_year)
}

/// Connects `client` to `server`, and returns the server's and the client's result.
async fn connect_pair(
    server: &Security,
    client: &Security,
) -> (io::Result<Socket>, io::Result<Socket>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let accept = async {
        let (socket, _) = listener.accept().await?;
        server.accept(socket).await
    };
    tokio::join!(accept, dial(&address, TIMEOUT, Some(client)))
}

async fn pair() -> (Socket, Socket) {
    let authority = Authority::new("test").unwrap();
    let (server, client) = (
        side(&authority, "127.0.0.1", VALID),
        side(&authority, "client", VALID),
    );
    let (near, far) = connect_pair(&server, &client).await;
    (near.unwrap(), far.unwrap())
}

/// Returns bytes whose values depend on their offset, so that reordering is detected.
fn bytes(count: usize) -> Vec<u8> {
    (0..count).map(|offset| (offset % 251) as u8).collect()
}

#[tokio::test]
async fn handshake_authenticates_both_sides_and_peeking_does_not_consume_data() {
    let (server, mut client) = pair().await;
    assert!(server.has_certificate() && client.has_certificate());
    client.write_all(b"hello").await.unwrap();
    client.flush().await.unwrap();
    assert_eq!(server.first_byte().await.unwrap(), Some(b'h'));
    let (mut from, to) = server.into_split();
    let mut got = [0; 5];
    from.read_exact(&mut got).await.unwrap();
    assert_eq!(&got, b"hello");
    drop((from, to));
    assert_eq!(client.first_byte().await.unwrap(), None, "closed");
}

#[tokio::test]
async fn bad_input_misnamed_expired_or_untrusted_certificate_is_refused() {
    let authority = Authority::new("test").unwrap();
    let good = side(&authority, "127.0.0.1", VALID);
    let stranger = side(&Authority::new("stranger").unwrap(), "127.0.0.1", VALID);
    let expired = side(&authority, "127.0.0.1", 2020);
    let other = side(&authority, "node.example", VALID);

    let refused = async |server, client| {
        let (server, client) = connect_pair(server, client).await;
        (server, client.map(drop).unwrap_err().to_string())
    };
    let (_, why) = refused(&other, &good).await;
    assert!(why.contains("not valid for name"), "{why}");
    let (_, why) = refused(&expired, &good).await;
    assert!(why.contains("expired"), "{why}");
    let (server, why) = refused(&stranger, &good).await;
    assert!(why.contains("trusted CA"), "{why}");
    // The server receives an alert with the cause.
    let why = server.map(drop).unwrap_err().to_string();
    assert!(why.contains("alert"), "{why}");

    // A client may complete its part of the handshake before the server rejects it. It then sees
    // the error only on its first read.
    let unknown = Authority::new("unknown").unwrap();
    let unknown = side_of(&unknown, &authority, "client", VALID);
    for client in [&expired, &unknown] {
        let (server, connected) = connect_pair(&good, client).await;
        let why = server.map(drop).unwrap_err().to_string();
        assert!(
            why.contains("expired") || why.contains("trusted CA"),
            "{why}"
        );
        let reported = match connected {
            Ok(socket) => socket.first_byte().await.unwrap_err(),
            Err(error) => error,
        };
        assert!(reported.to_string().contains("alert"), "{reported}");
    }
    assert!(connect_pair(&good, &good).await.0.is_ok());
}

#[tokio::test]
async fn client_without_a_certificate_is_accepted_but_unauthenticated() {
    let authority = Authority::new("test").unwrap();
    let server = side(&authority, "127.0.0.1", VALID);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).await;
    let mut config = (*side(&authority, "x", VALID).credentials.current().client).clone();
    config.client_auth_cert_resolver = Arc::new(NoCertificate);
    let accept = async { server.accept(listener.accept().await?.0).await };
    let connect = Secure::connect(socket.unwrap(), "127.0.0.1", Arc::new(config));
    let (accepted, connected) = tokio::join!(accept, connect);
    assert!(!accepted.unwrap().has_certificate());
    assert!(connected.unwrap().has_certificate());
}

#[derive(Debug)]
struct NoCertificate;

impl rustls::client::ResolvesClientCert for NoCertificate {
    fn resolve(
        &self,
        _: &[&[u8]],
        _: &[rustls::SignatureScheme],
    ) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[tokio::test]
async fn dial_falls_back_to_plaintext_only_if_allowed() {
    let mut side = side(&Authority::new("test").unwrap(), "127.0.0.1", VALID);
    for response in [&b"HTTP/1.1 400 Bad Request\r\n\r\n"[..], b""] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let plain = tokio::spawn(async move {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                let mut first = [0; 1];
                socket.read_exact(&mut first).await.unwrap();
                if first[0] == b'p' {
                    return;
                }
                assert_eq!(first[0], Security::FIRST_BYTE);
                socket.write_all(response).await.unwrap();
            }
        });
        side.allow_plaintext = false;
        assert!(dial(&address, TIMEOUT, Some(&side)).await.is_err());
        side.allow_plaintext = true;
        let mut socket = dial(&address, TIMEOUT, Some(&side)).await.unwrap();
        assert!(matches!(socket, Socket::Plain(_)));
        socket.write_all(b"p").await.unwrap();
        plain.await.unwrap();
    }
}

#[tokio::test]
async fn certificate_of_a_pinned_endpoint_must_name_its_host() {
    let authority = Authority::new("test").unwrap();
    let client = side(&authority, "client", VALID);
    for (host, is_accepted) in [("kv.test", true), ("127.0.0.1", false)] {
        let server = side(&authority, host, VALID);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("kv.test:1 ({})", listener.local_addr().unwrap());
        let accept = async { server.accept(listener.accept().await?.0).await };
        let (_near, far) = tokio::join!(accept, dial(&endpoint, TIMEOUT, Some(&client)));
        assert_eq!(far.is_ok(), is_accepted, "{host}");
    }
}

#[tokio::test]
async fn data_arrives_intact_when_both_sides_write_concurrently() {
    const TOTAL: usize = 8 << 20;
    let (server, client) = pair().await;
    let sent = bytes(TOTAL);
    let run = async |socket: Socket| {
        let socket = BufferedSocket::new(socket);
        let (mut from, mut to) = (socket.clone(), socket.clone());
        // Small writes are buffered, and large ones bypass the buffer.
        let write = async {
            for piece in sent.chunks(100_000) {
                let (small, large) = piece.split_at(1000);
                to.write_all(small).await.unwrap();
                to.write_all(large).await.unwrap();
            }
            to.shutdown().await.unwrap();
        };
        let read = async {
            let mut got = Vec::new();
            from.read_to_end(&mut got).await.unwrap();
            got
        };
        let both = pin!(async { tokio::join!(write, read).1 });
        let got = socket.drive(both).await;
        assert!(got == sent, "{} of {TOTAL} bytes", got.len());
    };
    tokio::join!(run(server), run(client));
}

#[tokio::test]
async fn try_write_fails_when_the_socket_is_full() {
    let (server, mut client) = pair().await;
    let (_from, to) = server.into_split();
    let piece = bytes(10_000);
    let mut written = 0;
    while let Ok(count) = to.try_write(&[IoSlice::new(&piece[written % piece.len()..])]) {
        assert!(count > 0);
        written += count;
    }
    assert!(!to.try_flush().unwrap(), "the last piece waits");
    let mut got = vec![0; written];
    let read = async {
        client.read_exact(&mut got).await.unwrap();
    };
    let flush = async {
        while !to.try_flush().unwrap() {
            to.writable().await.unwrap();
        }
    };
    tokio::join!(read, flush);
    let sent: Vec<u8> = piece.iter().copied().cycle().take(written).collect();
    assert!(got == sent, "bytes were reordered");
}

#[tokio::test]
async fn bad_input_corrupt_tls_record_ends_the_connection() {
    let (server, client) = pair().await;
    let Socket::Secure(client) = client else {
        panic!("no TLS")
    };
    client.socket.writable().await.unwrap();
    client.socket.try_write(&[0x17, 3, 3, 0, 32]).unwrap();
    client.socket.try_write(&[7; 32]).unwrap();
    let error = server.first_byte().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}

/// Triggers a reload by requesting the TLS configurations, as a new connection would after the
/// reload interval. `changed` is a file that the test has just written.
fn reload(credentials: &Credentials, changed: &Path) {
    // The kernel's timestamps may be too coarse to distinguish two quick writes.
    let file = std::fs::File::open(changed).unwrap();
    file.set_modified(SystemTime::now()).unwrap();
    credentials.current_at(Instant::now() + RELOAD_INTERVAL);
}

#[tokio::test]
async fn changed_files_are_used_once_certificate_and_key_match() {
    let (first, second) = (
        Authority::new("test").unwrap(),
        Authority::new("test").unwrap(),
    );
    let dir = TempDir::new().unwrap();
    let sign = |authority: &Authority| authority.sign("test", &["127.0.0.1"], VALID).unwrap();
    let files = sign(&first).write(&first, dir.path()).unwrap();
    let reloads = Arc::new(Mutex::new(Vec::new()));
    let reported = reloads.clone();
    let credentials = Credentials::read(files.clone(), move |change| reported.lock().push(change));
    let server = Security {
        credentials: credentials.unwrap(),
        allow_plaintext: false,
    };
    let (old, new) = (
        side(&first, "127.0.0.1", VALID),
        side(&second, "127.0.0.1", VALID),
    );
    assert!(connect_pair(&server, &old).await.1.is_ok());

    let signed = sign(&second);
    std::fs::write(&files.ca, &second.pem).unwrap();
    std::fs::write(&files.certificate, &signed.certificate).unwrap();
    reload(&server.credentials, &files.certificate);
    assert!(
        connect_pair(&server, &old).await.1.is_ok(),
        "the new key is not written yet"
    );
    assert!(matches!(
        reloads.lock()[..],
        [Err(CredentialsError::Unusable { .. })]
    ));
    std::fs::write(&files.key, &signed.key).unwrap();
    reload(&server.credentials, &files.key);
    assert!(connect_pair(&server, &new).await.1.is_ok());
    assert!(connect_pair(&server, &old).await.1.is_err());
    assert_eq!(reloads.lock()[1..], [Ok(())]);

    // Try two renewals that no peer would accept, although each key matches its certificate. The
    // first certificate has expired, and the second is from another CA.
    let expired = second.sign("test", &["127.0.0.1"], 2020).unwrap();
    for (at, signed) in [(2, expired), (3, sign(&first))] {
        signed.write(&second, dir.path()).unwrap();
        reload(&server.credentials, &files.certificate);
        assert!(connect_pair(&server, &new).await.1.is_ok(), "{at}");
        assert!(matches!(
            reloads.lock()[at..],
            [Err(CredentialsError::Unusable { .. })]
        ));
    }
}

/// The client's certificate is signed by a CA that only the servers trust. That CA is not in the
/// client's own CA file. The client must still load a renewed certificate.
#[test]
fn client_with_a_separate_ca_renews_its_certificate() {
    let [servers, clients] = ["servers", "clients"].map(|name| Authority::new(name).unwrap());
    let dir = TempDir::new().unwrap();
    let sign = || clients.sign("client", &["127.0.0.1"], VALID).unwrap();
    let files = sign().write(&servers, dir.path()).unwrap();
    let reloads = Arc::new(Mutex::new(Vec::new()));
    let reported = reloads.clone();
    let started = Instant::now();
    let credentials = Credentials::read(files.clone(), move |change| reported.lock().push(change));
    let credentials = credentials.unwrap();
    sign().write(&servers, dir.path()).unwrap();
    credentials.current_at(started + RELOAD_INTERVAL / 2);
    assert!(reloads.lock().is_empty(), "reloaded within the interval");
    reload(&credentials, &files.certificate);
    assert_eq!(reloads.lock()[..], [Ok(())]);
}

#[test]
fn bad_input_certificate_file_is_named_in_the_error() {
    let dir = TempDir::new().unwrap();
    let authority = Authority::new("test").unwrap();
    let signed = authority.sign("test", &["a"], VALID).unwrap();
    let refusal = |files: CertificateFiles| Security::read(files).unwrap_err().to_string();
    for (file, content, words) in [
        ("key.pem", "", "no private key"),
        ("key.pem", &*signed.certificate, "no private key"),
        ("cert.pem", "nonsense", "no certificate"),
        (
            "ca.pem",
            "-----BEGIN CERTIFICATE-----\n!\n",
            "no certificate",
        ),
    ] {
        let files = signed.write(&authority, dir.path()).unwrap();
        Security::read(files.clone()).unwrap();
        std::fs::write(dir.path().join(file), content).unwrap();
        let line = refusal(files);
        assert!(line.contains(words) && line.contains(file), "{line}");
        assert_eq!(line.lines().count(), 1);
    }
    let line = refusal(CertificateFiles::in_dir(&dir.path().join("none")));
    assert!(line.contains("cannot read"), "{line}");
}

#[tokio::test]
async fn public_certificate_serves_only_the_names_that_the_own_lacks_and_is_reloaded() {
    let [own, public, next] = ["own", "public", "next"].map(|name| Authority::new(name).unwrap());
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let write = |authority: &Authority, hosts: &[&str], dir: &TempDir| {
        let signed = authority.sign("test", hosts, VALID).unwrap();
        signed.write(authority, dir.path()).unwrap()
    };
    let mut server = Security::read(write(&own, &["127.0.0.1", "node.example"], &dirs[0])).unwrap();
    let files = write(&public, &["kv.example", "node.example"], &dirs[1]);
    let credentials = server.credentials.with_public(files.certificate, files.key);
    server.credentials = credentials.unwrap().serving_at("node.example:1");
    let is_signed = async |host: &str, authority: &Authority| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, name) = (
            listener.local_addr().unwrap().to_string(),
            format!("{host}:1"),
        );
        let client = side_of(&own, authority, "client", VALID);
        let accept = async { server.accept(listener.accept().await?.0).await };
        let (_, dialled) = tokio::join!(
            accept,
            crate::dial_as(&address, &name, TIMEOUT, Some(&client))
        );
        dialled.is_ok()
    };
    assert!(is_signed("kv.example", &public).await);
    assert!(is_signed("node.example", &own).await);
    assert!(is_signed("127.0.0.1", &own).await);

    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    std::fs::write(CertificateFiles::in_dir(dirs[1].path()).key, "").unwrap();
    assert!(server.credentials.check(now).rejected_renewal.is_some());
    assert!(is_signed("kv.example", &public).await);
    write(&next, &["kv.example"], &dirs[1]);
    let status = server.credentials.check(now);
    assert_eq!((status.rejected_renewal, status.defect), (None, None));
    assert!(is_signed("kv.example", &next).await);
}
