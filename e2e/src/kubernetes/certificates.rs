// SPDX-License-Identifier: Apache-2.0
//! Generates the certificates, keys and kubeconfigs of a test API server and its users.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::json;

use crate::topology::API_SERVICE;

const SERVER_NAMES: [&str; 6] = [
    "127.0.0.1",
    "localhost",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// The users: the test's administrator, and two for the replicas under test.
pub(super) const USERS: [&str; 3] = ["admin", "replica-a", "replica-b"];

/// Writes ca.crt, server.{crt,key} for a server at `address`, a certificate and key for the kubelets and for each user,
/// and accounts.{key,pub}, the signing key of service account tokens.
pub(super) fn write(dir: &Path, address: IpAddr) -> Result<()> {
    let key = key()?;
    let mut ca = CertificateParams::new(Vec::new())?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name
        .push(DnType::CommonName, "test cluster");
    save(dir, "ca.crt", &ca.self_signed(&key)?.pem())?;
    let issuer = Issuer::new(ca, key);

    let mut names = SERVER_NAMES.map(str::to_owned).to_vec();
    names.extend([address.to_string(), API_SERVICE.ip().to_string()]);
    let mut server = CertificateParams::new(names)?;
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    sign(dir, "server", &server, &issuer)?;

    let nodes = crate::topology::Node::ALL.map(|node| node.uplink().v4.to_string());
    let mut kubelet = CertificateParams::new(nodes)?;
    kubelet.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    sign(dir, "kubelet", &kubelet, &issuer)?;

    for user in USERS {
        let mut parameters = CertificateParams::new(Vec::new())?;
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let name = &mut parameters.distinguished_name;
        name.push(DnType::CommonName, user);
        // This group bypasses RBAC.
        name.push(DnType::OrganizationName, "system:masters");
        sign(dir, user, &parameters, &issuer)?;
    }
    let token_key = self::key()?;
    save(dir, "accounts.key", &token_key.serialize_pem())?;
    save(dir, "accounts.pub", &token_key.public_key_pem())
}

/// A kubeconfig with a user's client certificate.
pub(super) fn kubeconfig(dir: &Path, user: &str, server: &str) -> serde_json::Value {
    let file = |name: &str| dir.join(name).display().to_string();
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": file("ca.crt")}}],
        "users": [{"name": user, "user": {
            "client-certificate": file(&format!("{user}.crt")), "client-key": file(&format!("{user}.key")),
        }}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": user}}],
    })
}

/// A kubeconfig with a token file, which the client reloads.
pub(super) fn kubeconfig_with_token(dir: &Path, server: &str, token: &Path) -> serde_json::Value {
    let mut file = kubeconfig(dir, "account", server);
    file["users"][0]["user"] = json!({ "tokenFile": token });
    file
}

fn key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("cannot generate a key")
}

fn sign(
    dir: &Path,
    name: &str,
    parameters: &CertificateParams,
    issuer: &Issuer<'_, KeyPair>,
) -> Result<()> {
    let key = key()?;
    let certificate = parameters.signed_by(&key, issuer)?;
    save(dir, &format!("{name}.crt"), &certificate.pem())?;
    save(dir, &format!("{name}.key"), &key.serialize_pem())
}

fn save(dir: &Path, name: &str, text: &str) -> Result<()> {
    let path = dir.join(name);
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}
