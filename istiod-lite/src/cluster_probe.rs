// SPDX-License-Identifier: Apache-2.0
//! `/debug/cluster_probe`: what `ambient cluster check` needs beyond `/debug/clusterz`, and may be unable to reach itself.
//!
//! On each request, it reads every remote cluster's published roots and its UID, and opens a TCP connection to each
//! gateway of another network. Nothing is sent on it.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use admin_api::istiod::clusters::{
    ClusterStatus, GatewayProbe, Probe, RemoteProbe, Root, WaypointService,
};
use aws_lc_rs::digest::{SHA256, digest};
use cluster::{Client, Connection};
use futures_util::future::join_all;
use http::Request;
use ops::admin::Routes;
use serde_json::Value;
use tokio::net::TcpStream;
use x509_parser::pem::Pem;

use crate::certificates::MeshCa;
use crate::indexer::{SharedState, remote};

/// For each connection and request. All run at once, so the page takes no longer, and the CLI waits for 10 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Per remote cluster.
const MAX_PROBED_GATEWAYS: usize = 16;

/// Adds the page. `client` is that of the own API server, if there is one.
pub(crate) fn route(
    routes: Routes,
    state: SharedState,
    ca: MeshCa,
    client: Option<Client>,
) -> Routes {
    routes.any_async("/debug/cluster_probe", move |_| {
        let report = Box::pin(report(state.clone(), ca.clone(), client.clone()));
        async move { ops::admin::json(&report.await) }
    })
}

async fn report(state: SharedState, ca: MeshCa, client: Option<Client>) -> Probe {
    let roots = format!(
        "{}\n{}",
        ca.roots().unwrap_or_default(),
        state.index.read().extra_roots()
    );
    let mut statuses = remote::statuses(&state).into_iter();
    let own = statuses.next().unwrap_or_default();
    let remotes = statuses.map(|status| {
        let connection = state
            .remotes
            .as_ref()
            .and_then(|remotes| remotes.connection(&status.id));
        probe_remote(connection, status, &own.network)
    });
    let remotes = join_all(remotes);
    let (uid, remotes) = tokio::join!(cluster_uid(client.as_ref()), remotes);
    let shared = state.index.read().shared_with_waypoints();
    let waypoint_services = shared.into_iter().map(|shared| WaypointService {
        namespace: shared.service.namespace.to_string(),
        name: shared.service.name.to_string(),
        entry_hosts: shared.entry_hosts,
        waypoints: shared.waypoints.iter().map(ToString::to_string).collect(),
        ingress: shared.for_ingress,
    });
    Probe {
        waypoint_services: waypoint_services.collect(),
        uid,
        roots: describe_roots(&roots),
        signing_root: describe_roots(&ca.signing_root().unwrap_or_default())
            .into_iter()
            .next(),
        remotes: remotes.into_iter().flatten().collect(),
    }
}

/// None for a refused Secret.
async fn probe_remote(
    connection: Option<Connection>,
    status: ClusterStatus,
    own_network: &str,
) -> Option<(String, RemoteProbe)> {
    if status.server.is_empty() {
        return None;
    }
    let client = connection.and_then(|connection| connection.client().ok());
    let gateways = status
        .gateways
        .iter()
        .filter(|gateway| gateway.network != own_network);
    let gateways = gateways
        .take(MAX_PROBED_GATEWAYS)
        .map(|gateway| async move {
            let connected = in_time(TcpStream::connect((&*gateway.address, gateway.port))).await;
            GatewayProbe {
                address: gateway.address.clone(),
                port: gateway.port,
                error: connected.err(),
            }
        });
    let gateways = join_all(gateways);
    // The clusters of a mesh normally have their control planes in namespaces of the same name.
    let (namespace, _) = status.secret_name.split_once('/')?;
    let path = format!("/api/v1/namespaces/{namespace}/configmaps/istio-ca-root-cert");
    let (uid, config_map, gateways) = tokio::join!(
        cluster_uid(client.as_ref()),
        get(client.as_ref(), &path),
        gateways
    );

    let mut report = RemoteProbe {
        uid,
        gateways,
        ..RemoteProbe::default()
    };
    match config_map {
        Ok(object) => {
            let pem = object["data"]["root-cert.pem"].as_str();
            report.roots = Some(describe_roots(pem.unwrap_or_default()));
        }
        Err(error) => report.roots_error = Some(error),
    }
    Some((status.id, report))
}

/// The UID of `kube-system`, which identifies a cluster. The reader may list namespaces, but not get one.
async fn cluster_uid(client: Option<&Client>) -> Option<String> {
    let path = "/api/v1/namespaces?fieldSelector=metadata.name%3Dkube-system";
    let list = get(client, path).await.ok()?;
    Some(list.pointer("/items/0/metadata/uid")?.as_str()?.to_owned())
}

async fn get(client: Option<&Client>, path: &str) -> Result<Value, String> {
    let client = client.ok_or("it has no API server")?;
    let request = Request::get(path).body(Vec::new());
    in_time(client.call(request.map_err(|error| error.to_string())?)).await
}

async fn in_time<T, E: Display>(
    operation: impl Future<Output = Result<T, E>>,
) -> Result<T, String> {
    match tokio::time::timeout(PROBE_TIMEOUT, operation).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {PROBE_TIMEOUT:?}")),
    }
}

/// Each certificate's subject, fingerprint, and a digest of its subject and key, which a reissued root keeps.
fn describe_roots(pem: &str) -> Vec<Root> {
    let describe = |block: Pem| {
        let certificate = block.parse_x509().ok()?;
        let anchor = [certificate.subject().as_raw(), certificate.public_key().raw].concat();
        Some(Root {
            subject: certificate.subject().to_string(),
            fingerprint: sha256(&block.contents),
            anchor: sha256(&anchor),
        })
    };
    let blocks = Pem::iter_from_buffer(pem.as_bytes()).map_while(Result::ok);
    blocks.filter_map(describe).collect()
}

fn sha256(bytes: &[u8]) -> String {
    let mut hex = String::new();
    for byte in digest(&SHA256, bytes).as_ref() {
        let _written = write!(hex, "{byte:02x}");
    }
    hex
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn a_reissued_root_has_a_new_fingerprint_and_the_same_anchor() {
        let root = |key: &KeyPair, serial: u64| {
            let mut parameters = CertificateParams::default();
            parameters.serial_number = Some(serial.into());
            parameters.self_signed(key).unwrap().pem()
        };
        let (key, other_key) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let roots = describe_roots(&[root(&key, 1), root(&key, 2), root(&other_key, 1)].join("\n"));
        let [first, reissued, unrelated] = &roots[..] else {
            panic!("{roots:?}");
        };
        assert_eq!(first.anchor, reissued.anchor);
        assert_ne!(first.fingerprint, reissued.fingerprint);
        assert_ne!(first.anchor, unrelated.anchor);
        assert!(describe_roots("-----BEGIN CERTIFICATE-----\n!").is_empty());
    }
}
