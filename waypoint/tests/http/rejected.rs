// SPDX-License-Identifier: Apache-2.0
//! A resource that the waypoint rejects refuses the traffic that it covers, and no other.

use std::sync::Arc;

use prost::Message as _;
use proto::waypoint as wire;
use waypoint::xds_handlers::{Services, Whole};
use xds::{Handler as _, Resource};

use crate::harness::{World, application};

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
async fn a_rejected_service_is_refused_with_the_reason_until_it_is_valid_again() {
    let mut world = World::new().await;
    let backend = application("app").await;
    let [to, other] = ["app", "other"].map(|name| world.service(name, &[backend]));
    world.serve("other", wire::Protocol::Http1, vec![]);
    let mut services = Services::new(Arc::clone(&world.state));
    assert_eq!(services.apply(app(80), vec![]), []);
    assert_eq!(world.get(to, "/").await.status, 200);

    assert_eq!(services.apply(app(70_000), vec![]).len(), 1);
    world.try_connect(to).await.unwrap_err();
    let refusals = format!("{:?}", world.refusals());
    assert!(refusals.contains("70000 is not a port"), "{refusals}");
    assert_eq!(world.get(other, "/").await.status, 200);

    assert_eq!(services.apply(app(80), vec![]), []);
    assert_eq!(world.get(to, "/").await.status, 200);
}

#[tokio::test]
async fn rejected_waypoint_settings_do_not_leave_the_previous_ones_in_force() {
    let world = World::new().await;
    let rejected = Whole(Arc::clone(&world.state)).apply(resource("shop/wp", vec![0xff]), vec![]);
    assert_eq!(rejected.len(), 1);
    assert!(world.state.read().settings.is_none());
}
