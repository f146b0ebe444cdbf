// SPDX-License-Identifier: Apache-2.0
//! What both proxies need for `/debug/explain`.

use std::net::SocketAddr;
use std::time::UNIX_EPOCH;

use admin_api::cause::{Cause, Code};
use admin_api::explain::{Call, Report};
use admin_api::ztunnel::WorkloadSummary;
use hbone::wire::Authority;
use hbone::{InnerTunnelError, OpenError};
use http::StatusCode;
use mesh::Workload;
use mesh::workload::TunnelProtocol;
use ops::admin::{AdminResponse, text};
use spiffe::SpiffeId;

/// How often load balancing is repeated to find the workloads that it picks from. One with 2 % of the traffic is missed once in 30,000 times.
pub const ENDPOINT_SAMPLES: u64 = 512;

/// An older failure says little about the present.
const MAX_FAILURE_AGE_SECONDS: u128 = 300;
const CURRENT_FAILURE_SECONDS: u128 = 30;

/// A [`Call`] whose text fields are parsed.
pub struct ParsedCall {
    pub call: Call,
    pub address: SocketAddr,
    pub authority: Authority,
    pub identity: Option<SpiffeId>,
    pub caller: Option<SpiffeId>,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidCall {
    #[error("the body is not a call: {0}")]
    Json(#[from] serde_json::Error),
    #[error("{field}: {value:?} is invalid")]
    Field { field: &'static str, value: String },
}

impl InvalidCall {
    pub fn response(&self) -> AdminResponse {
        text(StatusCode::BAD_REQUEST, format!("{self}\n"))
    }
}

/// Parses the value of a field.
fn field<T: std::str::FromStr>(field: &'static str, value: &str) -> Result<T, InvalidCall> {
    value.parse().map_err(|_| InvalidCall::Field {
        field,
        value: value.to_owned(),
    })
}

impl ParsedCall {
    pub fn from_body(body: &[u8]) -> Result<Self, InvalidCall> {
        let call: Call = serde_json::from_slice(body)?;
        let identity = |name, text: Option<&str>| text.map(|text| field(name, text)).transpose();
        // A host name's address is not known.
        let port = field::<Authority>("address", &call.hop.address)?.port();
        Ok(Self {
            address: call.address().unwrap_or(SocketAddr::from(([0; 4], port))),
            authority: field("authority", call.authority())?,
            identity: identity("clientIdentity", call.hop.client_identity.as_deref())?,
            caller: identity("onBehalfOf", call.hop.on_behalf_of.as_deref())?,
            call,
        })
    }
}

pub fn summarize(workload: &Workload) -> WorkloadSummary {
    WorkloadSummary {
        workload: format!("{}/{}", workload.namespace, workload.name),
        node: workload.node.to_string(),
        identity: workload.identity.to_string(),
        in_mesh: workload.protocol == TunnelProtocol::Hbone,
        local: false,
    }
}

/// Whether routes and policies treat two pods alike, so that one can stand for both.
pub fn are_replicas(a: &Workload, b: &Workload) -> bool {
    a.identity == b.identity
        && a.workload_name == b.workload_name
        && a.canonical_revision == b.canonical_revision
        && a.cluster_id == b.cluster_id
        && a.protocol == b.protocol
        && a.authorization_policies == b.authorization_policies
        && a.network_policy == b.network_policy
}

/// The workload's cluster, unless that is `own`.
pub fn other_cluster(workload: &Workload, own: &str) -> Option<String> {
    let cluster = &*workload.cluster_id;
    (!cluster.is_empty() && cluster != own).then(|| cluster.to_owned())
}

/// The last real failure of the explained call.
pub struct LastFailure {
    pub unix_milliseconds: u128,
    pub reason: String,
    pub cause: Cause,
    /// Whether the configuration alone decides it, so that the explanation shows if it would happen again.
    pub is_predictable: bool,
}

/// Adds the failure if it is recent. One that has just happened and cannot be predicted leaves the call without a verdict.
pub fn with_last_failure(mut report: Report, failure: Option<LastFailure>) -> Report {
    let Some(LastFailure {
        unix_milliseconds,
        reason,
        cause,
        is_predictable,
    }) = failure
    else {
        return report;
    };
    let age = UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_millis()
        .saturating_sub(unix_milliseconds)
        / 1000;
    if age > MAX_FAILURE_AGE_SECONDS {
        return report;
    }
    let reason = cause.describe(&reason);
    report.last_failure = Some(format!("{age} s ago: {reason}"));

    // The next proxy explains its own refusals.
    if age <= CURRENT_FAILURE_SECONDS && !is_predictable && cause.code != Code::TunnelRefused {
        for decision in &mut report.decisions {
            decision.unchecked.push(format!(
                "whether it still fails as it did {age} s ago: {reason}"
            ));
        }
    }
    report.last_failure_cause = cause;
    report
}

/// Why a tunnel could not be opened.
pub fn tunnel_code(error: &OpenError) -> Code {
    match error {
        OpenError::Rejected { .. }
        | OpenError::InnerTunnel {
            source: InnerTunnelError::Rejected { .. },
            ..
        } => Code::TunnelRefused,
        OpenError::Certificate { .. } | OpenError::CertificateTimeout { .. } => Code::Certificate,
        OpenError::PoolClosed => Code::Closed,
        _ => Code::ConnectFailed,
    }
}
