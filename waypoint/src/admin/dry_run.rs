// SPDX-License-Identifier: Apache-2.0
//! `/debug/dry-run`: evaluates authorization policies against recent traffic. GET evaluates the policies that are
//! marked as dry run. POST evaluates a submitted policy, encoded as the control plane would push it.

use admin_api::dry_run::WaypointRequest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use l7_proxy::proxy::Proxy;
use l7_proxy::request_history::dry_run::{DryRunPolicies, evaluate};
use l7_rules::authz::rbac::Policy;
use ops::admin::{AdminRequest, AdminResponse};
use prost::Message as _;

pub(super) fn handle(proxy: &Proxy, request: &AdminRequest) -> AdminResponse {
    let evaluate = |candidates: &_| evaluate(&proxy.history, &proxy.state, candidates);
    proxy_core::dry_run::page(request, DryRunPolicies::Marked, parse_body, evaluate)
}

fn parse_body(body: &[u8]) -> Result<DryRunPolicies, String> {
    let request: WaypointRequest =
        serde_json::from_slice(body).map_err(|error| format!("body: {error}"))?;
    let bytes = BASE64.decode(request.policy);
    let bytes = bytes.map_err(|error| format!("policy: {error}"))?;
    let message = proto::waypoint::Policy::decode(&*bytes);
    let message = message.map_err(|error| format!("policy: {error}"))?;
    Ok(DryRunPolicies::Submitted {
        policy: Policy::compile(&message).map_err(|error| error.to_string())?,
        services: (!request.all).then_some(request.services),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_is_parsed_from_its_control_plane_encoding() {
        let message = proto::waypoint::Policy {
            name: "p".into(),
            namespace: "shop".into(),
            ..Default::default()
        };
        let encoded = BASE64.encode(message.encode_to_vec());
        let body = format!(r#"{{"policy": "{encoded}", "services": ["shop/a"]}}"#);
        let Ok(DryRunPolicies::Submitted { policy, services }) = parse_body(body.as_bytes()) else {
            panic!("{body} should be valid");
        };
        assert_eq!(
            (policy.name(), services),
            ("shop/p", Some(vec!["shop/a".into()]))
        );
        for (body, expected) in [
            ("{", "body: EOF"),
            (r#"{"policy": "%"}"#, "policy: "),
            (r#"{"policy": "AAAA"}"#, "policy: "),
            (r#"{"policy": ""}"#, "a policy has no name"),
        ] {
            let error = parse_body(body.as_bytes()).err().unwrap();
            assert!(error.starts_with(expected), "{body}: {error}");
        }
    }
}
