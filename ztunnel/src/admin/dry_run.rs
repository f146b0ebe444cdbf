// SPDX-License-Identifier: Apache-2.0
//! `/debug/dry-run`: evaluates policies against the connections of the last minutes. GET evaluates the policies marked
//! as dry run. POST evaluates the policy in the request body, in its xDS encoding.

use std::sync::Arc;

use admin_api::dry_run::ZtunnelRequest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mesh::{PolicyBatch, Update};
use ops::admin::{AdminRequest, AdminResponse};

use crate::pods::Proxies;
use crate::proxy::dry_run::DryRunCandidates;

pub(super) fn page(proxies: &Proxies, request: &AdminRequest) -> AdminResponse {
    let evaluate = |candidates: &_| proxies.dry_run(candidates).finish();
    proxy_core::dry_run::page(request, DryRunCandidates::Marked, parse_body, evaluate)
}

fn parse_body(body: &[u8]) -> Result<DryRunCandidates, String> {
    let request: ZtunnelRequest =
        serde_json::from_slice(body).map_err(|error| format!("body: {error}"))?;
    let bytes = BASE64.decode(request.authorization);
    let bytes = bytes.map_err(|error| format!("authorization: {error}"))?;
    let update = Update {
        name: &"given".into(),
        body: &bytes,
    };
    let (batch, rejected) = PolicyBatch::decode([update], Vec::new());
    if let Some(rejected) = rejected.into_iter().next() {
        return Err(format!("authorization: {}", rejected.reason));
    }
    let policy = batch.policies.into_iter().next();
    let (_, policy) = policy.ok_or("authorization: no policy found")?;
    Ok(DryRunCandidates::Given {
        policy: Arc::new(policy),
        workloads: request.workloads,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::security::Authorization;

    use super::*;

    #[test]
    fn a_policy_is_parsed_from_its_xds_encoding() {
        let message = Authorization {
            name: "p".into(),
            namespace: "shop".into(),
            ..Authorization::default()
        };
        let encoded = BASE64.encode(message.encode_to_vec());
        let body = format!(r#"{{"authorization": "{encoded}", "workloads": ["a"]}}"#);
        let Ok(DryRunCandidates::Given { policy, workloads }) = parse_body(body.as_bytes()) else {
            panic!("{body} is valid");
        };
        assert_eq!(&*policy.key(), "shop/p");
        assert_eq!(workloads, ["a"]);
        for (body, expected) in [
            ("{", "body: EOF"),
            (r#"{"authorization": "%"}"#, "authorization: "),
            (r#"{"authorization": "AAAA"}"#, "authorization: "),
            (
                r#"{"authorization": "", "other": 1}"#,
                "body: unknown field",
            ),
        ] {
            let error = parse_body(body.as_bytes()).unwrap_err();
            assert!(error.starts_with(expected), "{body}: {error}");
        }
    }
}
