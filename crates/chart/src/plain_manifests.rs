// SPDX-License-Identifier: Apache-2.0
//! Renders the resources of the kustomizations in `deploy`, and checks that the files are up to date.

use std::path::Path;

use crate::{Target, Typing, Values, render};

const HEADER: &str = "\
# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
";

/// Files that are rendered with the same values.
struct Group {
    values: &'static str,
    /// The path of each file in `deploy`, and its templates.
    files: &'static [(&'static str, &'static [&'static str])],
}

const GROUPS: &[Group] = &[
    Group {
        values: "",
        files: &[
            ("base/admission.yaml", &["admission.yaml"]),
            ("base/crds.yaml", &["crds.yaml"]),
            ("base/crds-gateway.yaml", &["crds-gateway.yaml"]),
            ("base/crds-traffic.yaml", &["crds-traffic.yaml"]),
            ("base/istiod-lite.yaml", &["istiod-lite.yaml"]),
            ("base/quota.yaml", &["quota.yaml"]),
            ("base/redirect.yaml", &["redirect.yaml"]),
            ("base/ztunnel.yaml", &["ztunnel.yaml"]),
        ],
    },
    Group {
        values: "revision=culvert,allNodes=true",
        files: &[(
            "side-by-side-all-nodes/renamed.yaml",
            &["istiod-lite.yaml", "redirect.yaml", "ztunnel.yaml"],
        )],
    },
    Group {
        values: "multiCluster.enabled=true,linkerd.enabled=true",
        files: &[
            ("linkerd/resources.yaml", &["linkerd.yaml"]),
            ("multi-cluster/rbac.yaml", &["multi-cluster.yaml"]),
        ],
    },
    Group {
        values: "ipam.enabled=true,ipam.cidrGroups.enabled=true,ipam.nodeIPAM.enabled=true,\
                 ipam.l2announcements.enabled=true,ipam.bgpControlPlane.enabled=true",
        files: &[
            ("ipam/agent.yaml", &["ipam/agent.yaml"]),
            ("ipam/bgp/bgp.yaml", &["ipam/bgp/bgp.yaml"]),
            (
                "ipam/cidr-groups/rbac.yaml",
                &["ipam/cidr-groups/rbac.yaml"],
            ),
            ("ipam/crds/crds.yaml", &["ipam/crds/crds.yaml"]),
            (
                "ipam/crds/policies.yaml",
                &["ipam/cilium-policies/crd.yaml"],
            ),
            ("ipam/l2/l2.yaml", &["ipam/l2/l2.yaml"]),
            ("ipam/node-ipam/rbac.yaml", &["ipam/node-ipam/rbac.yaml"]),
            ("ipam/operator-rbac.yaml", &["ipam/operator-rbac.yaml"]),
            (
                "ipam/policies-rbac.yaml",
                &[
                    "ipam/cilium-policies/istiod.yaml",
                    "ipam/cilium-policies/rbac.yaml",
                ],
            ),
        ],
    },
    // The other components patch this operator.
    Group {
        values: "ipam.enabled=true,ipam.mode=none",
        files: &[
            (
                "ipam/services/load-balancer.yaml",
                &["ipam/services/load-balancer.yaml"],
            ),
            (
                "ipam/services/operator.yaml",
                &["ipam/services/operator.yaml"],
            ),
        ],
    },
    Group {
        values: "ipam.mode=eni",
        files: &[("ipam/eni/rbac.yaml", &["ipam/eni/rbac.yaml"])],
    },
];

#[test]
fn the_plain_manifests_are_up_to_date() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy");
    let is_blessed = std::env::vars().any(|(name, _)| name == "BLESS");

    for group in GROUPS {
        let mut values = Values::default();
        values.set(group.values, Typing::Inferred).unwrap();
        let manifests = render(&values, Target::offline()).unwrap().manifests;
        let output_of = |template: &&str| {
            let manifest = manifests.iter().find(|found| found.template == *template);
            manifest.expect(template).yaml.trim()
        };

        for (file, templates) in group.files {
            let outputs = Vec::from_iter(templates.iter().map(output_of));
            let expected = format!("{HEADER}{}\n", outputs.join("\n---\n"));
            if is_blessed {
                std::fs::write(deploy.join(file), &expected).unwrap();
            }

            let actual = std::fs::read_to_string(deploy.join(file)).unwrap_or_default();
            assert!(
                actual == expected,
                "deploy/{file} differs from the chart: change the chart, and run `BLESS=1 cargo test -p chart`"
            );
        }
    }
}
