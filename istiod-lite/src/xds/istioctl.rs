// SPDX-License-Identifier: Apache-2.0
//! The debug types that istioctl requests over state-of-the-world xDS. No I/O.
//!
//! As in istiod, a caller outside the root namespace sees only the proxies of its own namespace, and no debug page.

use std::collections::BTreeMap;

use admin_api::istiod::TypeReport;
use model::output::xds::ResourceType;
use prost::Message as _;
use prost_types::Struct;
use prost_types::value::Kind;
use proto::ads;
use proto::ads::client_config::{ConfigStatus, GenericXdsConfig, UpdateFailureState};
use proto::ads::{ClientConfig, ControlPlane, DiscoveryRequest, DiscoveryResponse, ResourceBody};
use serde_json::{Value, json};
use tonic::Status;

use super::connections::StreamReport;

/// The control plane's version, as istioctl shows it.
pub(crate) const VERSION: &str = concat!("culvert-", env!("CARGO_PKG_VERSION"));
/// A debug page, by resource name. Also the prefix of the other debug types.
pub(super) const DEBUG_TYPE: &str = "istio.io/debug";
const SYNC_STATUS_TYPE: &str = "istio.io/debug/syncz";
const CLIENT_CONFIG_TYPE: &str = "type.googleapis.com/envoy.service.status.v3.ClientConfig";

/// Which proxies a caller may see.
#[derive(Debug, Clone, Copy)]
pub(super) enum DebugScope<'a> {
    Mesh,
    Namespace(&'a str),
}

pub(super) fn respond(
    request: &DiscoveryRequest,
    scope: DebugScope<'_>,
    replica: &str,
    streams: &BTreeMap<u64, StreamReport>,
) -> Result<DiscoveryResponse, Status> {
    let body = |type_url: &str, value: Vec<u8>| ResourceBody {
        type_url: type_url.to_owned(),
        value: value.into(),
    };
    let resources = match (request.type_url.as_str(), scope) {
        (SYNC_STATUS_TYPE, _) => in_scope(streams, scope)
            .map(|stream| body(CLIENT_CONFIG_TYPE, client_config(stream).encode_to_vec()))
            .collect(),
        (DEBUG_TYPE, DebugScope::Mesh) => {
            let page = page(&request.resource_names, streams)?;
            vec![body(DEBUG_TYPE, format!("{page:#}").into_bytes())]
        }
        (DEBUG_TYPE, DebugScope::Namespace(_)) => {
            return Err(Status::permission_denied(
                "debug pages need a service account of the root namespace",
            ));
        }
        _ => return Err(unsupported()),
    };
    let instance =
        json!({"Component": "istiod", "ID": replica, "Info": {"version": VERSION, "tag": VERSION}});
    Ok(DiscoveryResponse {
        type_url: request.type_url.clone(),
        resources,
        nonce: "1".to_owned(),
        control_plane: Some(ControlPlane {
            identifier: instance.to_string(),
        }),
        ..DiscoveryResponse::default()
    })
}

fn unsupported() -> Status {
    Status::unimplemented("of istiod's debug requests, only syncz is supported")
}

fn in_scope<'a>(
    streams: &'a BTreeMap<u64, StreamReport>,
    scope: DebugScope<'a>,
) -> impl Iterator<Item = &'a StreamReport> {
    streams.values().filter(move |stream| match scope {
        DebugScope::Mesh => true,
        DebugScope::Namespace(namespace) => stream.state.namespace == namespace,
    })
}

fn page(names: &[String], streams: &BTreeMap<u64, StreamReport>) -> Result<Value, Status> {
    let [name] = names else {
        return Err(Status::invalid_argument(
            "exactly one debug page must be named",
        ));
    };
    let scope = match (name.as_str(), name.strip_prefix("syncz?namespace=")) {
        ("list", _) => return Ok(json!(["syncz"])),
        ("syncz", _) => DebugScope::Mesh,
        (_, Some(namespace)) => DebugScope::Namespace(namespace),
        _ => return Err(unsupported()),
    };
    Ok(in_scope(streams, scope).map(sync_status).collect())
}

fn subscriptions(stream: &StreamReport) -> impl Iterator<Item = (ResourceType, &TypeReport)> {
    let mut all = ResourceType::ALL;
    all.sort_unstable();
    all.into_iter()
        .filter_map(|kind| Some((kind, stream.state.types.get(kind.label())?)))
        .filter(|(_, report)| !report.subscribed.is_empty())
}

fn version(stream: &StreamReport) -> String {
    let culvert = stream.client.culvert_version.as_ref();
    let culvert = culvert.map(|version| format!("culvert-{version}"));
    stream
        .client
        .istio_version
        .clone()
        .or(culvert)
        .unwrap_or_default()
}

/// One entry of istiod's `/debug/syncz`. Generations stand in for its nonces.
pub(crate) fn sync_status(stream: &StreamReport) -> Value {
    let resources: BTreeMap<_, _> = subscriptions(stream)
        .map(|(kind, report)| {
            let mut status = json!({
                "sent": report.sent_generation.to_string(),
                "acked": report.acked_generation.to_string(),
            });
            if let Some(error) = &report.rejected {
                status["lastError"] = error.as_str().into();
            }
            (kind.url(), status)
        })
        .collect();
    let mut status = json!({
        "cluster_id": stream.client.cluster_id.as_deref().unwrap_or_default(),
        "proxy": stream.client.proxy_id(),
        "proxy_type": stream.client.proxy_type(),
        "istio_version": version(stream),
        "resources": resources,
    });

    // Kiali reads only the fields for Envoy's four types. Each has the state of the whole stream.
    let sent: u64 = subscriptions(stream)
        .map(|(_, report)| report.sent_generation)
        .sum();
    let is_behind = !stream.state.in_flight.is_empty()
        || subscriptions(stream).any(|(_, report)| report.rejected.is_some());
    for kind in ["cluster", "listener", "route", "endpoint"] {
        status[format!("{kind}_sent")] = sent.to_string().into();
        status[format!("{kind}_acked")] = if is_behind {
            "pending".into()
        } else {
            sent.to_string().into()
        };
    }
    status
}

fn client_config(stream: &StreamReport) -> ClientConfig {
    let config = |(kind, report): (ResourceType, &TypeReport)| GenericXdsConfig {
        type_url: kind.url().to_owned(),
        last_updated: None,
        config_status: match report {
            _ if report.rejected.is_some() => ConfigStatus::Error,
            _ if report.sent_generation == 0 => ConfigStatus::NotSent,
            _ if stream.state.in_flight.contains(&kind.label().into()) => ConfigStatus::Stale,
            _ => ConfigStatus::Synced,
        }
        .into(),
        error_state: report
            .rejected
            .clone()
            .map(|details| UpdateFailureState { details }),
    };
    let fields = [
        (
            "CLUSTER_ID",
            stream.client.cluster_id.clone().unwrap_or_default(),
        ),
        ("NAMESPACE", stream.state.namespace.clone()),
        ("ISTIO_VERSION", version(stream)),
    ];
    let fields = fields.map(|(key, text)| (key.to_owned(), Kind::StringValue(text).into()));
    ClientConfig {
        node: Some(ads::Node {
            id: stream.client.proxy_id().to_owned(),
            metadata: Some(Struct {
                fields: fields.into(),
            }),
            ..ads::Node::default()
        }),
        generic_xds_configs: subscriptions(stream).map(config).collect(),
    }
}
