// SPDX-License-Identifier: Apache-2.0
//! A host stays with the namespace that has it, also if another tenant adds it to an older object.

use super::*;

const OTHER: &str = "acme.example.com";

/// As the control plane applies a batch.
fn apply(cluster: &mut Cluster, objects: &[Value], year: u32) {
    let mut objects = objects.to_vec();
    for object in &mut objects {
        object["metadata"]["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
    }
    cluster.apply(&objects);
    let changes = cluster.index.record_host_ages();
    cluster.record(changes);
}

/// The ways in which a namespace publishes a host.
const SITES: [fn(&str, &str) -> Vec<Value>; 3] = [
    |namespace, host| vec![ingress(namespace, Some(host), "/")],
    |namespace, host| {
        vec![
            gateway(namespace, &format!("./{host}")),
            virtual_service(namespace, host, "/", namespace),
        ]
    },
    |namespace, host| vec![virtual_service(namespace, host, "/", OPERATOR)],
];

fn with_wildcard() -> Cluster {
    let mut cluster = cluster(&[]);
    apply(&mut cluster, &[gateway(OPERATOR, "*.example.com")], 2000);
    cluster
}

#[test]
fn an_edit_to_an_older_object_takes_no_live_host() {
    for (i, older) in SITES.iter().enumerate() {
        for (j, newer) in SITES.iter().enumerate() {
            let mut cluster = with_wildcard();
            apply(&mut cluster, &older("acme", OTHER), 2001);
            apply(&mut cluster, &newer("shop", PAY), 2002);
            apply(&mut cluster, &older("acme", PAY), 2001);

            let owner = served_by(&cluster, PAY, "/login");
            assert_eq!(owner.as_deref(), Some("shop"), "{i} against {j}");
        }
    }
}

#[test]
fn an_added_wildcard_takes_no_live_host_of_its_domain() {
    let mut cluster = cluster(&[]);
    apply(&mut cluster, &[ingress("acme", Some(OTHER), "/")], 2001);
    apply(&mut cluster, &[ingress("shop", Some(PAY), "/")], 2002);
    apply(
        &mut cluster,
        &[ingress("acme", Some("*.example.com"), "/")],
        2001,
    );

    assert_eq!(served_by(&cluster, PAY, "/").as_deref(), Some("shop"));
}

#[test]
fn an_owner_keeps_its_host_until_it_has_no_object_with_it() {
    let mut cluster = cluster(&[]);
    apply(&mut cluster, &[ingress("shop", Some(PAY), "/")], 2001);
    apply(&mut cluster, &[ingress("acme", Some(PAY), "/")], 2002);

    let mut renamed = ingress("shop", Some(PAY), "/");
    renamed["metadata"]["name"] = "renamed".into();
    apply(&mut cluster, &[renamed], 2003);
    cluster.delete(Kind::Ingress, "shop/site");
    assert_eq!(served_by(&cluster, PAY, "/").as_deref(), Some("shop"));

    cluster.delete(Kind::Ingress, "shop/renamed");
    assert_eq!(served_by(&cluster, PAY, "/").as_deref(), Some("acme"));
}

#[test]
fn the_record_decides_for_an_edit_that_was_made_during_a_restart() {
    let mut before = cluster(&[]);
    apply(&mut before, &[ingress("acme", Some(OTHER), "/")], 2001);
    apply(&mut before, &[ingress("shop", Some(PAY), "/")], 2002);

    let mut both = [
        ingress("acme", Some(PAY), "/"),
        ingress("shop", Some(PAY), "/"),
    ];
    both[0]["metadata"]["creationTimestamp"] = "2001-01-01T00:00:00Z".into();
    both[1]["metadata"]["creationTimestamp"] = "2002-01-01T00:00:00Z".into();
    let mut after = cluster(&[]);
    after
        .index
        .restore_host_ages(before.index.host_ages().collect());
    after.apply(&both);
    assert_eq!(served_by(&after, PAY, "/").as_deref(), Some("shop"));
}
