// SPDX-License-Identifier: Apache-2.0
//! Interoperability between the native and h2 engines, with either engine at either end.

use std::time::Duration;

use super::common::{Mesh, assert_echo, echo, listen, pattern, soon};
use hbone::{Config, Engine, RelayEnd, Side};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::{TcpListener, TcpStream};

const PAIRS: [(Engine, Engine); 3] = [
    (Engine::Native, Engine::H2),
    (Engine::H2, Engine::Native),
    (Engine::Native, Engine::Native),
];

fn config_with(engine: Engine) -> Config {
    Config {
        engine,
        ..super::common::config()
    }
}

/// The scenario of one connection.
#[derive(Debug, Clone)]
struct Transfer {
    seed: u8,
    up: usize,
    down: usize,
    write_size: usize,
    end: CloseMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseMode {
    /// The client half-closes first, then the server responds.
    ClientFirst,
    /// Both send at the same time.
    Together,
    /// The client aborts after it has received everything.
    Abort,
}

fn any_transfer() -> impl Strategy<Value = Transfer> {
    let size =
        || prop_oneof![3 => 0usize..2000, 2 => 10_000usize..200_000, 1 => 200_000usize..3_000_000];
    let end = prop_oneof![
        Just(CloseMode::ClientFirst),
        Just(CloseMode::Together),
        Just(CloseMode::Abort)
    ];
    (any::<u8>(), size(), size(), 1usize..300_000, end).prop_map(
        |(seed, up, down, write_size, end)| {
            Transfer {
                seed,
                up,
                // At least one response byte: otherwise an abort could overtake the upload.
                down: down + 1,
                write_size,
                end,
            }
        },
    )
}

async fn run_server(listener: &TcpListener, transfer: &Transfer) -> TcpStream {
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    let (mut read, mut write) = server.split();
    let receive = async {
        let mut received = vec![0; transfer.up];
        read.read_exact(&mut received).await.unwrap();
        assert!(
            received == pattern(transfer.seed, transfer.up),
            "client to server"
        );
        if transfer.end == CloseMode::ClientFirst {
            assert_eq!(
                read.read(&mut [0; 1]).await.unwrap(),
                0,
                "FIN from the client"
            );
        }
    };
    let response = pattern(transfer.seed ^ 0xff, transfer.down);
    if transfer.end != CloseMode::Together {
        soon(receive).await;
        soon(write.write_all(&response)).await.unwrap();
    } else {
        soon(async { tokio::join!(receive, async { write.write_all(&response).await.unwrap() }) })
            .await;
    }
    if transfer.end != CloseMode::Abort {
        write.shutdown().await.unwrap();
    }
    server
}

async fn run_client(mut client: TcpStream, transfer: &Transfer) {
    let (mut read, mut write) = client.split();
    let send = async {
        for part in pattern(transfer.seed, transfer.up).chunks(transfer.write_size) {
            write.write_all(part).await.unwrap();
        }
        if transfer.end == CloseMode::ClientFirst {
            write.shutdown().await.unwrap();
        }
    };
    let receive = async {
        let mut received = vec![0; transfer.down];
        read.read_exact(&mut received).await.unwrap();
        assert!(
            received == pattern(transfer.seed ^ 0xff, transfer.down),
            "server to client"
        );
    };
    soon(async { tokio::join!(send, receive) }).await;
    if transfer.end == CloseMode::Abort {
        client.set_zero_linger().unwrap();
        return;
    }
    assert_eq!(
        soon(read.read(&mut [0; 1])).await.unwrap(),
        0,
        "FIN from the server"
    );
}

async fn run_transfers(client: Engine, server: Engine, transfers: &[Transfer]) {
    let mut mesh = Mesh::with_configs(config_with(client), config_with(server)).await;
    let run_one = async |transfer: &Transfer| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (socket, relay) = mesh.connect(listener.local_addr().unwrap()).await;
        let (mut accepted, ()) = tokio::join!(
            run_server(&listener, transfer),
            run_client(socket, transfer)
        );
        if transfer.end == CloseMode::Abort {
            let error = soon(accepted.read(&mut [0; 1])).await.unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
        drop(accepted);
        let outcome = soon(relay).await.unwrap();
        match transfer.end {
            CloseMode::Abort => assert!(
                matches!(outcome.end, RelayEnd::Reset { by: Side::Near }),
                "{outcome:?}"
            ),
            _ => assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}"),
        }
    };
    futures_util::future::join_all(transfers.iter().map(run_one)).await;
    assert_eq!(mesh.dial.count(), 1, "all streams shared one tunnel");
    let total = |part: fn(&Transfer) -> usize| transfers.iter().map(part).sum::<usize>() as u64;
    let counted = (mesh.meter.sent(), mesh.meter.received());
    assert_eq!(
        counted,
        (
            total(|transfer| transfer.up),
            total(|transfer| transfer.down)
        )
    );
    for _ in transfers {
        soon(mesh.server.outcomes.recv()).await.unwrap();
    }
    while mesh.pool.streams() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Writes endlessly until it has received `limit` bytes or the other end has finished.
async fn saturate(socket: &mut TcpStream, limit: u64) -> std::io::Result<u64> {
    // Megabytes in this buffer would cost time and never reach the tunnel.
    socket2::SockRef::from(&*socket).set_send_buffer_size(64 << 10)?;
    let (read, mut write) = socket.split();
    let (mut read, mut discard) = (read.take(limit), sink());
    let endless = async {
        static BLOCK: [u8; 64 << 10] = [7; _];
        loop {
            write.write_all(&BLOCK).await?;
        }
    };
    tokio::select! {
        received = copy(&mut read, &mut discard) => received,
        result = endless => result,
    }
}

/// Saturates connections in both directions. One end of each aborts after receiving the given number of bytes.
async fn run_aborts(client: Engine, server: Engine, aborts: &[(bool, u64)]) {
    let mesh = Mesh::with_configs(config_with(client), config_with(server)).await;
    let (mut bystander, _relay) = mesh.connect(echo().await).await;
    let run_one = async |&(by_server, after): &(bool, u64)| {
        let (listener, address) = listen().await;
        let (mut aborting, relay) = mesh.connect(address).await;
        let (mut other, _) = soon(listener.accept()).await.unwrap();
        if by_server {
            std::mem::swap(&mut aborting, &mut other);
        }
        let send_reset = async move {
            assert_eq!(saturate(&mut aborting, after).await.unwrap(), after);
            aborting.set_zero_linger().unwrap();
        };
        let ((), observed) = tokio::join!(soon(send_reset), soon(saturate(&mut other, u64::MAX)));
        let observed = observed.map_err(|error| error.kind());
        assert_eq!(
            observed,
            Err(std::io::ErrorKind::ConnectionReset),
            "{client:?} to {server:?}"
        );
        let outcome = soon(relay).await.unwrap();
        assert!(matches!(outcome.end, RelayEnd::Reset { .. }), "{outcome:?}");
    };
    let all = futures_util::future::join_all(aborts.iter().map(run_one));
    tokio::join!(all, assert_echo(&mut bystander, 500_000));
    assert_echo(&mut bystander, 500_000).await;
    assert_eq!(mesh.dial.count(), 1, "all streams shared one tunnel");
}

fn for_all_pairs<S: Strategy>(strategy: S, test: impl AsyncFn(Engine, Engine, &[S::Value])) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let config = ProptestConfig {
        cases: 12,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    proptest!(config, |(cases in proptest::collection::vec(strategy, 1..12))| {
        for (client, server) in PAIRS {
            runtime.block_on(test(client, server, &cases));
        }
    });
}

#[test]
fn arbitrary_transfers_work_between_all_engine_pairs() {
    for_all_pairs(any_transfer(), run_transfers);
}

#[test]
fn an_abort_at_any_time_resets_the_other_end_and_spares_other_streams() {
    for_all_pairs(
        (any::<bool>(), prop_oneof![0u64..3, 3u64..1_000_000]),
        run_aborts,
    );
}

#[tokio::test]
async fn tls_keys_are_updated_mid_transfer_in_both_directions() {
    for (client, server) in PAIRS {
        let frequent_updates = |engine| Config {
            records_per_key: 7,
            ..config_with(engine)
        };
        let mesh = Mesh::with_configs(frequent_updates(client), frequent_updates(server)).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (socket, relay) = mesh.connect(listener.local_addr().unwrap()).await;
        let transfer = Transfer {
            seed: 9,
            up: 5_000_000,
            down: 5_000_000,
            write_size: 30_000,
            end: CloseMode::Together,
        };
        tokio::join!(
            run_server(&listener, &transfer),
            run_client(socket, &transfer)
        );
        let outcome = soon(relay).await.unwrap();
        assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
    }
}
