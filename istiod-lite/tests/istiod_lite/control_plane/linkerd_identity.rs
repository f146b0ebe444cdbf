// SPDX-License-Identifier: Apache-2.0
//! Linkerd's issuer as the CA: `Certify`, the TLS of the sidecars' APIs, reloads and root rotation.

use std::fs;

use aws_lc_rs::digest::{SHA256, digest};
use linkerd2_proxy_api::destination::GetDestination;
use linkerd2_proxy_api::destination::destination_client::DestinationClient;
use linkerd2_proxy_api::identity::CertifyRequest;
use proto::ca::IstioCertificateRequest;
use proto::ca::istio_certificate_service_client::IstioCertificateServiceClient;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use tonic::Code;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::linkerd::{AUDIENCE, Issuer, Sidecar, name, trust_roots};
use super::{certificate, eventually, page_with, web, ztunnel};
use crate::support::{Caller, TestServer, ZTUNNEL, pod};

const WEB: Caller<'static> = Caller {
    namespace: "shop",
    account: "web",
    pod: "web",
    uid: "web-1",
};

fn sans(der: &[u8]) -> Vec<String> {
    let (_, certificate) = X509Certificate::from_der(der).expect("a certificate");
    let extension = certificate.subject_alternative_name().expect("valid");
    let names = &extension.expect("SANs").value.general_names;
    names.iter().map(ToString::to_string).collect()
}

async fn start(issuer: &Issuer, files: &[(&str, Value)]) -> TestServer {
    let server = issuer.start(files).await;
    page_with(&server, "/ready", "200 OK").await;
    server
}

/// `/debug/ca`, once it passes `check`.
async fn report(server: &TestServer, check: impl Fn(&Value) -> bool) -> Value {
    eventually(async || {
        let page = server.page("/debug/ca").await;
        let (_, body) = page.split_once("\r\n\r\n").expect("a body");
        Some(serde_json::from_str(body).expect("JSON")).filter(&check)
    })
    .await
}

fn has(value: &Value, text: &str) -> bool {
    value.to_string().contains(text)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_gets_only_its_dns_name_and_an_ambient_pod_gets_both_names() {
    let issuer = Issuer::new("root");
    let dotted = pod("shop", "v1", "web.v1", "a", "v1-1", "10.77.1.3");
    let files = [
        ("web.json", web()),
        ("v1.json", dotted),
        ("ztunnel.json", ztunnel()),
    ];
    let server = start(&issuer, &files).await;
    let dotted = Caller {
        account: "web.v1",
        pod: "v1",
        uid: "v1-1",
        ..WEB
    };
    for caller in [WEB, dotted] {
        let sidecar = Sidecar::new(&server, &issuer.anchor);
        let response = sidecar
            .certify(sidecar.request(&server, caller))
            .await
            .unwrap();
        let expected = format!("DNSName({})", name("shop", caller.account));
        assert_eq!(sans(&response.leaf_certificate), [expected]);
        let signer = CertificateDer::from_pem_slice(issuer.certificate.as_bytes()).unwrap();
        assert_eq!(response.intermediate_certificates, [signer.to_vec()]);
        let (_, leaf) = X509Certificate::from_der(&response.leaf_certificate).unwrap();
        assert_eq!(
            response.valid_until.unwrap().seconds,
            leaf.validity().not_after.timestamp()
        );
    }

    let id = "spiffe://cluster.local/ns/shop/sa/web";
    let chain = certificate(&server, ZTUNNEL, Some(id)).await.unwrap();
    let leaf = CertificateDer::from_pem_slice(chain[0].as_bytes()).unwrap();
    assert_eq!(
        sans(&leaf),
        [
            format!("DNSName({})", name("shop", "web")),
            format!("URI({id})")
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn linkerds_values_set_the_validity_of_sidecars_and_limit_that_of_ambient_pods() {
    let issuer = Issuer::new("root");
    let values = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "linkerd-config", "namespace": "linkerd"},
        "data": {"values": "identity: {issuer: {issuanceLifetime: 0h5m0s, clockSkewAllowance: 10m}}"},
    });
    let server = start(
        &issuer,
        &[
            ("web.json", web()),
            ("ztunnel.json", ztunnel()),
            ("values.json", values),
        ],
    )
    .await;
    let minutes = |der: &[u8]| {
        let (_, leaf) = X509Certificate::from_der(der).unwrap();
        (leaf.validity().not_after.timestamp() - leaf.validity().not_before.timestamp()) / 60
    };

    let sidecar = Sidecar::new(&server, &issuer.anchor);
    let response = sidecar
        .certify(sidecar.request(&server, WEB))
        .await
        .unwrap();
    assert_eq!(minutes(&response.leaf_certificate), 10 + 5 + 10);

    let chain = certificate(
        &server,
        ZTUNNEL,
        Some("spiffe://cluster.local/ns/shop/sa/web"),
    )
    .await
    .unwrap();
    assert_eq!(
        minutes(&CertificateDer::from_pem_slice(chain[0].as_bytes()).unwrap()),
        2 + 5
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn certify_refuses_with_linkerds_status_codes() {
    let issuer = Issuer::new("root");
    let server = start(&issuer, &[("web.json", web())]).await;
    let sidecar = Sidecar::new(&server, &issuer.anchor);
    let valid = || sidecar.request(&server, WEB);
    let (own, other) = (name("shop", "web"), name("shop", "db"));
    let foreign = "web.shop.serviceaccount.identity.other.cluster.local";
    let with_token = |token: String| CertifyRequest {
        token: token.into_bytes(),
        ..valid()
    };
    let with_csr = |csr| CertifyRequest {
        certificate_signing_request: csr,
        ..valid()
    };
    let asking_for = |name: &str| CertifyRequest {
        identity: name.to_owned(),
        ..with_csr(sidecar.csr(name, &[name]))
    };
    let mut forged = valid().certificate_signing_request;
    *forged.last_mut().unwrap() ^= 1;
    let (invalid, precondition) = (Code::InvalidArgument, Code::FailedPrecondition);
    #[rustfmt::skip]
    let cases = [
        (CertifyRequest { identity: String::new(), ..valid() }, invalid, "identity is missing"),
        (with_token(String::new()), invalid, "token is missing"),
        (with_csr(Vec::new()), invalid, "not a PKCS #10"),
        (with_csr(forged), invalid, "signature does not match"),
        (with_csr(sidecar.csr(&own, &[])), precondition, "exactly one SAN"),
        (with_csr(sidecar.csr(&own, &[&other])), precondition, "exactly one SAN"),
        (with_csr(sidecar.csr(&own, &[&own, &other])), precondition, "exactly one SAN"),
        (with_csr(sidecar.csr(&own, &[&own, "10.77.1.2"])), precondition, "exactly one SAN"),
        (with_csr(sidecar.csr(&other, &[&own])), precondition, "common name"),
        (with_token("not a token".to_owned()), invalid, "authentication failure"),
        (with_token(server.token(WEB)), invalid, "authentication failure"),
        (with_token(server.token_for(Caller { pod: "", ..WEB }, AUDIENCE)), invalid, "authentication failure"),
        (sidecar.request(&server, Caller { account: "db", ..WEB }), precondition, "authentication failure"),
        (sidecar.request(&server, Caller { pod: "gone", ..WEB }), precondition, "authentication failure"),
        (asking_for(&other), precondition, "did not match provided token"),
        (asking_for(foreign), precondition, "did not match provided token"),
        (with_token("x".repeat(65 << 10)), Code::OutOfRange, "too large"),
    ];
    for (index, (request, code, message)) in cases.into_iter().enumerate() {
        let status = sidecar.certify(request).await.unwrap_err();
        assert_eq!(status.code(), code, "case {index}: {status}");
        assert!(status.message().contains(message), "case {index}: {status}");
    }
    sidecar.certify(valid()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn discovery_needs_a_certificate_of_this_mesh_and_a_controllers_server_name() {
    let (issuer, stranger) = (Issuer::new("root"), Issuer::new("stranger"));
    let server = start(&issuer, &[("web.json", web())]).await;
    let other_server = start(&stranger, &[("web.json", web())]).await;
    // Only a response from the server has one of these codes.
    let is_answered = async |channel| {
        let result = DestinationClient::new(channel)
            .get(GetDestination::default())
            .await;
        result.is_err_and(|status| {
            matches!(status.code(), Code::InvalidArgument | Code::Unimplemented)
        })
    };
    let member = Sidecar::certified(&server, &issuer.anchor, WEB).await;
    let anonymous = Sidecar::new(&server, &issuer.anchor);
    let both = format!("{}{}", issuer.anchor, stranger.anchor);
    let outsider = Sidecar::certified(&other_server, &both, WEB).await;
    for address in [member.addresses.destination, member.addresses.policy] {
        assert!(is_answered(member.discovery(address)).await);
        assert!(!is_answered(member.channel(address, &name("shop", "web"))).await);
        assert!(!is_answered(anonymous.discovery(address)).await);
        assert!(!is_answered(outsider.discovery(address)).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecars_certificate_and_token_give_no_access_to_istios_ca() {
    let issuer = Issuer::new("root");
    let machine = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "WorkloadEntry",
        "metadata": {"namespace": "shop", "name": "vm", "annotations": {"ambient.istio.io/redirection": "enabled"}},
        "spec": {"address": "10.77.9.1", "serviceAccount": "web"},
    });
    let server = start(&issuer, &[("web.json", web()), ("vm.json", machine)]).await;
    let mut sidecar = Sidecar::certified(&server, &issuer.anchor, WEB).await;
    let csr = rcgen::CertificateParams::default().serialize_request(&sidecar.key);
    let csr = csr.unwrap().pem().unwrap();
    let sign = async |sidecar: &Sidecar, token: String| {
        let mut request = tonic::Request::new(IstioCertificateRequest {
            csr: csr.clone(),
            ..Default::default()
        });
        let headers = request.metadata_mut();
        headers.insert(identity::WORKLOAD_ENTRY_HEADER, "vm".parse().unwrap());
        headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
        let channel = sidecar.channel(server.running.address, "127.0.0.1");
        IstioCertificateServiceClient::new(channel)
            .create_certificate(request)
            .await
    };
    let refused = sign(&sidecar, server.token_for(WEB, AUDIENCE))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);

    // The same request passes with a certificate that also has the SPIFFE ID.
    let chain = sign(&sidecar, server.token(WEB))
        .await
        .unwrap()
        .into_inner()
        .cert_chain;
    sidecar.chain[0] = CertificateDer::from_pem_slice(chain[0].as_bytes()).unwrap();
    sign(&sidecar, server.token_for(WEB, AUDIENCE))
        .await
        .unwrap();
}

fn web_injected_with(bundle: &str, uid: &str) -> Value {
    let hash = digest(&SHA256, bundle.as_bytes());
    let hash: String = hash
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let mut pod = web();
    pod["metadata"]["uid"] = uid.into();
    pod["metadata"]["annotations"] = json!({"linkerd.io/trust-root-sha256": hash});
    pod["spec"]["containers"] = json!([{"name": "c"}, {"name": "linkerd-proxy"}]);
    pod
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_update_keeps_the_issuer_and_a_new_root_signs_once_sidecars_have_it() {
    let (old, new) = (Issuer::new("old"), Issuer::new("new"));
    let server = start(
        &old,
        &[("web.json", web_injected_with(old.anchor.trim(), "web-1"))],
    )
    .await;

    // In the scheme `kubernetes.io/tls`. Its `ca.crt` is not a trust anchor.
    let mut secret = new.secret();
    secret["stringData"] =
        json!({"tls.crt": new.certificate, "tls.key": new.key, "ca.crt": new.anchor});
    server.put("issuer.json", &secret);
    let anchors =
        "neither a root in ConfigMap linkerd/linkerd-identity-trust-roots, key ca-bundle.crt";
    let ca = report(&server, |ca| has(&ca["problem"], anchors)).await;
    assert_eq!(ca["linkerd"]["issuer"]["subject"], "CN=old issuer");
    assert_eq!(ca["linkerd"]["issuer"]["key"], "ECDSA P-256");
    assert_eq!(ca["linkerd"]["podsToRestart"], json!([]));

    let both = format!("{}{}", old.anchor, new.anchor);
    server.put("roots.json", &trust_roots(&both));
    let ca = report(&server, |ca| {
        has(&ca["waits"], "sidecar of pod shop/web") && ca["roots"][1].is_object()
    })
    .await;
    assert_eq!(ca["linkerd"]["podsToRestart"], json!(["shop/web"]));
    assert_eq!(ca["problem"], Value::Null);
    Sidecar::certified(&server, &old.anchor, WEB).await;

    server.put("web.json", &web_injected_with(&both, "web-2"));
    report(&server, |ca| ca["signer"]["subject"] == "CN=new issuer").await;
    // The serving certificates follow: this client trusts only the new root.
    let replaced = Caller {
        uid: "web-2",
        ..WEB
    };
    Sidecar::certified(&server, &new.anchor, replaced).await;

    server.put("roots.json", &trust_roots(&new.anchor));
    let ca = report(&server, |ca| ca["roots"][1].is_null()).await;
    assert_eq!(ca["linkerd"]["anchors"][0]["subject"], "CN=new");
    assert_eq!(ca["linkerd"]["sidecarsWithOtherRoots"], 1);

    server.remove("issuer.json");
    report(&server, |ca| {
        has(
            &ca["problem"],
            "Secret linkerd/linkerd-identity-issuer does not exist",
        )
    })
    .await;
    Sidecar::certified(&server, &new.anchor, replaced).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mesh_under_its_own_root_must_rotate_to_linkerds_first() {
    let issuer = Issuer::new("root");
    let files = [
        ("issuer.json", issuer.secret()),
        ("roots.json", trust_roots(&issuer.anchor)),
    ];
    let mut server = TestServer::start(&files).await;
    let published = server.manifests().with_file_name("state/root-cert.pem");
    let own = fs::read_to_string(&published).unwrap();
    // Before the rotation, and after its first step.
    for roots in [own.clone(), own + &issuer.anchor] {
        fs::write(&published, &roots).unwrap();
        let error = server
            .start_another(&["--linkerd=true"])
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("not one of Linkerd's trust anchors"),
            "{error}"
        );
        assert_eq!(fs::read_to_string(&published).unwrap(), roots);
    }
    fs::write(&published, &issuer.anchor).unwrap();
    (server.running, server.shutdown) = server.start_another(&["--linkerd=true"]).await.unwrap();
    report(&server, |ca| ca["signer"]["subject"] == "CN=root issuer").await;
}
