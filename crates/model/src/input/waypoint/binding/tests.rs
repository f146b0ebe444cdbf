// SPDX-License-Identifier: Apache-2.0

use super::*;

fn gateway(waypoint_for: Option<WaypointFor>) -> Gateway {
    Gateway {
        class: "istio-waypoint".into(),
        readiness: Readiness::Ready,
        address: Some(Address::Hostname("wp.x.svc".into())),
        waypoint_for,
        binding: None,
        listeners: Vec::new(),
        network_gateway: None,
        has_mistaken_consent: false,
        explain_policies: false,
        names_client_outside: false,
        trusted_gateways: Vec::new(),
        service_account: String::new(),
    }
}

fn bound(
    found: Option<GatewayWithClass<'_>>,
    kind: DestinationKind,
    source: LabelSource,
) -> Binding {
    let request = WaypointRequest {
        gateway: NamespacedName::new("x", "wp"),
        source,
    };
    let target = BindTarget {
        namespace: "x",
        labels: &Labels::new(),
        kind,
        visibility: Visibility::Public,
    };
    bind(request, found, target, "")
}

#[test]
fn binding_depends_on_waypoint_for_destination_kind_and_label_source() {
    use DestinationKind::{Service, Workload};
    use LabelSource::{Namespace, Object};
    use WaypointFor::{All, Nothing, Services, Workloads};
    let unsupported = "UnsupportedTrafficType";
    // the Gateway's waypoint-for, its class's, destination kind, label source → result
    let table = [
        (Some(Services), None, Service, Object, "bound"),
        (Some(Services), None, Service, Namespace, "bound"),
        (Some(Services), None, Workload, Object, unsupported),
        (Some(Services), None, Workload, Namespace, "unbound"),
        (Some(Workloads), None, Service, Object, unsupported),
        (Some(Workloads), None, Service, Namespace, unsupported),
        (Some(Workloads), None, Workload, Object, "bound"),
        (Some(Workloads), None, Workload, Namespace, "bound"),
        (Some(All), None, Service, Object, "bound"),
        (Some(All), None, Workload, Namespace, "bound"),
        (Some(Nothing), None, Service, Object, unsupported),
        (Some(Nothing), None, Service, Namespace, unsupported),
        (Some(Nothing), None, Workload, Object, unsupported),
        (Some(Nothing), None, Workload, Namespace, "unbound"),
        // The default is services. The Gateway's label overrides its class's.
        (None, None, Service, Object, "bound"),
        (None, None, Workload, Object, unsupported),
        (None, Some(Workloads), Workload, Object, "bound"),
        (None, Some(Workloads), Service, Object, unsupported),
        (
            Some(Services),
            Some(Workloads),
            Workload,
            Object,
            unsupported,
        ),
    ];
    for (by_gateway, by_class, kind, source, expected) in table {
        let (gateway, class) = (
            gateway(by_gateway),
            Class {
                waypoint_for: by_class,
                binding: None,
            },
        );
        let found = GatewayWithClass {
            gateway: &gateway,
            class: by_class.map(|_| &class),
        };
        let actual = match bound(Some(found), kind, source) {
            Binding::Unbound => "unbound".to_owned(),
            Binding::Bound { .. } => "bound".to_owned(),
            Binding::Rejected { reason, .. } => format!("{reason:?}"),
        };
        let row = format!("{by_gateway:?}, {by_class:?}, {kind:?}, {source:?}");
        assert_eq!(actual, expected, "{row}");
    }
}

#[test]
fn a_gateway_that_is_missing_or_has_no_address_is_not_ready() {
    let pending = Gateway {
        readiness: Readiness::NoAddress,
        address: None,
        ..gateway(Some(WaypointFor::All))
    };
    let found = GatewayWithClass {
        gateway: &pending,
        class: None,
    };
    for found in [None, Some(found)] {
        for source in [LabelSource::Object, LabelSource::Namespace] {
            let binding = bound(found, DestinationKind::Workload, source);
            let rejected = matches!(
                binding,
                Binding::Rejected {
                    reason: BindError::NotReady,
                    ..
                }
            );
            assert!(rejected, "{source:?}: {binding:?}");
            assert_eq!(binding.address(), None);
        }
    }
}
