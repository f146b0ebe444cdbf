// SPDX-License-Identifier: Apache-2.0
//! Runs in its own network namespace, with a fake DNS server on port 53, the only port that resolv.conf can refer to.

use std::net::UdpSocket as StdUdpSocket;
use std::sync::atomic::{AtomicUsize, Ordering};

use capture::Netns;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::*;

/// The records of one name, and their TTL.
struct Zone {
    name: &'static str,
    rcode: u8,
    addresses: &'static [&'static str],
    ttl: u32,
}

const ZONES: &[Zone] = &[
    Zone {
        name: "both.example",
        rcode: 0,
        addresses: &["192.0.2.1", "192.0.2.2", "2001:db8::1"],
        ttl: 60,
    },
    Zone {
        name: "six.example",
        rcode: 0,
        addresses: &["2001:db8::6"],
        ttl: 60,
    },
    Zone {
        name: "short.example",
        rcode: 0,
        addresses: &["192.0.2.3"],
        ttl: 0,
    },
    Zone {
        name: "own.example",
        rcode: 0,
        addresses: &["127.0.0.1", "0.0.0.0"],
        ttl: 60,
    },
    Zone {
        name: "broken.example",
        rcode: 2,
        addresses: &[],
        ttl: 60,
    },
];

struct Fixture {
    resolver: Arc<HostResolver>,
    netns: Arc<Netns>,
    queries: Arc<AtomicUsize>,
    metrics: Metrics,
    _files: tempfile::TempDir,
}

impl Fixture {
    fn new(ipv6: Ipv6) -> Self {
        let netns = Netns::create().expect("needs root");
        netns.loopback_up().unwrap();
        add_server_address(&netns);
        let socket = netns
            .enter(|| StdUdpSocket::bind((SERVER, 53)))
            .unwrap()
            .unwrap();
        socket.set_nonblocking(true).unwrap();
        let queries = Arc::new(AtomicUsize::new(0));
        tokio::spawn(serve(
            UdpSocket::from_std(socket).unwrap(),
            Arc::clone(&queries),
        ));
        let files = tempfile::tempdir().unwrap();
        let conf = files.path().join("resolv.conf");
        std::fs::write(
            &conf,
            format!("nameserver {SERVER}\noptions timeout:30 attempts:1\n"),
        )
        .unwrap();
        let metrics = Metrics::default();
        Self {
            resolver: Arc::new(HostResolver::new(
                Upstreams::read(conf),
                ipv6,
                metrics.clone(),
            )),
            netns: Arc::new(netns),
            queries,
            metrics,
            _files: files,
        }
    }

    async fn resolve(&self, host: &str, original: &str) -> Result<IpAddr, HostError> {
        let options = SocketContext {
            source: None,
            netns: &self.netns,
            mark: None,
        };
        let source = source();
        self.resolver
            .resolve(options, &source, &host.into(), original.parse().unwrap())
            .await
    }

    fn queries(&self) -> usize {
        self.queries.load(Ordering::Relaxed)
    }
}

/// Not a loopback address, which resolv.conf must not contain.
const SERVER: std::net::Ipv4Addr = std::net::Ipv4Addr::new(10, 77, 53, 53);

fn add_server_address(netns: &Netns) {
    let add = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let (connection, links, _) = rtnetlink::new_connection().unwrap();
            tokio::spawn(connection);
            let loopback = nix::net::if_::if_nametoindex(c"lo").unwrap();
            links
                .address()
                .add_ip(loopback, SERVER.into(), 32)
                .execute()
                .await
                .unwrap();
        });
    };
    netns
        .spawn_thread_in("netlink", add)
        .unwrap()
        .join()
        .unwrap()
        .unwrap();
}

fn source() -> Workload {
    let identity = "spiffe://cluster.local/ns/shop/sa/a".parse().unwrap();
    Workload::new("uid", "shop", identity)
}

async fn serve(socket: UdpSocket, queries: Arc<AtomicUsize>) {
    let mut buffer = vec![0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
        queries.fetch_add(1, Ordering::Relaxed);
        // Long enough for concurrent lookups to overlap.
        tokio::time::sleep(Duration::from_millis(20)).await;
        socket
            .send_to(&respond(&buffer[..length]), client)
            .await
            .unwrap();
    }
}

fn respond(query: &[u8]) -> Vec<u8> {
    let parsed = Query::parse(query).unwrap();
    let zone = ZONES.iter().find(|zone| {
        parsed
            .host()
            .is_some_and(|host| host.starts_with(zone.name))
    });
    let mut response = query.to_vec();
    response[2] |= 0x80;
    response[3] |= zone.map_or(3, |zone| zone.rcode);
    let (mut count, ttl) = (0_u8, zone.map_or(0, |zone| zone.ttl));
    for ip in zone.map_or(&[][..], |zone| zone.addresses) {
        let ip: IpAddr = ip.parse().unwrap();
        if Some(Family::of(ip)) != parsed.family() {
            continue;
        }
        count += 1;
        let data = match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        response.extend([0xc0, 0x0c]);
        response.extend(Family::of(ip).record_type().0.to_be_bytes());
        response.extend([0, 1]);
        response.extend(ttl.to_be_bytes());
        response.extend([0, u8::try_from(data.len()).unwrap()]);
        response.extend(data);
    }
    response[7] = count;
    response
}

#[tokio::test]
async fn client_family_is_preferred_with_fallback_to_the_other() {
    let fixture = Fixture::new(Ipv6::Enabled);
    let v4 = fixture.resolve("both.example", "10.0.0.1").await.unwrap();
    assert!(
        ["192.0.2.1", "192.0.2.2"].contains(&&*v4.to_string()),
        "{v4}"
    );
    let v6 = fixture.resolve("both.example", "fd00::1").await.unwrap();
    assert_eq!(v6.to_string(), "2001:db8::1");
    let other = fixture.resolve("six.example", "10.0.0.1").await.unwrap();
    assert_eq!(other.to_string(), "2001:db8::6");
    let text = fixture.metrics.render();
    let counted = text
        .lines()
        .find(|line| line.contains("istio_on_demand_dns_total{") && line.contains("both.example"));
    assert!(counted.is_some_and(|line| line.ends_with(" 2")), "{text}");
}

#[tokio::test]
async fn aaaa_is_not_queried_when_ipv6_is_disabled() {
    let fixture = Fixture::new(Ipv6::Disabled);
    let none = fixture.resolve("six.example", "fd00::1").await;
    assert_eq!(none, Err(HostError::NoAddress));
    assert_eq!(fixture.queries(), 1);
}

#[tokio::test]
async fn concurrent_lookups_share_a_query_and_cache_for_the_ttl() {
    let fixture = Arc::new(Fixture::new(Ipv6::Enabled));
    let mut lookups = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let fixture = Arc::clone(&fixture);
        lookups.spawn(async move { fixture.resolve("both.example", "10.0.0.1").await });
    }
    for result in lookups.join_all().await {
        result.unwrap();
    }
    assert_eq!(fixture.queries(), 2, "once for each family");
    let start = Instant::now();
    fixture.resolve("short.example", "10.0.0.1").await.unwrap();
    fixture.resolve("short.example", "10.0.0.1").await.unwrap();
    let queries = fixture.queries();
    assert!(
        queries == 4 || start.elapsed() >= TTL_RANGE.0,
        "answers are cached for at least 1 s"
    );
    tokio::time::sleep(TTL_RANGE.0).await;
    fixture.resolve("short.example", "10.0.0.1").await.unwrap();
    fixture.resolve("both.example", "10.0.0.1").await.unwrap();
    assert_eq!(fixture.queries(), queries + 2);
}

#[tokio::test]
async fn unresolvable_host_reports_the_cause() {
    let fixture = Fixture::new(Ipv6::Enabled);
    let (loopback, missing, broken) = tokio::join!(
        fixture.resolve("own.example", "10.0.0.1"),
        fixture.resolve("gone.example", "10.0.0.1"),
        fixture.resolve("broken.example", "10.0.0.1"),
    );
    assert_eq!(
        loopback,
        Err(HostError::NoAddress),
        "loopback is never a valid endpoint address"
    );
    assert_eq!(missing, Err(HostError::NoAddress));
    let broken = broken.unwrap_err().to_string();
    assert!(broken.starts_with("it can't be resolved: "), "{broken}");
    let wildcard = fixture.resolve("*.example", "10.0.0.1").await;
    assert_eq!(wildcard, Err(HostError::InvalidName));
}

#[tokio::test]
async fn cancelled_lookup_does_not_block_the_next_one() {
    let fixture = Fixture::new(Ipv6::Enabled);
    {
        let first = fixture.resolve("both.example", "10.0.0.1");
        let soon = Duration::from_millis(5);
        assert!(
            tokio::time::timeout(soon, first).await.is_err(),
            "cancelled"
        );
    }
    fixture.resolve("both.example", "10.0.0.1").await.unwrap();
}
