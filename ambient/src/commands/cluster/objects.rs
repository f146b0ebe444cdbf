// SPDX-License-Identifier: Apache-2.0
//! The objects of a link: in the remote cluster a reader's account, rights and token, and in the local one Istio's
//! remote Secret. Pure.
//!
//! The names differ from those of Istio and the chart, whose reader may have more rights and belongs to Helm. Each local
//! cluster has its own token, so that a rotation or an unlink affects no other link.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use multicluster::{
    CLUSTER_ANNOTATION, Directories, Kubeconfig, SECRET_LABEL, SECRET_PREFIX, reader_rules,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::kubernetes::Object;

/// The name of the reader's ClusterRole, and the default for its ServiceAccount.
pub(super) const READER: &str = "culvert-reader";
/// The same for the wider rights that Istio's control plane needs.
pub(super) const ISTIOD_READER: &str = "culvert-reader-istiod";
/// On a token's Secret: the UID of the cluster that it was created for.
pub(super) const TOKEN_OWNER_LABEL: &str = "culvert.io/linked-from";
/// On a remote Secret: the UID of the cluster that it gives access to.
pub(super) const REMOTE_UID_ANNOTATION: &str = "culvert.io/cluster-uid";
/// On a token's Secret: `--server`, `--tls-server-name` and `--certificate-authority`, so that a later run keeps them.
const SERVER_ANNOTATION: &str = "culvert.io/server";
const TLS_NAME_ANNOTATION: &str = "culvert.io/tls-server-name";
const CA_ANNOTATION: &str = "culvert.io/certificate-authority-data";
const ACCOUNT_ANNOTATION: &str = "kubernetes.io/service-account.name";

/// Where the control plane reaches the remote API server. The keys are those of a kubeconfig's `cluster`.
#[derive(Debug, Default, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Endpoint {
    pub(super) server: Option<String>,
    pub(super) tls_server_name: Option<String>,
    /// PEM, in Base64. Without it, the CA of the token's Secret applies, which is the one that pods use.
    #[serde(skip)]
    pub(super) certificate_authority: Option<String>,
}

impl Endpoint {
    /// The flags that a token was created with.
    pub(super) fn of_token(token: &Object) -> Self {
        let annotation = |key| token.metadata.annotation(key).map(str::to_owned);
        Self {
            server: annotation(SERVER_ANNOTATION),
            tls_server_name: annotation(TLS_NAME_ANNOTATION),
            certificate_authority: annotation(CA_ANNOTATION),
        }
    }

    /// Falls back to `other` if there is no server. A TLS name and a CA are inherited only with their server.
    pub(super) fn or(self, other: Self) -> Self {
        match self.server {
            Some(_) => self,
            None => Self {
                server: other.server,
                tls_server_name: self.tls_server_name.or(other.tls_server_name),
                certificate_authority: self.certificate_authority.or(other.certificate_authority),
            },
        }
    }

    /// The server's host. An error does not quote the URL, which may contain a password.
    pub(super) fn host(&self) -> Result<String, &'static str> {
        let server = self.server.as_deref().unwrap_or_default();
        let uri = server.parse::<http::Uri>().ok();
        let uri = uri.filter(|uri| uri.scheme_str() == Some("https"));
        match uri.as_ref().and_then(http::Uri::authority) {
            None => Err("it is not an https:// URL"),
            Some(authority) if authority.as_str().contains('@') => Err("it contains a user name"),
            Some(authority) => Ok(authority.host().to_owned()),
        }
    }
}

/// Whether a host names the machine that connects to it.
pub(super) fn is_loopback(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.is_loopback() || address.is_unspecified(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

/// The reader's ServiceAccount, ClusterRole and ClusterRoleBinding, as one list.
pub(super) fn reader(namespace: &str, account: &str) -> Value {
    let rbac = "rbac.authorization.k8s.io";
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {
            "apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"namespace": namespace, "name": account},
        },
        {
            "apiVersion": format!("{rbac}/v1"), "kind": "ClusterRole",
            "metadata": {"name": READER}, "rules": reader_rules(),
        },
        {
            "apiVersion": format!("{rbac}/v1"), "kind": "ClusterRoleBinding",
            "metadata": {"name": format!("{READER}:{namespace}:{account}")},
            "roleRef": {"apiGroup": rbac, "kind": "ClusterRole", "name": READER},
            "subjects": [{"kind": "ServiceAccount", "namespace": namespace, "name": account}],
        },
    ]})
}

/// A second ClusterRole and its binding, with what Istio's control plane also lists in a remote cluster. It does not
/// sync without the Secrets.
pub(super) fn istiod_reader(namespace: &str, account: &str) -> Value {
    let (rbac, role) = ("rbac.authorization.k8s.io", ISTIOD_READER);
    let read = |groups: &[&str], resources: &[&str]| json!({"apiGroups": groups, "resources": resources, "verbs": ["get", "list", "watch"]});
    let rules = [
        read(&[""], &["configmaps", "secrets"]),
        read(&["apiextensions.k8s.io"], &["customresourcedefinitions"]),
        read(&["networking.istio.io", "security.istio.io"], &["*"]),
    ];
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": format!("{rbac}/v1"), "kind": "ClusterRole", "metadata": {"name": role}, "rules": rules},
        {
            "apiVersion": format!("{rbac}/v1"), "kind": "ClusterRoleBinding",
            "metadata": {"name": format!("{role}:{namespace}:{account}")},
            "roleRef": {"apiGroup": rbac, "kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "ServiceAccount", "namespace": namespace, "name": account}],
        },
    ]})
}

/// The value of [`Endpoint::certificate_authority`] for a file's text.
pub(super) fn certificate_authority(pem: &str) -> Result<String, &'static str> {
    // It is stored in an annotation, where a key must not end up.
    match pem.contains("-----BEGIN CERTIFICATE-----") && !pem.contains("PRIVATE KEY") {
        true => Ok(BASE64.encode(pem.trim_start_matches('\u{feff}'))),
        false => Err("expected PEM certificates and no private key"),
    }
}

/// A Secret that the token controller fills. `number` counts the rotations.
pub(super) fn token(
    (namespace, account): (&str, &str),
    owner: &str,
    number: u32,
    flags: &Endpoint,
) -> Value {
    let mut annotations = json!({ACCOUNT_ANNOTATION: account});
    set(&mut annotations, SERVER_ANNOTATION, flags.server.as_deref());
    set(
        &mut annotations,
        TLS_NAME_ANNOTATION,
        flags.tls_server_name.as_deref(),
    );
    set(
        &mut annotations,
        CA_ANNOTATION,
        flags.certificate_authority.as_deref(),
    );
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {
            "namespace": namespace, "name": format!("{READER}-{owner}-{number}"),
            "labels": {TOKEN_OWNER_LABEL: owner}, "annotations": annotations,
        },
    })
}

pub(super) fn token_number(token: &Object) -> u32 {
    let name = &token.metadata.name;
    let number = name.rsplit('-').next().and_then(|last| last.parse().ok());
    number.unwrap_or_default()
}

pub(super) fn token_account(token: &Object) -> Option<&str> {
    token.metadata.annotation(ACCOUNT_ANNOTATION)
}

pub(super) fn secret_name(cluster: &str) -> String {
    format!("{SECRET_PREFIX}{}", cluster.to_ascii_lowercase())
}

/// Istio's remote Secret for a cluster, with the token and CA of a filled token Secret.
///
/// # Errors
/// The token's Secret is incomplete, or the control plane would refuse the result.
pub(super) fn remote_secret(
    namespace: &str,
    (cluster, uid): (&str, &str),
    endpoint: &Endpoint,
    token: &Object,
) -> Result<Value, String> {
    let data = |key: &str| {
        let value = token.data.get(key);
        value.ok_or_else(|| format!("Secret {} has no {key}", token.metadata.name))
    };
    let bearer = BASE64.decode(data("token")?);
    let bearer =
        bearer.map_err(|_| format!("Secret {} has an invalid token", token.metadata.name))?;
    let roots = endpoint
        .certificate_authority
        .as_ref()
        .map_or_else(|| data("ca.crt"), Ok)?;
    let mut server = json!({"server": endpoint.server, "certificate-authority-data": roots});
    set(
        &mut server,
        "tls-server-name",
        endpoint.tls_server_name.as_deref(),
    );
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": cluster,
        "clusters": [{"name": cluster, "cluster": server}],
        "users": [{"name": cluster, "user": {"token": String::from_utf8_lossy(&bearer)}}],
        "contexts": [{"name": cluster, "context": {"cluster": cluster, "user": cluster}}],
    })
    .to_string();
    Kubeconfig::parse(&kubeconfig, Directories::Refused).map_err(|error| error.to_string())?;
    Ok(json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {
            "namespace": namespace, "name": secret_name(cluster),
            "labels": {SECRET_LABEL: "true"},
            "annotations": {CLUSTER_ANNOTATION: cluster, REMOTE_UID_ANNOTATION: uid},
        },
        "data": {cluster: BASE64.encode(kubeconfig)},
    }))
}

fn set(object: &mut Value, key: &str, value: Option<&str>) {
    if let Some(value) = value {
        object[key] = value.into();
    }
}

#[cfg(test)]
mod format_v4;
