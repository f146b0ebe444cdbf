// SPDX-License-Identifier: Apache-2.0
//! Update strategies, autoscaling, and where the pods are scheduled.

use anyhow::Result;
use cluster::kinds::placement::{Node, Placement};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{AGENT, ISTIOD_POD, ZTUNNEL, check, helm};

const CONTROL_PLANE: &str = "Deployment istio-system/istiod";

#[test]
fn a_rollout_takes_numbers_and_percentages() -> Result<()> {
    check(
        &[
            "ztunnel.updateStrategy.rollingUpdate.maxSurge=25%,cni.updateStrategy.rollingUpdate.maxUnavailable=3",
            "istiod.rollingMaxSurge=0,istiod.rollingMaxUnavailable=50%",
        ],
        &[
            (
                "DaemonSet istio-system/ztunnel /spec/updateStrategy/rollingUpdate/maxSurge",
                json!("25%"),
            ),
            (
                "DaemonSet istio-system/istio-cni-node /spec/updateStrategy/rollingUpdate/maxUnavailable",
                json!(3),
            ),
            (
                "Deployment istio-system/istiod /spec/strategy/rollingUpdate/maxSurge",
                json!(0),
            ),
            (
                "Deployment istio-system/istiod /spec/strategy/rollingUpdate/maxUnavailable",
                json!("50%"),
            ),
        ],
    )
}

#[test]
fn on_delete_has_no_rolling_update() -> Result<()> {
    let objects = helm(&["ztunnel.updateStrategy.type=OnDelete,cni.updateStrategy.type=OnDelete"])?;
    for name in ["ztunnel", "istio-cni-node"] {
        let strategy =
            &objects[&format!("DaemonSet istio-system/{name}")]["spec"]["updateStrategy"];
        assert_eq!(*strategy, json!({"type": "OnDelete"}), "{name}");
    }
    Ok(())
}

#[test]
fn an_autoscaler_takes_over_the_number_of_replicas() -> Result<()> {
    let target = |name, percent| json!({"type": "Resource", "resource": {"name": name, "target": {"type": "Utilization", "averageUtilization": percent}}});
    let objects = helm(&[
        "istiod.autoscaleEnabled=true,istiod.autoscaleMin=1,istiod.memory.targetAverageUtilization=70",
    ])?;

    assert_eq!(objects[CONTROL_PLANE]["spec"]["replicas"], Value::Null);
    assert_eq!(
        objects["PodDisruptionBudget istio-system/istiod"]["spec"]["minAvailable"],
        0
    );
    assert_eq!(
        objects["HorizontalPodAutoscaler istio-system/istiod"]["spec"],
        json!({
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "istiod"},
            "minReplicas": 1, "maxReplicas": 5, "metrics": [target("cpu", 80), target("memory", 70)],
        })
    );
    Ok(())
}

#[test]
fn a_spread_constraint_replaces_only_the_default_with_its_key() -> Result<()> {
    let constraint = "istiod.topologySpreadConstraints[0]";
    for (key, expected) in [
        ("zone", vec!["ScheduleAnyway", "DoNotSchedule"]),
        ("kubernetes.io/hostname", vec!["DoNotSchedule"]),
    ] {
        let objects = helm(&[&format!(
            "{constraint}.maxSkew=1,{constraint}.topologyKey={key},{constraint}.whenUnsatisfiable=DoNotSchedule"
        )])?;
        let spec = &objects[CONTROL_PLANE]["spec"];
        let constraints = spec["template"]["spec"]["topologySpreadConstraints"].as_array();
        let constraints = constraints.into_iter().flatten();

        assert_eq!(
            Vec::from_iter(constraints.clone().map(|found| &found["whenUnsatisfiable"])),
            expected
        );
        constraints.for_each(|found| assert_eq!(found["labelSelector"], spec["selector"]));
    }
    Ok(())
}

#[test]
fn each_component_takes_a_priority_class() -> Result<()> {
    for (key, pod) in [
        ("istiod", ISTIOD_POD),
        ("global", ISTIOD_POD),
        ("cni", AGENT),
        ("ztunnel", ZTUNNEL),
    ] {
        check(
            &[&format!("{key}.priorityClassName=mesh")],
            &[(&format!("{pod}/priorityClassName"), json!("mesh"))],
        )?;
    }
    Ok(())
}

#[test]
fn the_start_up_taint_is_renamed_everywhere() -> Result<()> {
    let objects = helm(&["istiod.taint.name=example.com/new-node,ipam.enabled=true"])?;
    let mentioning = |taint: &str| {
        let found = objects
            .iter()
            .filter(|(_, object)| object.to_string().contains(taint));
        Vec::from_iter(found.map(|(name, _)| name.as_str()))
    };

    assert_eq!(mentioning("cni.istio.io/not-ready"), [""; 0]);
    assert_eq!(
        mentioning("example.com/new-node"),
        [
            "DaemonSet istio-system/istio-cni-node",
            "Deployment istio-system/ipam-operator",
            CONTROL_PLANE,
            "ValidatingAdmissionPolicy /istio-cni-own-node",
        ]
    );
    Ok(())
}

#[test]
fn on_eks_no_daemon_set_runs_on_fargate() -> Result<()> {
    let node = |labels| Node::deserialize(json!({"metadata": {"labels": labels}}));
    let instance = node(json!({"kubernetes.io/os": "linux"}))?;
    let fargate =
        node(json!({"kubernetes.io/os": "linux", "eks.amazonaws.com/compute-type": "fargate"}))?;

    let objects = helm(&[
        "platform=eks,ipam.enabled=true,ipam.l2announcements.enabled=true,ipam.bgpControlPlane.enabled=true",
    ])?;
    let daemon_sets = Vec::from_iter(
        objects
            .iter()
            .filter(|(name, _)| name.starts_with("DaemonSet ")),
    );
    assert_eq!(daemon_sets.len(), 5);
    for (name, daemon_set) in daemon_sets {
        let placement = Placement::deserialize(&daemon_set["spec"]["template"]["spec"])?;
        assert!(
            placement.admits(&instance) && !placement.admits(&fargate),
            "{name}"
        );
    }
    Ok(())
}
