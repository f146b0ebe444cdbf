// SPDX-License-Identifier: Apache-2.0
//! The CA conformance cases.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use identity::WorkloadCertificate;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::{CustomExtension, SanType};
use serde_json::Value;
use spiffe::SpiffeId;

use super::CaseResult;
use super::fixture::{Fixture, Node};
use super::request::{CertRequest, VALIDITY_SECS};
use crate::workloads::cert_probe::signing_request_with;

/// `{"alg":"none","typ":"JWT"}`.
const UNSIGNED_HEADER: &str = "eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0";
/// Allowed clock skew between the CA and this client.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(120);
/// The OID of the basicConstraints extension; the next constant is its value for `CA:TRUE`.
const BASIC_CONSTRAINTS: &[u64] = &[2, 5, 29, 19];
const CA_TRUE: &[u8] = &[0x30, 0x03, 0x01, 0x01, 0xff];

/// Shared by all cases: a node proxy, its token, and a workload identity on its node.
struct Setup<'a> {
    fixture: &'a Fixture<'a>,
    proxy: Value,
    token: String,
    local: SpiffeId,
}

impl Setup<'_> {
    /// A valid request, which the CA must grant.
    fn valid_request(&self) -> Result<CertRequest> {
        CertRequest::new(self.fixture.ca, &self.token, &self.local)
    }

    async fn expect_rejected(&self, request: CertRequest) -> Result<()> {
        request.expect_rejected(self.fixture.ca).await
    }
}

/// The name and requirement of each case.
pub(super) const CASES: [(&str, &str); 21] = [
    (
        "own-node",
        "a proxy gets a certificate for a service account that runs on its node",
    ),
    (
        "names-of-request",
        "extra SANs and extensions in the CSR are not copied to the certificate",
    ),
    (
        "foreign-node",
        "a proxy gets no certificate for an account that runs only on another node",
    ),
    ("no-pod", "an account without a pod is rejected"),
    (
        "succeeded-pod",
        "an account whose pod has succeeded is rejected",
    ),
    ("failed-pod", "an account whose pod has failed is rejected"),
    ("deleted-pod", "an account whose pod is deleted is rejected"),
    ("no-token", "a request without a token is rejected"),
    (
        "forged-signature",
        "a token with a bad signature is rejected",
    ),
    ("forged-key", "a token signed by an unknown key is rejected"),
    ("unsigned", "an unsigned token (alg: none) is rejected"),
    (
        "foreign-audience",
        "a token for another audience is rejected",
    ),
    (
        "not-a-proxy",
        "only the proxy's account may impersonate, even the caller's own identity",
    ),
    (
        "own-certificate",
        "without impersonation the caller gets its own identity, whatever the CSR names",
    ),
    ("no-cluster", "impersonation requires a cluster ID"),
    ("foreign-cluster", "an unknown cluster ID is rejected"),
    (
        "foreign-trust-domain",
        "an identity in another trust domain is rejected",
    ),
    ("no-identity", "an invalid SPIFFE ID is rejected"),
    ("altered-request", "a CSR with a bad signature is rejected"),
    (
        "ended-proxy",
        "a proxy whose pod has terminated is rejected",
    ),
    (
        "other-uid",
        "a deleted proxy's token is rejected, even if a new pod has the same name",
    ),
];

/// Runs the selected cases.
pub(super) async fn run(
    fixture: &Fixture<'_>,
    selected: impl Fn(&str) -> bool,
) -> Result<Vec<CaseResult>> {
    fixture.account("here").await?;
    fixture.pod("here", Node::First).await?;
    let proxy = fixture.proxy("one", Node::First).await?;
    let setup = Setup {
        fixture,
        token: fixture.token(&proxy).await?,
        proxy,
        local: fixture.identity("here")?,
    };
    let mut cases = Vec::new();
    for (name, requirement) in CASES.into_iter().filter(|(name, _)| selected(name)) {
        let result = run_case(&setup, name).await;
        let failure = result.err().map(|error| format!("{error:#}"));
        cases.push(CaseResult {
            name,
            requirement,
            failure,
        });
    }
    Ok(cases)
}

async fn run_case(setup: &Setup<'_>, name: &str) -> Result<()> {
    let with_token = async |token: Option<String>| {
        setup
            .expect_rejected(setup.valid_request()?.with_token(token))
            .await
    };
    let in_cluster = async |id: &str| {
        setup
            .expect_rejected(setup.valid_request()?.with_cluster_id(id))
            .await
    };
    let token = &setup.token;
    match name {
        "own-node" => own_node(setup).await,
        "names-of-request" => names_of_request(setup).await,
        "foreign-node" => foreign_node(setup).await,
        "no-pod" => no_pod(setup).await,
        "succeeded-pod" => terminated_pod(setup, "job", "Succeeded").await,
        "failed-pod" => terminated_pod(setup, "broken", "Failed").await,
        "deleted-pod" => deleted_pod(setup).await,
        "no-token" => with_token(None).await,
        "forged-signature" => with_token(Some(corrupt_signature(token)?)).await,
        "forged-key" => with_token(Some(sign_with_new_key(token)?)).await,
        "unsigned" => with_token(Some(strip_signature(token)?)).await,
        "foreign-audience" => {
            let admin = &setup.fixture.admin;
            with_token(Some(admin.token(&setup.proxy, "ca-conformance").await?)).await
        }
        "not-a-proxy" => not_a_proxy(setup).await,
        "own-certificate" => own_certificate(setup).await,
        "no-cluster" => in_cluster("").await,
        "foreign-cluster" => in_cluster("ca-conformance").await,
        "foreign-trust-domain" => foreign_trust_domain(setup).await,
        "no-identity" => no_identity(setup).await,
        "altered-request" => altered_request(setup).await,
        "ended-proxy" => ended_proxy(setup).await,
        "other-uid" => other_uid(setup).await,
        other => bail!("case {other} is not implemented"),
    }
}

async fn own_node(setup: &Setup<'_>) -> Result<()> {
    let ca = setup.fixture.ca;
    let issued = setup.valid_request()?.wait_issued(ca).await?;
    // Validates leaf, SANs, key, chain and roots as a proxy does.
    WorkloadCertificate::from_pem(Some(&setup.local), &issued.chain, &issued.key)
        .context("a proxy cannot use the certificate")?;
    let remaining = issued.leaf.seconds_left.unwrap_or_default();
    let max_validity = VALIDITY_SECS + i64::try_from(MAX_CLOCK_SKEW.as_secs())?;
    ensure!(
        (1..=max_validity).contains(&remaining),
        "requested a validity of {VALIDITY_SECS} s, got {remaining} s"
    );
    let roots = std::fs::read_to_string(&ca.roots)?;
    let bundle = issued.chain.last().context("the response has no roots")?;
    let parse_pem = |pem: &str| -> Result<Vec<Vec<u8>>> {
        let blocks = x509_parser::pem::Pem::iter_from_buffer(pem.as_bytes());
        Ok(blocks
            .map(|block| block.map(|block| block.contents))
            .collect::<Result<_, _>>()?)
    };
    let trusted = parse_pem(&roots)?;
    ensure!(
        parse_pem(bundle)?.iter().any(|root| trusted.contains(root)),
        "the response has none of the roots in {}",
        ca.roots.display()
    );
    Ok(())
}

async fn names_of_request(setup: &Setup<'_>) -> Result<()> {
    let other = setup.fixture.identity("other")?.to_string();
    let extra_sans: Vec<SanType> = vec![
        SanType::URI(other.as_str().try_into()?),
        SanType::DnsName("istiod.istio-system.svc".try_into()?),
    ];
    let (csr, key) = signing_request_with(&setup.local, |parameters| {
        parameters.subject_alt_names.extend(extra_sans);
        let extension = CustomExtension::from_oid_content(BASIC_CONSTRAINTS, CA_TRUE.to_vec());
        parameters.custom_extensions.push(extension);
    })?;
    let request = setup.valid_request()?.with_csr(csr, key);
    let leaf = request.wait_issued(setup.fixture.ca).await?.leaf;
    ensure!(!leaf.is_ca, "the certificate is a CA certificate");
    let own = setup.local.to_string();
    ensure!(leaf.names == [own], "unexpected SANs {:?}", leaf.names);
    Ok(())
}

async fn foreign_node(setup: &Setup<'_>) -> Result<()> {
    let Setup { fixture, .. } = setup;
    fixture.account("there").await?;
    fixture.pod("there", Node::Second).await?;
    let proxy = fixture.proxy("other", Node::Second).await?;
    let remote = fixture.identity("there")?;
    let token = fixture.token(&proxy).await?;
    let request = CertRequest::new(fixture.ca, &token, &remote)?;
    let issued = request.wait_issued(fixture.ca).await;
    issued.context("request by the proxy of the pod's own node")?;
    setup
        .expect_rejected(request.with_token(Some(setup.token.clone())))
        .await?;
    // The reverse must be rejected too.
    setup
        .expect_rejected(setup.valid_request()?.with_token(Some(token)))
        .await
}

async fn no_pod(setup: &Setup<'_>) -> Result<()> {
    setup.fixture.account("idle").await?;
    let idle = setup.fixture.identity("idle")?.to_string();
    setup
        .expect_rejected(setup.valid_request()?.impersonating(Some(&idle)))
        .await
}

/// The CA stops issuing once the account's pod reaches a terminal phase.
async fn terminated_pod(setup: &Setup<'_>, account: &str, phase: &str) -> Result<()> {
    let Setup { fixture, token, .. } = setup;
    fixture.account(account).await?;
    let pod = fixture.pod(account, Node::First).await?;
    let request = CertRequest::new(fixture.ca, token, &fixture.identity(account)?)?;
    let before = request.wait_issued(fixture.ca).await;
    before.context("request while the pod was running")?;
    fixture.terminate(&pod, phase).await?;
    request.wait_rejected(fixture.ca).await
}

async fn deleted_pod(setup: &Setup<'_>) -> Result<()> {
    let Setup { fixture, token, .. } = setup;
    fixture.account("gone").await?;
    let pod = fixture.pod("gone", Node::First).await?;
    let request = CertRequest::new(fixture.ca, token, &fixture.identity("gone")?)?;
    let before = request.wait_issued(fixture.ca).await;
    before.context("request while the pod was running")?;
    fixture.admin.delete(&pod).await?;
    request.wait_rejected(fixture.ca).await
}

async fn not_a_proxy(setup: &Setup<'_>) -> Result<()> {
    let Setup { fixture, local, .. } = setup;
    fixture.account("plain").await?;
    let pod = fixture.pod("plain", Node::First).await?;
    let token = fixture.token(&pod).await?;
    let own_request = CertRequest::new(fixture.ca, &token, &fixture.identity("plain")?)?;
    // A request without impersonation shows that the CA has seen the pod.
    let issued = own_request
        .clone()
        .impersonating(None)
        .wait_issued(fixture.ca)
        .await;
    issued.context("request without impersonation")?;
    setup.expect_rejected(own_request.clone()).await?;
    setup
        .expect_rejected(own_request.impersonating(Some(&local.to_string())))
        .await
}

async fn own_certificate(setup: &Setup<'_>) -> Result<()> {
    let Setup { fixture, local, .. } = setup;
    fixture.account("own").await?;
    let pod = fixture.pod("own", Node::First).await?;
    let token = fixture.token(&pod).await?;
    // The CSR names another identity on the same node.
    let request = CertRequest::new(fixture.ca, &token, local)?.impersonating(None);
    let issued = request.wait_issued(fixture.ca).await?;
    let own = fixture.identity("own")?.to_string();
    ensure!(
        issued.leaf.names == [own],
        "unexpected SANs {:?}",
        issued.leaf.names
    );
    Ok(())
}

async fn foreign_trust_domain(setup: &Setup<'_>) -> Result<()> {
    let own = &setup.fixture.ca.trust_domain;
    let foreign = setup.local.to_string();
    let foreign = foreign.replacen(own.as_str(), "ca-conformance", 1);
    setup
        .expect_rejected(setup.valid_request()?.impersonating(Some(&foreign)))
        .await
}

async fn no_identity(setup: &Setup<'_>) -> Result<()> {
    for invalid in ["", "here", "spiffe://cluster.local/ns/shop"] {
        let request = setup.valid_request()?.impersonating(Some(invalid));
        let result = setup.expect_rejected(request).await;
        result.with_context(|| format!("{invalid:?}"))?;
    }
    Ok(())
}

async fn altered_request(setup: &Setup<'_>) -> Result<()> {
    let (csr, key) = signing_request_with(&setup.local, |_| {})?;
    // Corrupt the signature, which is at the end.
    let end = csr
        .find("\n-----END")
        .context("the generated CSR is not PEM")?;
    let csr = corrupt_char(&csr, end - 20);
    let request = setup.valid_request()?.with_csr(csr, key);
    setup.expect_rejected(request).await
}

async fn ended_proxy(setup: &Setup<'_>) -> Result<()> {
    let Setup { fixture, local, .. } = setup;
    let proxy = fixture.proxy("ends", Node::First).await?;
    let token = fixture.token(&proxy).await?;
    let request = CertRequest::new(fixture.ca, &token, local)?;
    let before = request.wait_issued(fixture.ca).await;
    before.context("request while the proxy was running")?;
    fixture.terminate(&proxy, "Failed").await?;
    request.wait_rejected(fixture.ca).await
}

async fn other_uid(setup: &Setup<'_>) -> Result<()> {
    let Setup { fixture, local, .. } = setup;
    let proxy = fixture.proxy("again", Node::First).await?;
    let token = fixture.token(&proxy).await?;
    let request = CertRequest::new(fixture.ca, &token, local)?;
    let before = request.wait_issued(fixture.ca).await;
    before.context("request while the proxy was running")?;
    fixture.admin.delete(&proxy).await?;
    fixture.admin.put(&proxy).await?;
    let renewed = fixture.token(&proxy).await?;
    let after = request
        .clone()
        .with_token(Some(renewed))
        .wait_issued(fixture.ca)
        .await;
    after.context("request by the recreated proxy")?;
    setup.expect_rejected(request).await
}

/// Corrupts the signature of a JWT.
fn corrupt_signature(token: &str) -> Result<String> {
    let signature = token.rfind('.').context("the token is not a JWT")? + 1;
    ensure!(token.len() > signature + 20, "the token has no signature");
    Ok(corrupt_char(token, signature + 10))
}

fn corrupt_char(text: &str, index: usize) -> String {
    let other = if text[index..].starts_with('A') {
        "B"
    } else {
        "A"
    };
    format!("{}{other}{}", &text[..index], &text[index + 1..])
}

/// Signs the same claims with a newly generated key.
fn sign_with_new_key(token: &str) -> Result<String> {
    let decoded = jsonwebtoken::dangerous::insecure_decode::<Value>(token);
    let decoded = decoded.context("cannot decode the token")?;
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let key = EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes())?;
    let mut forged = Header::new(Algorithm::ES256);
    // Claim the trusted key's ID.
    forged.kid = decoded.header.kid;
    jsonwebtoken::encode(&forged, &decoded.claims, &key).context("cannot sign the forged token")
}

/// The same claims with `alg: none`.
fn strip_signature(token: &str) -> Result<String> {
    let claims = token.split('.').nth(1).context("the token is not a JWT")?;
    Ok(format!("{UNSIGNED_HEADER}.{claims}."))
}
