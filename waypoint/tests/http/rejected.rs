// SPDX-License-Identifier: Apache-2.0
//! An xDS resource that the waypoint NACKs fails closed, but only for the traffic that it covers.

use std::sync::Arc;

use prost::Message as _;
use proto::waypoint as wire;
use waypoint::xds::{ServiceHandler, SettingsHandler};
use xds::{Handler as _, Resource};

use crate::harness::{TestEnv, application};

fn resource(name: &str, body: Vec<u8>) -> Vec<Resource> {
    vec![Resource {
        name: name.into(),
        version: String::new(),
        body: body.into(),
    }]
}

fn app(port: u32) -> Vec<Resource> {
    let message = wire::Service {
        namespace: "shop".into(),
        hostname: "app.shop.svc.cluster.local".into(),
        ports: vec![wire::Port {
            number: port,
            protocol: wire::Protocol::Http1.into(),
            ..wire::Port::default()
        }],
        ..wire::Service::default()
    };
    resource("shop/app.shop.svc.cluster.local", message.encode_to_vec())
}

#[tokio::test]
async fn a_rejected_service_fails_closed_with_the_reason_until_it_is_valid_again() {
    let mut env = TestEnv::new().await;
    let backend = application("app").await;
    let [vip, other] = ["app", "other"].map(|name| env.add_service(name, &[backend]));
    env.serve("other", wire::Protocol::Http1, vec![]);
    let mut services = ServiceHandler::new(Arc::clone(&env.state));
    assert_eq!(services.apply(app(80), vec![]), []);
    assert_eq!(env.get(vip, "/").await.status, 200);

    assert_eq!(services.apply(app(70_000), vec![]).len(), 1);
    env.try_connect(vip).await.unwrap_err();
    let failures = format!("{:?}", env.failures());
    assert!(failures.contains("70000 is not a port"), "{failures}");
    assert_eq!(env.get(other, "/").await.status, 200);

    assert_eq!(services.apply(app(80), vec![]), []);
    assert_eq!(env.get(vip, "/").await.status, 200);
}

#[tokio::test]
async fn rejected_waypoint_settings_do_not_leave_the_previous_ones_active() {
    let env = TestEnv::new().await;
    let rejected = SettingsHandler {
        state: Arc::clone(&env.state),
        is_gateway: false,
    }
    .apply(resource("shop/wp", vec![0xff]), vec![]);
    assert_eq!(rejected.len(), 1);
    assert!(env.state.read().settings.is_none());
}

/// A service of `shop` with a route of `acme`, whose expressions each take 1/128 of that namespace's budget.
fn with_expressions(host: &str, count: usize) -> Vec<Resource> {
    let rule = |number| wire::HttpRule {
        matches: vec![wire::HttpMatch {
            path: Some(wire::PathMatch {
                kind: Some(wire::path_match::Kind::Regex(format!(
                    "/{host}/{number}/[a-z]{{3000}}"
                ))),
            }),
            ..wire::HttpMatch::default()
        }],
        ..wire::HttpRule::default()
    };
    let table = wire::RouteTable {
        client_namespace: "acme".into(),
        http: vec![wire::HttpRoute {
            namespace: "acme".into(),
            rules: (0..count).map(rule).collect(),
            ..wire::HttpRoute::default()
        }],
        ..wire::RouteTable::default()
    };
    let message = wire::Service {
        namespace: "shop".into(),
        hostname: host.into(),
        ports: vec![wire::Port {
            number: 80,
            tables: vec![table],
            ..wire::Port::default()
        }],
        ..wire::Service::default()
    };
    resource(&format!("shop/{host}"), message.encode_to_vec())
}

#[tokio::test]
async fn a_refused_expression_is_compiled_once_its_namespace_has_room() {
    let env = TestEnv::new().await;
    let refused = || {
        let key = mesh::NamespacedHostname::new("shop", "b");
        env.state.read().served[&key].problems().count()
    };
    let mut services = ServiceHandler::new(Arc::clone(&env.state));
    assert_eq!(services.apply(with_expressions("a", 128), vec![]), []);
    assert_eq!(services.apply(with_expressions("b", 1), vec![]), []);
    assert_eq!(refused(), 1);

    assert_eq!(services.apply(vec![], vec!["shop/a".into()]), []);
    assert_eq!(refused(), 0);
}
