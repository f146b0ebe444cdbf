// SPDX-License-Identifier: Apache-2.0
use admin_api::cause::{Cause, Code, ObjectRef};
use admin_api::explain::Decision;
use admin_api::ztunnel::{Hop, WorkloadSummary};
use serde_json::{Value, json};

use super::*;
use crate::commands::explain::path::Step;

fn object(kind: &str, name: &str, spec: &Value) -> Document {
    json!({"kind": kind, "metadata": {"name": name, "namespace": "shop", "labels": {"app": name}}, "spec": spec}).into()
}

/// For a request with a token that the policy `shop/a` denies at a waypoint in `shop`.
fn remarks_on(kind: &str, spec: &Value) -> Vec<String> {
    let server = WorkloadSummary {
        workload: "shop/waypoint".to_owned(),
        ..WorkloadSummary::default()
    };
    let step = Step {
        hop: Some(Hop {
            to: HopTarget::Waypoint,
            server: Some(server),
            ..Hop::default()
        }),
        decision: Decision::refusing(
            Cause::new(
                Code::DeniedByRule,
                [ObjectRef {
                    rule: Some(0),
                    ..ObjectRef::new("AuthorizationPolicy", "shop/a")
                }],
            ),
            "",
        ),
        ..Step::default()
    };
    let call = Call {
        path: &Path::default().after(step),
        touched: &Touched {
            objects: [format!("{kind} shop/a")].into(),
            ..Touched::default()
        },
        destination: "10.0.0.1:80",
        payload: &Payload {
            headers: vec![("authorization".to_owned(), "Bearer eyJ".to_owned())],
            ..Payload::default()
        },
        objects: &[&object(
            "DestinationRule",
            "0",
            &json!({"trafficPolicy": {}}),
        )],
    };
    call.remarks(&object(kind, "a", spec))
}

#[test]
fn a_remark_is_made_only_if_the_field_has_that_effect() {
    let policy = |kind| json!({"action": "DENY", "rules": [{}], "targetRefs": [{"kind": kind}]});
    let header =
        |name, prefix| json!({"jwtRules": [{"fromHeaders": [{"name": name, "prefix": prefix}]}]});
    for (kind, plain, odd, expected) in [
        (
            "DestinationRule",
            json!({}),
            json!({"trafficPolicy": {}}),
            "is ignored",
        ),
        (
            "AuthorizationPolicy",
            policy("Service"),
            policy("Gateway"),
            "every service",
        ),
        (
            "RequestAuthentication",
            header("Authorization", "Bearer "),
            header("Authorization", ""),
            "follows \"Bearer \"",
        ),
        (
            "RequestAuthentication",
            json!({"jwtRules": [{}]}),
            header("x-token", ""),
            "reads no token",
        ),
        (
            "DestinationRule",
            json!({"exportTo": ["."]}),
            json!({"exportTo": ["bank"]}),
            "lacks shop",
        ),
        (
            "HTTPRoute",
            json!({"rules": [{"matches": [{}]}]}),
            json!({"rules": [{"matches": [{}, {}]}]}),
            "any one is enough",
        ),
        (
            "HTTPRoute",
            json!({}),
            json!({"rules": [{"backendRefs": [{"weight": 3}, {}]}]}),
            "75 %, 25 %",
        ),
        (
            "VirtualService",
            json!({}),
            json!({"http": [{"route": [{"weight": 3}, {}]}]}),
            "100 %, 0 %",
        ),
    ] {
        assert_eq!(remarks_on(kind, &plain), [""; 0]);
        assert!(
            remarks_on(kind, &odd).concat().contains(expected),
            "{expected}"
        );
    }
}
