// SPDX-License-Identifier: Apache-2.0
//! Programs that share no line with this crate or its libraries, at either end: OpenSSL for records, nghttpx for frames.
//! Debian has them as `openssl` and `nghttp2-proxy`.

#![allow(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod common;

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use common::{Mesh, by_hyper, echo, hear_again, id, key, listen, soon};
use futures_util::future::join_all;
use hbone::{Config, End, OpenError};
use identity::testing::{Validity, uri};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Join};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// Both suites, and records as we never make them: short ones that cut frames' headers in two, and padded ones.
const MANNERS: [&str; 2] = [
    "-ciphersuites TLS_AES_256_GCM_SHA384 -groups X25519 -max_send_frag 517",
    "-ciphersuites TLS_AES_128_GCM_SHA256 -groups P-256 -record_padding 4096",
];

/// A mesh whose ends renew their keys all the time, and its certificates as files.
struct Ground {
    mesh: Mesh,
    files: tempfile::TempDir,
}

impl Ground {
    async fn new() -> Self {
        let mesh = Mesh::with(Config {
            records_per_key: 20,
            ..common::config()
        })
        .await;
        let files = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(files.path().join(name), text).unwrap();
        write("root.pem", mesh.authority.root_pem());
        for account in ["client", "server"] {
            let key = rcgen::KeyPair::generate().unwrap();
            let validity = Validity::lasting(Duration::from_secs(3600));
            let leaf = mesh.authority.sign(&key, vec![uri(&id(account))], validity);
            write(&format!("{account}.pem"), &(leaf + &key.serialize_pem()));
        }
        Self { mesh, files }
    }

    fn run(&self, line: &str, errors: Stdio) -> Child {
        let mut words = line.split_whitespace();
        let mut command = Command::new(words.next().unwrap());
        command
            .args(words)
            .current_dir(&self.files)
            .kill_on_drop(true);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors);
        command
            .spawn()
            .unwrap_or_else(|error| panic!("{line}: {error}; is it installed, and on the path?"))
    }

    fn s_client(&self, more: &str, errors: Stdio) -> Child {
        let to = self.mesh.server.address;
        let trust = "-cert client.pem -CAfile root.pem -verify_return_error -verify_quiet";
        self.run(
            &format!("openssl s_client -quiet -alpn h2 -connect {to} {trust} {more}"),
            errors,
        )
    }

    /// Runs a server, to which the mesh's client goes from now on.
    async fn serve(&mut self, line: impl FnOnce(SocketAddr) -> String) -> Child {
        // An address of its own, so that no other test's connection draws the port meanwhile.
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

/// What OpenSSL secures.
fn plain(program: &mut Child) -> Join<ChildStdout, ChildStdin> {
    tokio::io::join(
        program.stdout.take().unwrap(),
        program.stdin.take().unwrap(),
    )
}

#[tokio::test]
async fn openssl_is_served() {
    let ground = Ground::new().await;
    for manner in MANNERS {
        let mut client = ground.s_client(manner, Stdio::inherit());
        hear_again(
            by_hyper::open(plain(&mut client), echo().await).await,
            3_000_000,
        )
        .await;
    }
}

#[tokio::test]
async fn openssl_serves() {
    for manner in MANNERS {
        let mut ground = Ground::new().await;
        let trust =
            "-cert server.pem -CAfile root.pem -Verify 2 -verify_return_error -verify_quiet";
        let line = |at| format!("openssl s_server -quiet -alpn h2 -accept {at} {trust} {manner}");
        let mut server = ground.serve(line).await;
        let mut secured = BufReader::new(plain(&mut server));
        tokio::spawn(async move {
            // What it says before a client does would go to the connection that only looked whether it listens.
            secured.fill_buf().await.unwrap();
            by_hyper::echo(secured).await;
        });
        let (client, _relay) = ground.mesh.connect(ground.mesh.key.address).await;
        hear_again(client, 3_000_000).await;
    }
}

#[tokio::test]
async fn openssl_renews_its_keys_asks_for_ours_and_takes_leave() {
    let mut ground = Ground::new().await;
    let mut client = ground.s_client("-no_ign_eof -msg -msgfile messages", Stdio::piped());
    let mut told = BufReader::new(client.stderr.take().unwrap()).lines();
    let mut tunnel = plain(&mut client);
    tunnel
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    // Its commands for a new key; the capital asks for ours too.
    for command in ["", "k\n", "K\n", "K\n"] {
        tunnel.write_all(command.as_bytes()).await.unwrap();
        while !command.is_empty() && soon(told.next_line()).await.unwrap().unwrap() != "KEYUPDATE" {
        }
        tunnel
            .write_all(b"\0\0\x08\x06\0\0\0\0\0anybody?")
            .await
            .unwrap();
        let mut heard = Vec::new();
        while !heard.ends_with(b"anybody?") {
            heard.push(soon(tunnel.read_u8()).await.unwrap());
        }
    }
    drop(tunnel.into_inner().1);
    soon(ground.mesh.server.ended.recv())
        .await
        .unwrap()
        .unwrap();
    soon(client.wait()).await.unwrap();
    let messages = std::fs::read_to_string(ground.files.path().join("messages")).unwrap();
    let updates = |way| {
        messages
            .lines()
            .filter(|line| line.starts_with(way) && line.ends_with("KeyUpdate"))
            .count()
    };
    assert_eq!((updates(">>>"), updates("<<<")), (3, 2));
}

/// Between our two ends it is the server of one and the client of the other.
#[tokio::test]
async fn nghttpx_serves_and_is_served() {
    let mut ground = Ground::new().await;
    let behind = ground.mesh.server.address.port();
    // It verifies servers by host names alone, of which the mesh has none.
    let line = |at: SocketAddr| {
        format!(
            "nghttpx --conf=/dev/null --single-process --no-ocsp --log-level=WARN --http2-proxy --padding=40 \
         --frontend={},{} --verify-client --verify-client-cacert=root.pem \
         --backend=127.0.0.1,{behind};;proto=h2;tls --insecure --backend-connections-per-host=100 \
         --client-cert-file=client.pem --client-private-key-file=client.pem server.pem server.pem",
            at.ip(),
            at.port()
        )
    };
    let _proxy = ground.serve(line).await;
    let mesh = &ground.mesh;
    let talk = async |length: usize| {
        let (listener, address) = listen().await;
        let (mut client, relay) = mesh.connect(address).await;
        let (read, mut write) = listener.accept().await.unwrap().0.into_split();
        // The server ends first: nghttpx does not pass a client's END_STREAM of a CONNECT on.
        tokio::spawn(
            async move { tokio::io::copy(&mut read.take(length as u64), &mut write).await },
        );
        hear_again(&mut client, length).await;
        assert_eq!(soon(client.read(&mut [0])).await.unwrap(), 0);
        drop(client);
        let outcome = soon(relay).await.unwrap();
        assert!(matches!(outcome.end, End::Finished), "{outcome:?}");
    };
    join_all([1, 1000, 70_000, 3_000_000].repeat(5).into_iter().map(talk)).await;

    let refused = soon(mesh.open("reject:401")).await;
    assert!(
        matches!(refused, Err(OpenError::Refused { status: 401, .. })),
        "{refused:?}"
    );

    let (listener, address) = listen().await;
    let (client, _relay) = mesh.connect(address).await;
    let (mut server, _) = listener.accept().await.unwrap();
    client.set_zero_linger().unwrap();
    drop(client);
    let error = soon(server.read(&mut [0])).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(mesh.dial.count(), 1, "one tunnel carried all");
}
