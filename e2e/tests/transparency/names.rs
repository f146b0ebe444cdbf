// SPDX-License-Identifier: Apache-2.0
//! The C library's resolver gets the same answers, and the addresses lead to the same hosts.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::resolver;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use socket2::Type;

use super::differences::{Observations, unexpected};
use super::fixture::{Host, Mode, lab, wait_for_service};

const ENTRY_HOST: &str = "host-entry.lab.example";
/// Its entry has an endpoint that is not the host.
const STATIC_HOST: &str = "host-static.lab.example";

/// The result of `getaddrinfo` for each name: its canonical name and its addresses.
fn resolve(pod: &str, names: &[&str]) -> Vec<(String, BTreeSet<IpAddr>)> {
    let script = r#"for name; do getent ahosts "$name"; echo ===; done"#;
    let output = lab()
        .run_ok(&[&["exec", pod, "--", "sh", "-c", script, "sh"], names].concat())
        .unwrap();

    let answers = output.split_terminator("===\n").map(|lines| {
        let canonical = lines
            .lines()
            .next()
            .and_then(|line| line.split_whitespace().nth(2));
        let addresses = lines
            .lines()
            .filter_map(|line| line.split_whitespace().next()?.parse().ok());
        (
            canonical.unwrap_or_default().to_owned(),
            addresses.collect(),
        )
    });
    answers.collect()
}

fn apply_entries() {
    let entry = format!(
        "{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: entry, namespace: shop}},
          spec: {{hosts: [{ENTRY_HOST}], resolution: DNS, ports: [{{name: tcp, number: 7200, protocol: TCP}}]}}}}
---
{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: static, namespace: meshed}},
          spec: {{hosts: [{STATIC_HOST}], resolution: STATIC, endpoints: [{{address: 192.0.2.7}}], ports: [{{name: tcp, number: 7200, protocol: TCP}}]}}}}"
    );
    static APPLIED: std::sync::Once = std::sync::Once::new();
    APPLIED.call_once(|| drop(lab().apply(&entry).unwrap()));
    for name in ["shop/entry", "meshed/static"] {
        wait_for_service(lab(), name, |found| {
            found["vips"]
                .as_array()
                .is_some_and(|vips| !vips.is_empty())
        });
    }
}

/// Forms of a Service's name, most of which exist under some search domain.
fn random_name(seed: u64) -> String {
    let rng = &mut StdRng::seed_from_u64(seed);
    let service = *["ledger.strict", "web.shop", "nothing.shop", "web.nowhere"]
        .choose(rng)
        .unwrap();
    let labels = ["svc", "cluster", "local"];
    let length = rng.random_range(0..=labels.len());
    [&[service], &labels[..length]].concat().join(".")
}

#[test]
fn names_resolve_as_without_the_mesh() {
    apply_entries();
    let mut cases = vec![
        (
            "absolute-name".to_owned(),
            "ledger.strict.svc.cluster.local.".to_owned(),
        ),
        (
            "absolute-short-name".to_owned(),
            "ledger.strict.".to_owned(),
        ),
        (
            "outside-host".to_owned(),
            "host-other.lab.example".to_owned(),
        ),
        ("unknown-host".to_owned(), "nothing.lab.example".to_owned()),
        ("entry-host".to_owned(), ENTRY_HOST.to_owned()),
    ];
    cases.extend((0..24).map(random_name).map(|name| (name.clone(), name)));

    let names = Vec::from_iter(cases.iter().map(|(_, name)| name.as_str()));
    let [plain, meshed] = [Mode::Plain, Mode::Meshed].map(|mode| -> Observations {
        let answers = resolve(&mode.pod("client"), &names).into_iter();
        cases
            .iter()
            .zip(answers)
            .map(|((case, _), answer)| (case.clone(), format!("{answer:?}")))
            .collect()
    });
    assert!(
        plain["ledger.strict.svc"].contains("ledger.strict.svc.cluster.local"),
        "{plain:#?}"
    );

    let problems = unexpected("dns", Mode::Meshed, &plain, &meshed);
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

/// The addresses that DNS capture returns for an entry's host.
fn allocated(host: &str, port: u16) -> Vec<SocketAddr> {
    let addresses = resolve("meshed/client", &[host]).remove(0).1;
    assert!(
        addresses.len() == 2 && !addresses.contains(&resolver().v4.into()),
        "{addresses:?}"
    );
    addresses
        .into_iter()
        .map(|ip| SocketAddr::new(ip, port))
        .collect()
}

#[test]
fn a_port_that_an_entry_does_not_list_reaches_its_host() {
    apply_entries();
    let listener = Host::of(lab(), "resolver").listen(7201);

    for address in allocated(ENTRY_HOST, 7201) {
        let mut client = Host::of(lab(), "meshed/client").connect(address).unwrap();
        listener.accept().unwrap().0.write_all(b"hello").unwrap();
        let mut greeting = String::new();
        client.read_to_string(&mut greeting).unwrap();
        assert_eq!(greeting, "hello", "{address}");
    }
}

#[test]
fn udp_reaches_the_host_of_an_entry() {
    apply_entries();
    let any = SocketAddr::from(([0_u16; 8], 7202));
    let server = Host::of(lab(), "resolver").socket(any, Type::DGRAM);
    server.bind(&any.into()).unwrap();
    let server = UdpSocket::from(server);

    for address in [ENTRY_HOST, STATIC_HOST]
        .map(|host| allocated(host, 7202))
        .concat()
    {
        let client = UdpSocket::from(Host::of(lab(), "meshed/client").socket(address, Type::DGRAM));
        // A connected socket takes replies only from the address that it dialled.
        client.connect(address).unwrap();
        let mut buffer = [0; 8];
        for payload in [b"first", b"again"] {
            client.send(payload).unwrap();
            let (length, from) = server.recv_from(&mut buffer).unwrap();
            server.send_to(&buffer[..length], from).unwrap();
            let length = client.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], payload, "{address}");
        }
    }
}

/// The head of a request that the client sends to an outside host behind a waypoint.
fn head_at_outside_host(listener: &std::net::TcpListener, address: SocketAddr) -> String {
    let mut client = Host::of(lab(), "meshed/client").connect(address).unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nhost: host-egress.lab.example\r\nx-forwarded-for: 192.0.2.1\r\n\r\n").unwrap();

    let mut server = listener.accept().unwrap().0;
    let head = super::fixture::read_head(&mut server).unwrap();
    server
        .write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
        .unwrap();
    super::fixture::read_head(&mut client).unwrap();
    head
}

#[test]
fn an_outside_host_learns_the_client_only_with_the_annotation() {
    let waypoint = e2e::handle::waypoints::Waypoint {
        name: "egress",
        vip_suffix: 121,
        ..super::fixture::WAYPOINT
    };
    super::fixture::wait_until_known(lab(), &waypoint.deploy(lab()).unwrap(), "HBONE");
    lab()
        .apply(
            "{apiVersion: networking.istio.io/v1, kind: ServiceEntry,
              metadata: {name: outside, namespace: meshed, labels: {istio.io/use-waypoint: egress}},
              spec: {hosts: [host-egress.lab.example], addresses: [240.240.9.9], resolution: DNS, ports: [{name: http, number: 7203, protocol: HTTP}]}}",
        )
        .unwrap();
    super::fixture::wait_for_waypoint(lab(), "meshed/outside");
    let listener = Host::of(lab(), "resolver").listen(7203);
    let address = SocketAddr::from(([240, 240, 9, 9], 7203));

    let head = head_at_outside_host(&listener, address);
    assert!(
        head.contains("x-forwarded-for: 192.0.2.1\r\n") && !head.contains("spiffe"),
        "{head}"
    );

    let annotation = "annotations: {ambient.istio.io/xfcc-include-client-identity: 'true'}, labels: {istio.io/waypoint-for";
    lab()
        .apply(
            &waypoint
                .manifest_without_pod()
                .replace("labels: {istio.io/waypoint-for", annotation),
        )
        .unwrap();
    let client = lab().v4("meshed/client", 0).unwrap().ip();
    eventually("the waypoint names the client", HANG_TIMEOUT, || {
        let head = head_at_outside_host(&listener, address);
        ensure!(
            head.contains(&format!("192.0.2.1, {client}\r\n")) && head.contains("uri=spiffe://"),
            "{head}"
        );
        Ok(())
    })
    .unwrap();
}
