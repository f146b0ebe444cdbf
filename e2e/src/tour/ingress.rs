// SPDX-License-Identifier: Apache-2.0
//! The tour's ingress checks: a client outside the cluster calls a service of the waypoint checks over HTTPS. The
//! objects stay in the lab, and the certificate in its state directory.

use anyhow::{Context as _, Result, ensure};

use crate::handle::{HANG_TIMEOUT, LabHandle, eventually};
use crate::harness::ingress::{Ingress, ServerCertificate, received_headers};
use crate::topology::{self, IpPair, Node};
use crate::tour::Check;

const OBJECTS: &str = include_str!("ingress.yaml");
const LOAD_BALANCER: &str = include_str!("load-balancer.yaml");
const HOST: &str = "store.example.com";
const PORT: u16 = 443;
/// It runs on node-b.
const BACKEND: &str = "store/old";

pub(super) fn run(lab: &LabHandle) -> Result<Vec<Check>> {
    let certificate = ServerCertificate::generate(lab, HOST, format!("{HOST}.crt"))?;
    lab.apply(&format!(
        "{}\n---\n{OBJECTS}",
        certificate.secret("store", "ingress")
    ))?;
    let mut sources = vec![topology::external()];
    if lab.state().read_record()?.ipam.is_some() {
        lab.apply(LOAD_BALANCER)?;
        // The node that announces the address masquerades the client.
        sources = Node::ALL.map(Node::uplink).to_vec();
    }
    let ingress = Ingress::wait(lab, "store", "ingress")?;
    Ok(vec![
        Check::new("HTTPS from outside", https(&ingress, &certificate)),
        Check::new("mTLS to the pod", upstream(lab, &ingress, &certificate)),
        Check::new(
            "forged headers",
            forged_headers(&ingress, &certificate, &sources),
        ),
    ])
}

fn https(ingress: &Ingress, certificate: &ServerCertificate) -> Result<String> {
    eventually("the gateway applies the route", HANG_TIMEOUT, || {
        let report = ingress.get_tls(certificate, PORT, "/", &[])?;
        let body = report.response.unwrap_or_default();
        ensure!(
            body.contains(r#""pod":"old""#),
            "{}: {body}",
            report.outcome
        );
        Ok(())
    })?;
    let address = ingress.address;
    Ok(format!(
        "https://{HOST} at {address}: certificate verified, 200 by {BACKEND}"
    ))
}

/// Captures a request on both nodes, and reads the client's identity from the access log of the backend's ztunnel.
fn upstream(lab: &LabHandle, ingress: &Ingress, certificate: &ServerCertificate) -> Result<String> {
    let marker = format!("culvert-{:016x}-", rand::random::<u64>());
    let get = || ingress.get_tls(certificate, PORT, &format!("/{marker}"), &[]);
    let ((report, on_b), on_a) = lab.capture_during(Node::A, Some(&marker), || {
        lab.capture_during(Node::B, Some(&marker), get)
    })?;
    ensure!(report.is_done(), "{}", report.outcome);
    let plaintext = on_a.with_marker().chain(on_b.with_marker()).next();
    ensure!(
        plaintext.is_none(),
        "the request was captured in plaintext: {plaintext:?}"
    );
    let (gateway, backend) = (lab.v4(&ingress.pod, 0)?.ip(), lab.v4(BACKEND, 0)?.ip());
    let tunnels = on_b.flows.iter().filter(|flow| {
        let ends = [flow.source.ip(), flow.destination.ip()];
        flow.is_tunnel() && flow.tls && ends.contains(&gateway) && ends.contains(&backend)
    });
    let records: u64 = tunnels.map(|flow| flow.tls_records).sum();
    ensure!(
        records > 0,
        "no HBONE traffic from {gateway} to {backend} was captured"
    );
    let entry = lab.wait_for_access_log(Node::B, "the gateway's connection", |entry| {
        let source = entry.source().map(|source| source.ip().to_canonical());
        entry.is_final() && entry.is_inbound() && source == Some(gateway)
    })?;
    ensure!(entry.is("src.identity", &ingress.identity), "{entry}");
    Ok(format!(
        "HBONE, {records} records, no plaintext, as {}",
        ingress.identity
    ))
}

/// `sources` are the addresses that the gateway may see as its client's.
fn forged_headers(
    ingress: &Ingress,
    certificate: &ServerCertificate,
    sources: &[IpPair],
) -> Result<String> {
    let forged = [
        "--header",
        "x-forwarded-for: 192.0.2.1",
        "--header",
        "x-forwarded-client-cert: URI=192.0.2.1",
    ];
    let headers = received_headers(&ingress.get_tls(certificate, PORT, "/", &forged)?)?;
    let is_forged = headers.iter().any(|line| line.contains("192.0.2.1"));
    let mut expected = sources
        .iter()
        .map(|source| format!("x-forwarded-for: {}", source.v4));
    let real = expected.find(|line| headers.contains(line) && !is_forged);
    let real = real.with_context(|| format!("{BACKEND} received {headers:?}"))?;
    Ok(format!("removed; {BACKEND} received {real}"))
}
