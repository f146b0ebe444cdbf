// SPDX-License-Identifier: Apache-2.0
//! Reads rendered xDS resources with the types that the dashboard uses.

use admin_api::istiod::resources::{Backend, GatewayResources, Service};
use model::output::xds::{ResourceType, describe};
use prost::Message as _;
use proto::waypoint as wire;
use serde_json::json;

fn rendered(service: &wire::Service) -> Service {
    let kind = ResourceType::WaypointService;
    let resource = describe::resource(kind, &service.encode_to_vec()).unwrap();
    let dump = json!({kind.label(): {"a": {"resource": resource}}});

    let mut dump: GatewayResources = serde_json::from_value(dump).unwrap();
    dump.waypoint_service.remove("a").unwrap().resource
}

#[test]
fn the_dashboard_reads_a_policys_conditions() {
    let condition = wire::Condition {
        attribute: wire::Attribute::RequestHeader.into(),
        key: vec!["x-a".into()],
        negated: true,
        ..Default::default()
    };
    let matches = vec![wire::PolicyMatch {
        conditions: vec![condition],
    }];
    let policy = wire::Policy {
        rules: vec![wire::PolicyRule {
            index: 2,
            clauses: vec![wire::PolicyClause { matches }],
        }],
        ..Default::default()
    };
    let service = rendered(&wire::Service {
        policies: vec![policy],
        ..Default::default()
    });

    let rule = &service.policies[0].rules[0];
    let conditions = &rule.all_of[0][0];
    assert_eq!(rule.index, 2);
    assert_eq!(conditions[0].attribute, "REQUEST_HEADER");
    assert_eq!(conditions[0].key, ["x-a"]);
    assert!(conditions[0].negated);
}

#[test]
fn the_dashboard_reads_a_routes_backends() {
    let destination = wire::Destination {
        hostname: "db".into(),
        port: 80,
        ..Default::default()
    };
    let backend = wire::HttpBackend {
        weight: 9,
        target: Some(wire::http_backend::Target::Destination(destination)),
        filters: vec![wire::HttpFilter::default()],
    };
    let rule = wire::HttpRule {
        backends: vec![backend],
        ..Default::default()
    };
    let route = wire::HttpRoute {
        rules: vec![rule],
        ..Default::default()
    };
    let table = wire::RouteTable {
        http: vec![route],
        ..Default::default()
    };
    let port = wire::Port {
        tables: vec![table],
        ..Default::default()
    };
    let service = rendered(&wire::Service {
        ports: vec![port],
        ..Default::default()
    });

    let backend = &service.ports[0].tables[0].http[0].rules[0].backends[0];
    let Backend::WithFilters { share } = backend else {
        panic!("{backend:?}");
    };
    let Backend::Plain {
        weight,
        destination,
        ..
    } = &**share
    else {
        panic!("{share:?}");
    };
    assert_eq!(
        (*weight, &*destination.hostname, destination.port),
        (9, "db", 80)
    );
}
