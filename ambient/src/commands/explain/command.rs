// SPDX-License-Identifier: Apache-2.0
//! Runs `ambient explain`: queries the ztunnels, then the waypoints and the control plane.

use std::process::ExitCode;

use serde_json::Value;

use crate::client::admin::{AdminRequest, Error};
use crate::client::ztunnels::{CONFIG_DUMP, Ztunnels};
use crate::commands::{QueryArgs, dry_run, explain};
use crate::json;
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
    let waypoints = |_: &Value| dry_run.waypoint.clone();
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
    waypoints: impl FnOnce(&Value) -> Vec<String>,
) -> Result<Explanation, Error> {
    let path = explain::path(source, destination);
    let responses = ztunnels.query(AdminRequest::Get(&path))?;
    let mut explanation =
        explain::best_response(responses.into_iter().map(|response| response.result))?;
    check_no_ingress_gateway(&explanation, ztunnels)?;
    check_no_sidecar(&explanation["source"], || ztunnels.query_any(CONFIG_DUMP))?;
    let waypoints = waypoints(&explanation);
    let mut text = explain::table(&explanation);
    let mut is_allowed = explain::allowed(&explanation);
    let request_path = request.query_path(&explanation, destination);
    let mut requests = Vec::new();
    for waypoint in &waypoints {
        let Some(request_path) = &request_path else {
            text += &format!("note         the path has no waypoint: {waypoint} was not queried\n");
            continue;
        };
        let instances = ztunnels.query_waypoint(waypoint, AdminRequest::Get(request_path))?;
        let verdict =
            explain::best_response(instances.into_iter().map(|response| response.result))?;
        text += &request.table(waypoint, &verdict);
        is_allowed &= explain::allowed(&verdict);
        requests.push(verdict);
    }
    let is_unchecked = request_path.is_some() && waypoints.is_empty();
    let unchecked = is_unchecked.then_some("the waypoint's routes and policies");
    let result = explain::result(&explanation, &requests, unchecked);
    if !requests.is_empty() {
        explanation["requests"] = requests.into();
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
                explanation["findings"] = findings.into();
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
        json: explanation,
    })
}

/// A ztunnel takes an ingress gateway for a pod outside the mesh, so its verdict on a path from or to one is wrong.
fn check_no_ingress_gateway(explanation: &Value, ztunnels: &Ztunnels) -> Result<(), Error> {
    let hops = json::items(explanation, "hops");
    let endpoints = hops.iter().filter(|hop| hop["to"] == "endpoint");
    let peers = endpoints
        .map(|hop| &hop["server"])
        .chain([&explanation["source"]]);
    let outside = peers.filter(|peer| peer["inMesh"] == false);
    let mut pods = outside.map(|peer| json::text(&peer["workload"]));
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
fn check_no_sidecar(source: &Value, dump: impl FnOnce() -> Option<Value>) -> Result<(), Error> {
    let Some(dump) = (source["inMesh"] == false).then(dump).flatten() else {
        return Ok(());
    };
    let pod = json::text(&source["workload"]);
    let is_source_with_sidecar = |workload: &Value| {
        let [namespace, name] = ["namespace", "name"].map(|key| json::text(&workload[key]));
        workload["linkerd"]["sidecar"] == true && pod == format!("{namespace}/{name}")
    };
    match json::items(&dump, "workloads")
        .into_iter()
        .any(is_source_with_sidecar)
    {
        false => Ok(()),
        true => Err(Error {
            target: "explain".to_owned(),
            cause: format!(
                "{pod} has a Linkerd sidecar, whose connections cannot be explained; read the destination's access log"
            ),
        }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_source_with_a_linkerd_sidecar_gets_no_verdict() {
        let dump = json!({"workloads": [
            {"namespace": "app", "name": "sc", "linkerd": {"sidecar": true}},
            {"namespace": "app", "name": "waypoint", "linkerd": {"sidecar": false}},
            {"namespace": "other", "name": "sc"},
        ]});
        let check = |pod: &str| {
            check_no_sidecar(&json!({"workload": pod, "inMesh": false}), || {
                Some(dump.clone())
            })
        };
        let cause = check("app/sc").unwrap_err().cause;
        assert!(cause.starts_with("app/sc has a Linkerd sidecar"), "{cause}");
        check("app/waypoint").unwrap();
        check("other/sc").unwrap();
        let ambient = json!({"workload": "app/web", "inMesh": true});
        check_no_sidecar(&ambient, || panic!("an ambient source needs no dump")).unwrap();
    }
}
