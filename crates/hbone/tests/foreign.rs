// SPDX-License-Identifier: Apache-2.0
//! Interoperability with independent implementations at either end: OpenSSL for TLS records, nghttpx for HTTP/2 frames.
//! The Debian packages are `openssl` and `nghttp2-proxy`.

#![allow(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod common;

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use common::{Mesh, assert_echo, by_hyper, echo, id, key, listen, soon};
use futures_util::future::join_all;
use hbone::{Config, OpenError, RelayEnd};
use identity::testing::{Validity, uri};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Join};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// The engine under test.
const ENGINE: hbone::Engine = hbone::Engine::Native;

/// Both cipher suites, and records that we never produce: short ones that split frame headers, and padded ones.
const TLS_VARIANTS: [&str; 2] = [
    "-ciphersuites TLS_AES_256_GCM_SHA384 -groups X25519 -max_send_frag 517",
    "-ciphersuites TLS_AES_128_GCM_SHA256 -groups P-256 -record_padding 4096",
];

/// A mesh with frequent TLS key updates, and its certificates as files.
struct Fixture {
    mesh: Mesh,
    files: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let mesh = Mesh::with(Config {
            records_per_key: 20,
            ..common::config()
        })
        .await;
        let files = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(files.path().join(name), text).unwrap();
        write("root.pem", mesh.ca.root_pem());
        for account in ["client", "server"] {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let validity = Validity::lasting(Duration::from_secs(3600));
            let leaf = mesh.ca.sign(&key, vec![uri(&id(account))], validity);
            write(&format!("{account}.pem"), &(leaf + &key.serialize_pem()));
        }
        Self { mesh, files }
    }

    fn run(&self, line: &str, stderr: Stdio) -> Child {
        let mut args = line.split_whitespace();
        let mut command = Command::new(args.next().unwrap());
        command
            .args(args)
            .current_dir(&self.files)
            .kill_on_drop(true);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr);
        command
            .spawn()
            .unwrap_or_else(|error| panic!("{line}: {error}; is it installed, and on the path?"))
    }

    fn s_client(&self, extra_args: &str, stderr: Stdio) -> Child {
        let to = self.mesh.server.address;
        let trust = "-cert client.pem -CAfile root.pem -verify_return_error -verify_quiet";
        self.run(
            &format!("openssl s_client -quiet -alpn h2 -connect {to} {trust} {extra_args}"),
            stderr,
        )
    }

    /// Starts a server and points the mesh's client at it.
    async fn serve(&mut self, line: impl FnOnce(SocketAddr) -> String) -> Child {
        // A separate loopback address, so that no other test's connection takes the port in the meantime.
        let address = SocketAddr::from(([127, 0, 0, 2], self.mesh.server.address.port()));
        let server = self.run(&line(address), Stdio::inherit());
        soon(async {
            while TcpStream::connect(address).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        self.mesh.key = key(address);
        server
    }
}

/// The plaintext side of an OpenSSL process.
fn plaintext(child: &mut Child) -> Join<ChildStdout, ChildStdin> {
    tokio::io::join(child.stdout.take().unwrap(), child.stdin.take().unwrap())
}

#[tokio::test]
async fn an_openssl_client_interoperates() {
    let fixture = Fixture::new().await;
    for variant in TLS_VARIANTS {
        let mut client = fixture.s_client(variant, Stdio::inherit());
        assert_echo(
            by_hyper::open(plaintext(&mut client), echo().await).await,
            3_000_000,
        )
        .await;
    }
}

#[tokio::test]
async fn an_openssl_server_interoperates() {
    for variant in TLS_VARIANTS {
        let mut fixture = Fixture::new().await;
        let trust =
            "-cert server.pem -CAfile root.pem -Verify 2 -verify_return_error -verify_quiet";
        let line = |address| {
            format!("openssl s_server -quiet -alpn h2 -accept {address} {trust} {variant}")
        };
        let mut server = fixture.serve(line).await;
        let mut stream = BufReader::new(plaintext(&mut server));
        tokio::spawn(async move {
            // Wait for the client's first bytes: earlier output would go to the connection that probed the port.
            stream.fill_buf().await.unwrap();
            by_hyper::echo(stream).await;
        });
        let (client, _relay) = fixture.mesh.connect(fixture.mesh.key.address).await;
        assert_echo(client, 3_000_000).await;
    }
}

#[tokio::test]
async fn openssl_updates_keys_requests_an_update_and_closes_cleanly() {
    let mut fixture = Fixture::new().await;
    let mut client = fixture.s_client("-no_ign_eof -msg -msgfile messages", Stdio::piped());
    let mut stderr = BufReader::new(client.stderr.take().unwrap()).lines();
    let mut tunnel = plaintext(&mut client);
    tunnel
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    // s_client's KeyUpdate commands; `K` also requests an update from us.
    for command in ["", "k\n", "K\n", "K\n"] {
        tunnel.write_all(command.as_bytes()).await.unwrap();
        while !command.is_empty() && soon(stderr.next_line()).await.unwrap().unwrap() != "KEYUPDATE"
        {
        }
        tunnel
            .write_all(b"\0\0\x08\x06\0\0\0\0\0anybody?")
            .await
            .unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"anybody?") {
            received.push(soon(tunnel.read_u8()).await.unwrap());
        }
    }
    drop(tunnel.into_inner().1);
    soon(fixture.mesh.server.ended.recv())
        .await
        .unwrap()
        .unwrap();
    soon(client.wait()).await.unwrap();
    let messages = std::fs::read_to_string(fixture.files.path().join("messages")).unwrap();
    let updates = |direction| {
        messages
            .lines()
            .filter(|line| line.starts_with(direction) && line.ends_with("KeyUpdate"))
            .count()
    };
    assert_eq!((updates(">>>"), updates("<<<")), (3, 2));
}

/// nghttpx sits between our client and our server.
#[tokio::test]
async fn nghttpx_interoperates_as_server_and_client() {
    let mut fixture = Fixture::new().await;
    let backend_port = fixture.mesh.server.address.port();
    // nghttpx verifies servers only by host name, and mesh certificates have none.
    let line = |address: SocketAddr| {
        format!(
            "nghttpx --conf=/dev/null --single-process --no-ocsp --log-level=WARN --http2-proxy --padding=40 \
         --frontend={},{} --verify-client --verify-client-cacert=root.pem \
         --backend=127.0.0.1,{backend_port};;proto=h2;tls --insecure --backend-connections-per-host=100 \
         --client-cert-file=client.pem --client-private-key-file=client.pem server.pem server.pem",
            address.ip(),
            address.port()
        )
    };
    let _proxy = fixture.serve(line).await;
    let mesh = &fixture.mesh;
    let transfer = async |length: usize| {
        let (listener, address) = listen().await;
        let (mut client, relay) = mesh.connect(address).await;
        let (read, mut write) = listener.accept().await.unwrap().0.into_split();
        // The server ends first: nghttpx does not pass a client's END_STREAM of a CONNECT on.
        tokio::spawn(
            async move { tokio::io::copy(&mut read.take(length as u64), &mut write).await },
        );
        assert_echo(&mut client, length).await;
        assert_eq!(soon(client.read(&mut [0])).await.unwrap(), 0);
        drop(client);
        let outcome = soon(relay).await.unwrap();
        assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
    };
    join_all(
        [1, 1000, 70_000, 3_000_000]
            .repeat(5)
            .into_iter()
            .map(transfer),
    )
    .await;

    let result = soon(mesh.open("reject:401")).await;
    assert!(
        matches!(result, Err(OpenError::Rejected { status: 401, .. })),
        "{result:?}"
    );

    let (listener, address) = listen().await;
    let (client, _relay) = mesh.connect(address).await;
    let (mut server, _) = listener.accept().await.unwrap();
    client.set_zero_linger().unwrap();
    drop(client);
    let error = soon(server.read(&mut [0])).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(mesh.dial.count(), 1, "all streams shared one tunnel");
}
