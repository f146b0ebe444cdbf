// SPDX-License-Identifier: Apache-2.0
//! Runs `ambient explain`: queries the ztunnels, then the waypoints and the control plane.

use std::process::ExitCode;

use admin_api::mesh::Mesh;
use admin_api::waypoint;
use admin_api::ztunnel::{self, HopTarget, WorkloadSummary};
use serde_json::{Value, json};

use crate::client::admin::{AdminRequest, Error};
use crate::client::ztunnels::{CONFIG_DUMP, Ztunnels};
use crate::commands::{QueryArgs, dry_run, explain};
use crate::json::{Verbatim, extended};
use crate::output::{CommandResult, Output, pretty_json};

pub(crate) struct Explanation {
    pub(crate) is_allowed: bool,
    /// All lines but the last, which is `result`.
    pub(crate) table: String,
    pub(crate) result: String,
    json: Value,
}

pub(crate) fn run(
    ends: (&str, &str),
    (request, dry_run): (&explain::RequestArgs, &dry_run::DryRunArgs),
    args: &QueryArgs,
) -> CommandResult {
    let waypoints = |_: &ztunnel::Explanation| dry_run.waypoint.clone();
    let explanation = evaluate(ends, (request, dry_run), &args.ztunnels, waypoints)?;
    let text = match args.output {
        Output::Table => explanation.table + &explanation.result,
        Output::Json => pretty_json(&explanation.json),
    };
    Ok(match explanation.is_allowed {
        true => (text, ExitCode::SUCCESS),
        false => (text, ExitCode::FAILURE),
    })
}

/// `waypoints` gets the ztunnel's response, and names the waypoints that evaluate the request.
pub(crate) fn evaluate(
    (source, destination): (&str, &str),
    (request, dry_run): (&explain::RequestArgs, &dry_run::DryRunArgs),
    ztunnels: &Ztunnels,
    waypoints: impl FnOnce(&ztunnel::Explanation) -> Vec<String>,
) -> Result<Explanation, Error> {
    let path = explain::path(source, destination);
    let responses = ztunnels.query::<Verbatim<ztunnel::Explanation>>(AdminRequest::Get(&path))?;
    let responses = responses.into_iter().map(|response| response.result);
    // The ztunnel on the client's node would proxy the connection.
    let Verbatim {
        value: explanation,
        mut json,
    } = explain::best_response(responses, |response| response.source.local)?;
    if explanation.protocol.as_deref() != explain::without_protocol(destination).1 {
        return Err(Error {
            target: "explain".to_owned(),
            cause: "this version of ztunnel cannot explain UDP".to_owned(),
        });
    }
    check_no_ingress_gateway(&explanation, ztunnels)?;
    check_no_sidecar(&explanation.source, || ztunnels.query_any(CONFIG_DUMP))?;

    let waypoints = waypoints(&explanation);
    let mut text = explain::table(&explanation);
    let mut is_allowed = explanation.allowed;
    let request_path = request.query_path(&explanation, destination);
    let mut requests = Vec::new();
    for waypoint in &waypoints {
        let Some(request_path) = &request_path else {
            text += &format!("note         the path has no waypoint: {waypoint} was not queried\n");
            continue;
        };
        let instances = ztunnels.query_waypoint(waypoint, AdminRequest::Get(request_path))?;
        let verdicts = instances.into_iter().map(|response| response.result);
        let verdict: Verbatim<waypoint::Explanation> = explain::best_response(verdicts, |_| true)?;
        text += &request.table(waypoint, &verdict);
        is_allowed &= verdict.allowed;
        requests.push(verdict);
    }

    let is_unchecked = request_path.is_some() && waypoints.is_empty();
    let unchecked = is_unchecked.then_some("the waypoint's routes and policies");
    let verdicts = Vec::from_iter(requests.iter().map(|request| &request.value));
    let result = explain::result(&explanation, &verdicts, unchecked);
    if !requests.is_empty() {
        json = extended(json, json!({"requests": requests}));
    } else if is_unchecked {
        text += "note         --waypoint NAMESPACE/NAME also evaluates a request at the waypoint\n";
    }

    if dry_run.has_istiod(ztunnels) {
        match dry_run.query_istiod(ztunnels, AdminRequest::Get("/debug/problems")) {
            Ok(problems) => {
                let findings = explain::findings::on_path(&explanation, &problems);
                for finding in &findings {
                    text += &format!("finding      {finding}\n");
                }
                json = extended(json, json!({"findings": findings}));
            }
            Err(error) => {
                text += &format!("note         misconfigurations were not checked: {error}\n")
            }
        }
    }
    Ok(Explanation {
        is_allowed,
        table: text,
        result,
        json,
    })
}

/// A ztunnel takes an ingress gateway for a pod outside the mesh, so its verdict on a path from or to one is wrong.
fn check_no_ingress_gateway(
    explanation: &ztunnel::Explanation,
    ztunnels: &Ztunnels,
) -> Result<(), Error> {
    let hops = explanation.hops.iter();
    let endpoints = hops.filter(|hop| hop.to == HopTarget::Endpoint);
    let peers = endpoints
        .flat_map(|hop| &hop.server)
        .chain([&explanation.source]);
    let mut pods = peers
        .filter(|peer| !peer.in_mesh)
        .map(|peer| &peer.workload);
    match pods.find(|pod| ztunnels.is_ingress_gateway(pod)) {
        None => Ok(()),
        Some(pod) => Err(Error {
            target: "explain".to_owned(),
            cause: format!(
                "{pod} is an ingress gateway, whose routes and policies are not evaluated; read its access log"
            ),
        }),
    }
}

/// A ztunnel takes a source with a Linkerd sidecar for a plaintext client, so its verdict is wrong.
fn check_no_sidecar(
    source: &WorkloadSummary,
    mesh: impl FnOnce() -> Option<Mesh>,
) -> Result<(), Error> {
    let Some(mesh) = (!source.in_mesh).then(mesh).flatten() else {
        return Ok(());
    };
    let pod = &source.workload;
    let has_sidecar = mesh.workloads.iter().any(|workload| {
        workload
            .linkerd
            .as_ref()
            .is_some_and(|linkerd| linkerd.sidecar)
            && *pod == format!("{}/{}", workload.namespace, workload.name)
    });
    if !has_sidecar {
        return Ok(());
    }

    Err(Error {
        target: "explain".to_owned(),
        cause: format!(
            "{pod} has a Linkerd sidecar, whose connections cannot be explained; read the destination's access log"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    #[test]
    fn a_source_with_a_linkerd_sidecar_gets_no_verdict() {
        let dump = json!({"workloads": [
            {"namespace": "app", "name": "sc", "linkerd": {"sidecar": true}},
            {"namespace": "app", "name": "waypoint", "linkerd": {"sidecar": false}},
            {"namespace": "other", "name": "sc"},
        ]});
        let check = |pod: &str| {
            check_no_sidecar(&typed(json!({"workload": pod, "inMesh": false})), || {
                Some(typed(&dump))
            })
        };
        let cause = check("app/sc").unwrap_err().cause;
        assert!(cause.starts_with("app/sc has a Linkerd sidecar"), "{cause}");
        check("app/waypoint").unwrap();
        check("other/sc").unwrap();
        let ambient = json!({"workload": "app/web", "inMesh": true});
        check_no_sidecar(&typed(ambient), || {
            panic!("an ambient source needs no dump")
        })
        .unwrap();
    }
}
