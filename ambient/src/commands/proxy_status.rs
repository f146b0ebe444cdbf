// SPDX-License-Identifier: Apache-2.0
//! `ambient proxy-status`: each proxy's xDS stream, as the control plane's replicas report it.

use std::collections::BTreeMap;
use std::process::ExitCode;

use admin_api::istiod::{Stream, Streams};
use clap::Args;
use serde::Serialize;
use serde_json::json;
use time::OffsetDateTime;

use super::ps::rfc3339;
use super::stat::columns::or_dash;
use crate::client::admin::{AdminRequest, Error};
use crate::client::proxies::{Discovery, Proxies};
use crate::client::ztunnels::ISTIOD_ADMIN_PORT;
use crate::commands::QueryArgs;
use crate::commands::proxy_name::ProxyArgs;
use crate::output::{CommandResult, Output, report_errors};
use crate::table;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: ProxyArgs,
    #[command(flatten)]
    args: QueryArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum State {
    Synced,
    /// It has not acknowledged the latest configuration.
    Stale,
    Rejected,
    Disconnected,
    /// It may be connected to a replica that does not respond.
    Unknown,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    name: String,
    kind: String,
    node: Option<String>,
    state: State,
    /// The replica's pod.
    control_plane: Option<String>,
    connected_since: Option<String>,
    /// What it has rejected or not acknowledged.
    details: Vec<String>,
}

impl Row {
    fn connected(replica: &str, stream: &Stream) -> Self {
        let rejected =
            Vec::from_iter(stream.types.iter().filter_map(|(kind, report)| {
                Some(format!("{kind}: {}", report.rejected.as_ref()?))
            }));
        let (state, details) = match (&rejected[..], &stream.in_flight[..]) {
            ([], []) => (State::Synced, rejected),
            ([], kinds) => (
                State::Stale,
                kinds.iter().map(ToString::to_string).collect(),
            ),
            _ => (State::Rejected, rejected),
        };
        let client = stream.client();
        Self {
            name: client
                .rsplit_once('.')
                .map_or(client.to_owned(), |(pod, namespace)| {
                    format!("{namespace}/{pod}")
                }),
            kind: stream.node.split('~').next().unwrap_or_default().to_owned(),
            node: stream.node_name.clone(),
            state,
            control_plane: Some(replica.to_owned()),
            connected_since: OffsetDateTime::from_unix_timestamp(stream.opened.cast_signed())
                .ok()
                .map(rfc3339),
            details,
        }
    }

    fn cells(self) -> Vec<String> {
        vec![
            self.name,
            self.kind,
            or_dash(self.node),
            format!("{:?}", self.state),
            or_dash(self.control_plane),
            or_dash(self.connected_since),
            self.details.join("; "),
        ]
    }
}

pub(crate) fn run(Arguments { selection, args }: Arguments) -> CommandResult {
    let source = Proxies::from(args.ztunnels);
    let ztunnels = &source.ztunnels;
    if !ztunnels.uses_cluster() {
        return Err(Error::new(
            "--ztunnel",
            "the sync state comes from the control plane, which needs a cluster",
        ));
    }
    let Discovery {
        proxies,
        mut errors,
    } = selection.find(&source)?;
    let replicas = ztunnels.mesh_pods()?.replicas;

    let mut connected = Vec::new();
    let mut absent = State::Disconnected;
    for (replica, page) in replicas.iter().zip(ztunnels.query_each::<Streams>(
        &replicas,
        ISTIOD_ADMIN_PORT,
        AdminRequest::Get("/debug/connections"),
    )) {
        match page.result {
            Ok(streams) => connected.extend(
                streams
                    .values()
                    .map(|stream| Row::connected(&replica.name, stream)),
            ),
            Err(error) => {
                absent = State::Unknown;
                errors.push(error);
            }
        }
    }
    // After a reconnect, the old stream can be listed for a while.
    connected.sort_by(|a, b| a.connected_since.cmp(&b.connected_since));
    let mut connected =
        BTreeMap::from_iter(connected.into_iter().map(|row| (row.name.clone(), row)));

    let mut rows = Vec::from_iter(proxies.iter().map(|proxy| {
        let kind = proxy.kind.as_str().to_owned();
        let node = Some(proxy.node.clone());
        match connected.remove(&proxy.name()) {
            Some(row) => Row { kind, node, ..row },
            None => Row {
                name: proxy.name(),
                kind,
                node,
                state: absent,
                control_plane: None,
                connected_since: None,
                details: Vec::new(),
            },
        }
    }));
    // Machines have no pod.
    if selection.is_all() && ztunnels.node.is_none() {
        rows.extend(connected.into_values());
    }

    let has_failed = errors.is_empty()
        && rows
            .iter()
            .any(|row| matches!(row.state, State::Rejected | State::Disconnected));
    let text = match args.output {
        Output::Table => table::render(
            &[
                "NAME",
                "KIND",
                "NODE",
                "STATE",
                "CONTROL PLANE",
                "CONNECTED SINCE",
                "DETAILS",
            ],
            &Vec::from_iter(rows.into_iter().map(Row::cells)),
        ),
        format => format.data(&json!(rows)),
    };
    Ok((
        text,
        if has_failed {
            ExitCode::FAILURE
        } else {
            report_errors(&errors)
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_counts_before_an_unacknowledged_response() {
        for (rejected, unanswered, expected) in [
            (None, vec![], State::Synced),
            (None, vec!["address"], State::Stale),
            (Some("invalid"), vec!["address"], State::Rejected),
        ] {
            let stream =
                json!({"types": {"address": {"rejected": rejected}}, "unanswered": unanswered});
            assert_eq!(
                Row::connected("istiod", &crate::json::typed(stream)).state,
                expected
            );
        }
    }
}
