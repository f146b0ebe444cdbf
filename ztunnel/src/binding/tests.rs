// SPDX-License-Identifier: Apache-2.0
//! Tests of pod-to-workload binding.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mesh::{Store, Workload};

use super::{BindingError, EnrolledPod, PodInfo};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn pod(name: &str, account: &str) -> PodInfo {
    PodInfo {
        name: name.into(),
        namespace: "shop".into(),
        service_account: account.into(),
    }
}

/// A workload on this node, as the control plane sends it.
pub(crate) fn workload(cluster: &str, name: &str, account: &str, addresses: &[&str]) -> Workload {
    let identity = format!("spiffe://cluster.local/ns/shop/sa/{account}");
    let uid = format!("{cluster}//Pod/shop/{name}");
    Workload {
        name: name.into(),
        node: "n1".into(),
        addresses: addresses.iter().map(|text| ip(text)).collect(),
        ..Workload::new(uid, "shop", identity.parse().unwrap())
    }
}

fn store(workloads: impl IntoIterator<Item = Workload>) -> Store {
    let mut store = Store::new(Some("n1"));
    for entry in workloads {
        store.upsert_workload(entry);
    }
    store
}

/// The pod `web` with service account `web`, in a network namespace with these addresses.
struct Case<'a> {
    store: &'a Store,
    addresses: &'a [&'a str],
}

impl Case<'_> {
    fn run<T>(
        &self,
        run: impl FnOnce(EnrolledPod<'_>, &Store) -> Result<T, BindingError>,
    ) -> String {
        let addresses: BTreeSet<IpAddr> = self.addresses.iter().map(|text| ip(text)).collect();
        let enrolled = EnrolledPod {
            uid: &"u1".into(),
            info: &pod("web", "web"),
            addresses: &addresses,
        };
        match run(enrolled, self.store) {
            Ok(_) => "yes".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[track_caller]
    fn assert_binds(&self, expected: &str) {
        let found = self.run(|enrolled, store| enrolled.workload(store));
        assert_eq!(found, expected, "in a namespace with {:?}", self.addresses);
    }

    #[track_caller]
    fn assert_identity_at(&self, from: &str, expected: &str) {
        let found = self.run(|enrolled, store| enrolled.workload_for_address(store, ip(from)));
        assert_eq!(found, expected, "from {from}");
    }

    #[track_caller]
    fn assert_plaintext_at(&self, at: &str, expected: &str) {
        let found = self.run(|enrolled, store| enrolled.workload_for_plaintext(store, ip(at)));
        assert_eq!(found, expected, "at {at}");
    }
}

#[test]
fn name_account_address_and_namespace_have_to_agree() {
    let store = store([
        workload("c", "web", "web", &["10.0.0.1", "fd00::1"]),
        workload("c", "db", "db", &["10.0.0.2"]),
    ]);
    let case = |addresses| Case {
        store: &store,
        addresses,
    };
    case(&["127.0.0.1", "10.0.0.1", "fd00::1"]).assert_binds("yes");
    // One IP family is enough: the other may be disabled in the pod.
    case(&["10.0.0.1"]).assert_binds("yes");
    let foreign = "the network namespace handed over as pod shop/web has none of the addresses of that workload (10.0.0.1, fd00::1)";
    case(&["10.0.0.2"]).assert_binds(foreign);
    case(&["127.0.0.1", "::1"]).assert_binds(foreign);
    case(&[]).assert_binds(foreign);
}

#[test]
fn a_workload_with_another_service_account_does_not_match() {
    let store = store([workload("c", "web", "other", &["10.0.0.1"])]);
    let case = Case {
        store: &store,
        addresses: &["10.0.0.1"],
    };
    case.assert_binds("workload shop/web is not known to the mesh on this node");
}

#[test]
fn a_workload_with_another_pod_uid_does_not_match() {
    let case = |uid: Option<&str>, addresses, expected: &str| {
        let entry = Workload {
            pod_uid: uid.map(|uid| Box::new(uid.into())),
            ..workload("c", "web", "web", &["10.0.0.1"])
        };
        let store = store([entry]);
        let case = Case {
            store: &store,
            addresses: &[addresses],
        };
        case.assert_binds(expected);
        case.assert_identity_at("10.0.0.1", expected);
        case.assert_plaintext_at("10.0.0.1", expected);
    };
    case(Some("u1"), "10.0.0.1", "yes");
    // istiod sends no pod UID.
    case(None, "10.0.0.1", "yes");
    case(
        Some("u0"),
        "10.0.0.1",
        "the node agent handed over pod shop/web with UID u1, but the workload has pod UID u0",
    );
}

#[test]
fn the_uid_selects_between_clusters_with_equal_names_and_addresses() {
    let in_cluster = |cluster, uid: &str| Workload {
        pod_uid: Some(Box::new(uid.into())),
        ..workload(cluster, "web", "web", &["10.0.0.1"])
    };
    let store = store([in_cluster("a", "u0"), in_cluster("b", "u1")]);
    let enrolled = EnrolledPod {
        uid: &"u1".into(),
        info: &pod("web", "web"),
        addresses: &[ip("10.0.0.1")].into(),
    };
    assert_eq!(*enrolled.workload(&store).unwrap().uid, *"b//Pod/shop/web");
}

#[test]
fn a_pod_uses_its_identity_only_at_its_own_addresses() {
    let store = store([
        workload("c", "web", "web", &["10.0.0.1", "fd00::1"]),
        workload("c", "db", "db", &["10.0.0.2"]),
    ]);
    let case = Case {
        store: &store,
        addresses: &["10.0.0.1", "10.0.0.2", "192.0.2.7"],
    };
    case.assert_identity_at("10.0.0.1", "yes");
    for foreign in ["10.0.0.2", "192.0.2.7", "10.0.0.9"] {
        let expected = format!("address {foreign} does not belong to workload shop/web");
        case.assert_identity_at(foreign, &expected);
    }
    case.assert_identity_at(
        "fd00::1",
        "address fd00::1 is not configured in the network namespace of pod shop/web",
    );
}

#[test]
fn only_the_outbound_port_itself_is_closed_to_sources_outside_the_pod() {
    let store = store([workload("c", "web", "web", &["10.0.0.1"])]);
    let case = Case {
        store: &store,
        addresses: &["10.0.0.1", "169.254.172.2"],
    };
    let outbound = |from: &str, to: &str| {
        case.run(|enrolled, store| {
            enrolled.workload_for_outbound(store, ip(from), to.parse().unwrap())
        })
    };
    assert_eq!(outbound("169.254.172.2", "198.51.100.1:80"), "yes");
    assert_eq!(outbound("192.168.122.2", "10.96.0.1:80"), "yes");
    assert!(outbound("10.0.0.2", "10.0.0.1:15001").contains("is not configured"));
}

#[test]
fn a_workload_without_addresses_is_bound_by_its_uid_and_only_as_a_client() {
    for (uid, client) in [("u1", true), ("u0", false), ("", false)] {
        let store = store([Workload {
            pod_uid: (!uid.is_empty()).then(|| Box::new(uid.into())),
            ..workload("c", "web", "web", &[])
        }]);
        let case = Case {
            store: &store,
            addresses: &["10.0.0.1"],
        };
        let (own, to) = (ip("10.0.0.1"), "10.96.0.1:80".parse().unwrap());
        let outbound = case.run(|enrolled, store| enrolled.workload_for_outbound(store, own, to));
        assert_eq!(outbound == "yes", client, "{uid}: {outbound}");
        assert_ne!(
            case.run(|enrolled, store| enrolled.workload_for_address(store, own)),
            "yes"
        );
        assert_ne!(
            case.run(|enrolled, store| enrolled.workload_for_plaintext(store, own)),
            "yes"
        );
        assert_ne!(
            case.run(|enrolled, store| enrolled.workload_and_source_ip(store, own)),
            "yes"
        );
    }
}

#[test]
fn the_source_address_is_the_pods_and_prefers_the_destinations_family() {
    let store = store([workload("c", "web", "web", &["10.0.0.1", "fd00::1"])]);
    let towards = |addresses: &[&str], to: &str| {
        let enrolled = EnrolledPod {
            uid: &"u1".into(),
            info: &pod("web", "web"),
            addresses: &addresses.iter().map(|text| ip(text)).collect(),
        };
        let found = enrolled.workload_and_source_ip(&store, ip(to));
        found
            .map(|(_, own)| own.to_string())
            .map_err(|error| error.to_string())
    };
    let own = |text: &str| Ok(text.to_owned());
    let both = ["127.0.0.1", "10.0.0.1", "fd00::1"];
    assert_eq!(towards(&both, "10.9.9.9"), own("10.0.0.1"));
    assert_eq!(towards(&both, "fd99::9"), own("fd00::1"));
    assert_eq!(towards(&["10.0.0.1"], "fd99::9"), own("10.0.0.1"));
    let foreign = towards(&["127.0.0.1", "10.0.0.2"], "10.9.9.9").unwrap_err();
    assert!(foreign.contains("none of the addresses"), "{foreign}");
}

#[test]
fn plaintext_reaches_a_pod_only_at_its_own_addresses() {
    let store = store([
        workload("c", "web", "web", &["10.0.0.1"]),
        workload("c", "db", "db", &["10.0.0.2"]),
    ]);
    let case = Case {
        store: &store,
        addresses: &["10.0.0.1", "10.0.0.2", "192.0.2.7"],
    };
    case.assert_plaintext_at("10.0.0.1", "yes");
    // A second interface, unknown to the control plane.
    case.assert_plaintext_at("192.0.2.7", "yes");
    case.assert_plaintext_at(
        "10.0.0.2",
        "address 10.0.0.2 belongs to workload shop/db, not to shop/web",
    );
    case.assert_plaintext_at(
        "10.0.0.9",
        "address 10.0.0.9 is not configured in the network namespace of pod shop/web",
    );
}

#[test]
fn the_address_selects_between_clusters_with_equal_names() {
    let store = store([
        workload("a", "web", "web", &["10.1.0.1"]),
        workload("b", "web", "web", &["10.2.0.1"]),
    ]);
    for (addresses, cluster) in [("10.1.0.1", "a"), ("10.2.0.1", "b")] {
        let enrolled = EnrolledPod {
            uid: &"u1".into(),
            info: &pod("web", "web"),
            addresses: &[ip(addresses)].into(),
        };
        let found = enrolled.workload(&store).unwrap();
        assert_eq!(*found.uid, *format!("{cluster}//Pod/shop/web"));
    }
}

#[test]
fn only_errors_that_a_push_can_fix_are_transient() {
    let unconfigured = BindingError::UnconfiguredAddress {
        address: ip("10.0.0.1"),
        pod: pod("web", "web"),
    };
    assert!(!unconfigured.is_transient());
    assert!(BindingError::UnknownWorkload(pod("web", "web")).is_transient());
    let other = BindingError::UidMismatch {
        pod: pod("web", "web"),
        agent_uid: "u1".into(),
        workload_uid: Box::new("u0".into()),
    };
    assert!(other.is_transient());
}
