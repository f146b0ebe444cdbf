// SPDX-License-Identifier: Apache-2.0
//! Revocation of a client's, a server's and ztunnel's own certificate, for new and for open connections.

use std::time::{Duration, SystemTime};

use anyhow::ensure;
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, HeldConnection, eventually};
use e2e::topology::Node;
use rcgen::{
    CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber,
};

use crate::trust::fixture::{ClientPod, Fixture, lock_lab};

const WEB: &str = "spiffe://cluster.local/ns/shop/sa/web";

/// A CRL that revokes `serial`, issued by one of the lab's CAs: `ca` (the intermediate, which signs workloads) or
/// `root`.
pub(crate) fn make_crl(fixture: &Fixture, ca_name: &str, serial: &str) -> String {
    let dir = fixture.lab.state().istiod().join("ca");
    let read_file = |name: String| std::fs::read_to_string(dir.join(name)).unwrap();
    let key = KeyPair::from_pem(&read_file(format!("{ca_name}-key.pem"))).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read_file(format!("{ca_name}-cert.pem")), key).unwrap();
    let now = SystemTime::now();
    let revoked = RevokedCertParams {
        serial_number: SerialNumber::from_slice(&decimal_to_bytes(serial)),
        revocation_time: now.into(),
        reason_code: None,
        invalidity_date: None,
    };
    let params = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + Duration::from_secs(3600)).into(),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    params.signed_by(&issuer).unwrap().pem().unwrap()
}

/// Converts a decimal number to big-endian bytes.
fn decimal_to_bytes(decimal: &str) -> Vec<u8> {
    let mut bytes = vec![0u8];
    for digit in decimal.bytes() {
        let mut carry = u32::from(digit - b'0');
        for byte in bytes.iter_mut().rev() {
            carry += u32::from(*byte) * 10;
            *byte = carry as u8;
            carry >>= 8;
        }
        if carry > 0 {
            bytes.insert(0, carry as u8);
        }
    }
    bytes
}

/// An open connection from node a to node b in its own tunnel, and the serial numbers of both ends' certificates.
struct OpenConnection<'l> {
    client: ClientPod<'l>,
    connection: HeldConnection,
    client_serial: String,
    server_serial: String,
}

impl<'l> OpenConnection<'l> {
    fn new(fixture: &'l Fixture, name: &'static str) -> Self {
        let client = fixture.new_client(name);
        let leaf = |node, identity: &str| {
            fixture
                .certificates(node, identity)
                .unwrap()
                .remove(0)
                .serial
        };
        // Connect once, so that both ztunnels have the certificates.
        try_echo(fixture, &client).unwrap();
        let (client_serial, server_serial) = (leaf(Node::A, &client.identity), leaf(Node::B, WEB));
        let connection = fixture
            .lab
            .hold(&client.pod, fixture.echo_address("shop/web-b"))
            .unwrap();
        Self {
            client,
            connection,
            client_serial,
            server_serial,
        }
    }
}

fn rejections(fixture: &Fixture, node: Node, reporter: &str) -> f64 {
    let metrics = fixture.lab.metrics(node).unwrap();
    metrics.sum(
        "istio_crl_policy_rejections_total",
        &[("reporter", reporter)],
    )
}

fn is_revoked(entry: &Entry) -> bool {
    let error = entry.error().unwrap_or_default();
    error.starts_with(
        "connection closed: peer certificate revoked by CRL: peer's certificate with serial ",
    ) && error.contains(" was revoked by ")
}

fn revoked_closes(fixture: &Fixture, node: Node, reporter: &str) -> f64 {
    let metrics = fixture.lab.metrics(node).unwrap();
    let labels = [("reporter", reporter), ("response_flags", "CERT_REVOKED")];
    metrics.sum("istio_tcp_connections_closed_total", &labels)
}

fn try_echo(fixture: &Fixture, client: &ClientPod<'_>) -> anyhow::Result<()> {
    let target = fixture.echo_address("shop/web-b").to_string();
    let report = fixture.lab.traffic(&client.pod, &["echo", &target])?;
    ensure!(report.is_done(), "{}", report.outcome);
    Ok(())
}

/// Waits until the ztunnel of `node` has a CRL with one certificate, then asserts that the client is always denied.
fn assert_denied(fixture: &Fixture, node: Node, client: &ClientPod<'_>) {
    fixture.wait_for_crl(node, 1.0);
    let target = fixture.echo_address("shop/web-b").to_string();
    fixture
        .lab
        .require_denied(&client.pod, &["echo", &target])
        .unwrap();
}

#[test]
fn a_revoked_client_is_disconnected_and_denied_until_it_has_a_new_certificate() {
    let fixture = lock_lab();
    let before = rejections(&fixture, Node::B, "destination");
    let open = OpenConnection::new(&fixture, "robbed");
    fixture.set_crl(Node::B, &make_crl(&fixture, "ca", &open.client_serial));
    let report = open.connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert!(!report.is_done(), "{report:?}");
    let entry = fixture
        .lab
        .wait_for_access_log(Node::B, "a revoked client", |entry| {
            is_revoked(entry) && entry.is("src.identity", &open.client.identity)
        })
        .unwrap();
    assert!(entry.is("dst.identity", WEB), "{entry}");
    assert!(revoked_closes(&fixture, Node::B, "destination") >= 1.0);
    let after = rejections(&fixture, Node::B, "destination");
    assert!(after > before, "{after} after {before}");
    assert_denied(&fixture, Node::B, &open.client);
    // The client's ztunnel requests a new certificate once it has the CRL too.
    fixture.set_crl(Node::A, &make_crl(&fixture, "ca", &open.client_serial));
    eventually("the client is back", HANG_TIMEOUT, || {
        try_echo(&fixture, &open.client)
    })
    .unwrap();
}

#[test]
fn clients_disconnect_from_a_revoked_server() {
    let fixture = lock_lab();
    let open = OpenConnection::new(&fixture, "careful");
    fixture.set_crl(Node::A, &make_crl(&fixture, "ca", &open.server_serial));
    let report = open.connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert!(!report.is_done(), "{report:?}");
    fixture
        .lab
        .wait_for_access_log(Node::A, "a revoked server", |entry| {
            is_revoked(entry) && entry.is("src.identity", &open.client.identity)
        })
        .unwrap();
    assert!(revoked_closes(&fixture, Node::A, "source") >= 1.0);
    assert!(rejections(&fixture, Node::A, "source") >= 1.0);
    assert_denied(&fixture, Node::A, &open.client);
    fixture.set_crl(Node::B, &make_crl(&fixture, "ca", &open.server_serial));
    eventually("the server is back", HANG_TIMEOUT, || {
        try_echo(&fixture, &open.client)
    })
    .unwrap();
}

#[test]
fn a_ztunnel_logs_and_renews_its_own_revoked_certificate() {
    let fixture = lock_lab();
    let client = fixture.new_client("self-aware");
    try_echo(&fixture, &client).unwrap();
    let serial = |index: usize| {
        let chain = fixture.certificates(Node::A, &client.identity).unwrap();
        chain[index].serial.clone()
    };
    let revoked = serial(0);
    fixture.set_crl(Node::A, &make_crl(&fixture, "ca", &revoked));
    eventually("another certificate", HANG_TIMEOUT, || {
        ensure!(serial(0) != revoked, "still the revoked one");
        fixture.log_has(Node::A, "own certificate is revoked")
    })
    .unwrap();
    fixture.wait_for_all_ready();
    try_echo(&fixture, &client).unwrap();

    // A new certificate does not help while the intermediate CA is revoked.
    fixture.set_crl(Node::A, &make_crl(&fixture, "root", &serial(1)));
    eventually("not ready", HANG_TIMEOUT, || {
        let error = fixture.ready(Node::A).err().map(|error| error.to_string());
        let message = error.unwrap_or_default();
        ensure!(
            message.contains("own certificates, one of which is revoked"),
            "{message:?}"
        );
        Ok(())
    })
    .unwrap();
    let metrics = fixture.lab.metrics(Node::A).unwrap();
    assert!(metrics.sum("culvert_own_certificates_revoked", &[]) >= 1.0);
    fixture.set_crl(Node::A, "");
    fixture.wait_for_all_ready();
    try_echo(&fixture, &client).unwrap();
}

#[test]
fn an_invalid_crl_keeps_the_previous_one_active() {
    let fixture = lock_lab();
    let open = OpenConnection::new(&fixture, "unmoved");
    fixture.set_crl(Node::B, "-----BEGIN X509 CRL-----\nAAAA");
    eventually("the error is logged", HANG_TIMEOUT, || {
        fixture.log_has(Node::B, "CRL_PATH: cannot be read")
    })
    .unwrap();
    fixture.ready(Node::B).unwrap();
    // A CRL from another issuer with the same serial number.
    fixture.set_crl(Node::B, &make_crl(&fixture, "root", &open.client_serial));
    fixture.wait_for_crl(Node::B, 1.0);
    try_echo(&fixture, &open.client).unwrap();
    assert!(
        open.connection.close().unwrap().is_done(),
        "the connection must stay open"
    );
}
