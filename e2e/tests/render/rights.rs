// SPDX-License-Identifier: Apache-2.0
//! The control plane's rights are those that the table of kinds asks for, with each feature on and off.

use anyhow::Result;
use cluster::kinds::{Feature, Kind, Status, Watch};
use serde_json::{Value, json};

use super::{Objects, helm};

/// Whether a ClusterRole of the control plane has this right for all objects.
fn is_granted(objects: &Objects, group: &str, resource: &str, verb: &str) -> bool {
    let lists = |rule: &Value, field: &str, item: &str| {
        rule[field]
            .as_array()
            .is_some_and(|items| items.contains(&json!(item)))
    };
    let roles = objects
        .iter()
        .filter(|(name, _)| name.starts_with("ClusterRole /istiod"));
    let mut rules = roles
        .filter_map(|(_, role)| role["rules"].as_array())
        .flatten();
    rules.any(|rule| {
        rule["resourceNames"].is_null()
            && lists(rule, "apiGroups", group)
            && lists(rule, "resources", resource)
            && lists(rule, "verbs", verb)
    })
}

#[test]
fn each_kind_has_its_rights_only_while_its_feature_is_on() -> Result<()> {
    for (values, features) in [
        ("ingress=false", &[][..]),
        ("ingress=true", &[Feature::Gateways, Feature::Ingresses]),
        ("ingress=false,linkerd.enabled=true", &[Feature::Linkerd]),
        (
            "ingress=false,ipam.cidrGroups.enabled=true",
            &[Feature::CidrGroups],
        ),
        (
            "ingress=false,ipam.enabled=true,ipam.k8sNetworkPolicy.enabled=false",
            &[],
        ),
        (
            "ingress=false,ipam.enabled=true",
            &[Feature::CidrGroups, Feature::CiliumPolicies],
        ),
    ] {
        let objects = helm(&[values])?;
        for kind in Kind::listed().chain([Kind::Secret]) {
            let is_on = kind.feature() == Feature::Mesh || features.contains(&kind.feature());
            let is_watched = kind.watch() != Watch::ByName;
            let is_written = !matches!(kind.status(), Status::Absent | Status::Foreign);

            for (resource, verb, is_needed) in [
                (kind.plural(), "list", is_watched),
                (kind.plural(), "watch", is_watched),
                (&format!("{}/status", kind.plural()), "patch", is_written),
            ] {
                let is_granted = is_granted(&objects, kind.group(), resource, verb);
                assert_eq!(
                    is_granted,
                    is_on && is_needed,
                    "{values}: {verb} {resource} of {kind}"
                );
            }
        }
    }
    Ok(())
}

#[test]
fn secrets_can_be_watched_on_request_but_not_listed() -> Result<()> {
    let objects = helm(&["istiod.watchSecrets=true"])?;
    assert!(is_granted(&objects, "", "secrets", "watch"));
    assert!(!is_granted(&objects, "", "secrets", "list"));
    Ok(())
}
