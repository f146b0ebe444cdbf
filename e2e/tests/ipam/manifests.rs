// SPDX-License-Identifier: Apache-2.0
//! The chart and `deploy/ipam`: the program accepts their settings, and an API server their objects.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use e2e::harness::clients::Client::{self, Helm, Kubectl};
use e2e::kubernetes::Cluster;
use e2e::lab::ipam::{self, AGENT, ANNOUNCER};
use e2e::manifests::{deploy, documents};
use serde_json::{Value, json};

use crate::fixture::{TestCluster, bin_dir, wait};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");
const ALL_PARTS: &str = "--set=ipam.enabled=true,ipam.nodeIPAM.enabled=true,ipam.l2announcements.enabled=true,ipam.cidrGroups.enabled=true,ipam.bgpControlPlane.enabled=true";

fn help(subcommand: &str) -> Result<String> {
    let output = Command::new(bin_dir().join("ipam"))
        .args([subcommand, "--help"])
        .output()?;
    Ok(String::from_utf8(output.stdout)?)
}

/// The program's complaints about a container's settings. One invalid setting is added, so that it exits after reading them.
fn complaints(container: &Value) -> Result<String> {
    let arguments: Vec<String> = serde_json::from_value(container["args"].clone())?;
    let help = help(&arguments[0])?;
    let mut command = Command::new(bin_dir().join("ipam"));
    command
        .env_clear()
        .args(arguments)
        .arg("--log-format=invalid");
    for variable in container["env"].as_array().unwrap() {
        let name = variable["name"].as_str().unwrap();
        ensure!(
            name == "RUST_BACKTRACE" || help.contains(&format!("[env: {name}]")),
            "{name} is not a setting"
        );
        command.env(name, variable["value"].as_str().unwrap_or("node-0"));
    }
    let output = command.output()?;
    ensure!(output.status.code() == Some(2), "{output:?}");
    Ok(String::from_utf8(output.stderr)?)
}

#[test]
fn the_program_accepts_every_value_of_the_chart_in_every_mode() -> Result<()> {
    let every_mode = [
        "ipam.ipv6.enabled=true,ipam.defaultLBServiceIPAM=nodeipam,ipam.devices={eth+,bond0},ipam.MTU=1400",
        "ipam.l2announcements.leaseDuration=1m,ipam.l2announcements.leaseRenewDeadline=20s,ipam.l2announcements.leaseRetryPeriod=500ms",
        "ipam.ciliumNodeUpdateRate=5s,ipam.autoDirectNodeRoutes=false,ipam.enableIPv4Masquerade=true,ipam.enableIPv6Masquerade=true",
        "ipam.ipv4NativeRoutingCIDR=10.0.0.0/8,ipam.ipv6NativeRoutingCIDR=fd00::/8",
    ]
    .join(",");
    let pool = "ipam.operator.autoCreateCiliumPodIPPools";
    let multi_pool = format!(
        "ipam.mode=multi-pool,ipam.multiPoolPreAllocation=default=8\\,mars=4,\
         {pool}.default.ipv4.cidrs={{10.1.0.0/16,10.2.0.0/16}},{pool}.default.ipv4.maskSize=24,{pool}.default.allowFirstIP=true,\
         {pool}.mars.ipv6.cidrs={{fd00::/104}},{pool}.mars.ipv6.maskSize=120,{pool}.mars.allowLastIP=true"
    );
    let eni = "ipam.mode=eni,ipam.eni.awsEnablePrefixDelegation=true,ipam.eni.awsReleaseExcessIPs=true,ipam.eni.gcInterval=1m,\
               ipam.eni.ec2APIEndpoint=http://127.0.0.1:1,ipam.eni.eniTags.a=b,ipam.eni.eniTags.c=d,ipam.eni.gcTags.a=b,\
               ipam.eni.subnetIDsFilter={subnet-1,subnet-2},ipam.eni.subnetTagsFilter={a=b,c=d}";
    let home = tempfile::tempdir()?;
    let mut expected = None;
    for values in [
        "ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16,10.2.0.0/16}",
        "ipam.ipv4.enabled=false,ipam.enableIPv4Masquerade=false,ipam.ipv4NativeRoutingCIDR=",
        &multi_pool,
        eni,
        "ipam.mode=kubernetes,ipam.enableLBIPAM=false",
        "ipam.mode=crd",
        "routingMode=tunnel,tunnelPort=4789,egressMasqueradeInterfaces=eth+,operator.nodeGCInterval=5m0s,extraConfig.debug=false",
        "eni.enabled=true,eni.nodeSpec.subnetTags={a=b},ipam.nodeSpec.ipamMinAllocate=4,ipam.operator.externalAPILimitQPS=2.5",
        "azure.enabled=true,ipv6.enabled=false,azure.resourceGroup=g,azure.nodeSpec.azureInterfaceName=nic",
        "alibabacloud.enabled=true,ipv6.enabled=false,alibabacloud.nodeSpec.vSwitches={a,b},alibabacloud.nodeSpec.securityGroupTags={a=b}",
        "ipam.mode=delegated-plugin,ipam.cni.customConf=true,ipam.enableIPv4Masquerade=false,ipam.enableIPv6Masquerade=false",
        "ipam.mode=none",
    ] {
        let arguments = [
            "template",
            "culvert",
            CHART,
            "--namespace=istio-system",
            ALL_PARTS,
            "--set",
            &every_mode,
            "--set",
            values,
        ];
        let pods = Helm.objects(home.path(), &arguments)?;
        let pods = pods.iter().filter_map(deploy::template_pod);
        let containers = pods.map(|mut pod| pod["spec"]["containers"][0].take());
        let containers: Vec<_> = containers
            .filter(|container| container["name"] == "ipam")
            .collect();
        assert_eq!(
            containers.len(),
            if values == "ipam.mode=none" { 3 } else { 4 }
        );
        for container in containers {
            if expected.is_none() {
                expected = Some(complaints(
                    &json!({"args": ["operator", "--ipam=none"], "env": []}),
                )?);
            }
            assert_eq!(
                Some(complaints(&container)?),
                expected,
                "{values}: {}",
                container["args"]
            );
        }
    }
    Ok(())
}

/// The chart leaves out a value that equals what it takes for the default.
#[test]
fn the_chart_knows_the_programs_defaults() -> Result<()> {
    let help = help("agent")? + &help("operator")?;
    let template = std::fs::read_to_string(format!("{CHART}/templates/_ipam.tpl"))?;
    let rows = template.split("(list \"").filter_map(|row| {
        let words: Vec<_> = row.split_once("\")")?.0.split("\" \"").collect();
        <[&str; 3]>::try_from(words).ok()
    });
    let rows: Vec<_> = rows.collect();
    assert!(rows.len() > 20, "{rows:?}");
    for [_, variable, default] in rows {
        let note = match default {
            "" => format!("[env: CILIUM_{variable}]\n"),
            _ => format!("[env: CILIUM_{variable}] [default: {default}]"),
        };
        assert!(help.contains(&note), "{note}");
    }
    Ok(())
}

fn run(client: Client, kubeconfig: &Path, arguments: &[&str]) -> Result<String> {
    let target = ["--kubeconfig", kubeconfig.to_str().unwrap()];
    client.run(kubeconfig.parent().unwrap(), &[arguments, &target].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chart_installs_without_replacing_ciliums_crds_and_confines_the_agents() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    // The clients block this thread, which may also be running the cluster's fault proxy.
    let run = |client, kubeconfig: &Path, arguments: &[&str]| {
        tokio::task::block_in_place(|| run(client, kubeconfig, arguments))
    };
    let helm = |verb| {
        run(
            Helm,
            &cluster.kubeconfig(),
            &[
                verb,
                "culvert",
                CHART,
                "--namespace=istio-system",
                ALL_PARTS,
            ],
        )
    };
    let crd = |plural| json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": format!("{plural}.cilium.io")}});
    let ciliums = json!({"metadata": {"labels": {"io.cilium.k8s.crd.schema.version": "1.0.0"}}, "spec": {"names": {"shortNames": ["theirs"]}}});

    let mut existing = e2e::kubernetes::permissive_crd(cluster::Kind::CiliumCIDRGroup);
    existing["spec"]["names"]["shortNames"] = json!(["existing"]);
    cluster.put(&existing).await?;
    cluster.put(&deploy::objects()?[0]).await?;
    helm("install")?;
    cluster.merge(&crd("ciliumnodeconfigs"), &ciliums).await?;
    helm("upgrade")?;
    for (plural, short_name) in [
        ("ciliumcidrgroups", "existing"),
        ("ciliumnodeconfigs", "theirs"),
        ("ciliumpodippools", "cpip"),
    ] {
        assert_eq!(
            cluster.get(&crd(plural)).await?["spec"]["names"]["shortNames"],
            json!([short_name])
        );
    }
    let manifest = run(
        Helm,
        &cluster.kubeconfig(),
        &["get", "manifest", "culvert", "--namespace=istio-system"],
    )?;
    assert_eq!(
        manifest.matches("group: cilium.io\n").count(),
        9,
        "the release keeps its own CRDs"
    );

    cluster
        .put(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "own"}}))
        .await?;
    let node = |name| json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNode", "metadata": {"name": name}, "spec": {}});
    let lease = |name| json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name, "namespace": "kube-system"}});
    for (workload, allowed, forbidden) in [
        (AGENT, node("own"), node("other")),
        (
            ANNOUNCER,
            lease("cilium-l2announce-shop-web"),
            lease("kube-scheduler"),
        ),
    ] {
        let pod = ipam::pod(workload, workload, "own")?;
        cluster.put(&pod).await?;
        let (kubeconfig, file) = (
            cluster.kubeconfig_for_pod(&pod).await?,
            cluster.dir().join("object.json"),
        );
        let create = |object: &Value| {
            std::fs::write(&file, object.to_string())?;
            run(
                Kubectl,
                &kubeconfig,
                &[
                    "create",
                    "--dry-run=server",
                    "--validate=false",
                    "-f",
                    file.to_str().unwrap(),
                ],
            )
        };
        tokio::task::block_in_place(|| {
            wait("the admission policy is loaded", || {
                let error = create(&forbidden)
                    .err()
                    .context("it is admitted")?
                    .to_string();
                ensure!(error.contains("may modify only"), "{error}");
                Ok(())
            })
        })?;
        create(&allowed)?;
    }

    run(
        Helm,
        &cluster.kubeconfig(),
        &["uninstall", "culvert", "--namespace=istio-system"],
    )?;
    for plural in ["ciliumcidrgroups", "ciliumnodeconfigs", "ciliumnodes"] {
        cluster.get(&crd(plural)).await?;
    }
    Ok(())
}

#[test]
fn the_crds_store_ciliums_objects_unchanged_and_refuse_invalid_ones() -> Result<()> {
    let cluster = TestCluster::start(0)?;
    for sample in documents(include_str!("manifests/samples.yaml"))? {
        cluster.api.put(&sample)?;
        let stored = cluster.api.get(&e2e::kubernetes::path(&sample)?)?;
        assert_eq!(
            (&stored["spec"], &stored["status"]),
            (&sample["spec"], &sample["status"])
        );
    }
    for (short_name, name, columns) in [
        (
            "cn",
            "stored-by-cilium",
            "NAME CILIUMINTERNALIP INTERNALIP AGE stored-by-cilium 10.0.0.7 192.0.2.1",
        ),
        (
            "ippools",
            "blue",
            "NAME DISABLED CONFLICTING IPS AVAILABLE AGE blue false False 42",
        ),
        ("cpip", "alpha", "NAME AGE alpha"),
        ("ccg", "office", "NAME AGE office"),
        ("l2announcement", "workers", "NAME AGE workers"),
    ] {
        let table = run(
            Kubectl,
            cluster.api.kubeconfig(),
            &["get", short_name, name],
        )?;
        assert!(
            Vec::from_iter(table.split_whitespace())
                .join(" ")
                .starts_with(columns),
            "{table}"
        );
    }
    let pool = "v2/ciliumpodippools/reserved";
    for (object, spec, reason) in [
        (
            pool,
            json!({"ipv4": {"maskSize": 25}}),
            "spec.ipv4.maskSize: Invalid value",
        ),
        (pool, json!({"allowFirstIP": null}), "is immutable"),
        (
            pool,
            json!({"ipv4": {"cidrs": ["10.31.0.0/16"]}}),
            "must also be listed in cidrs",
        ),
        (
            pool,
            json!({"ipv6": {"cidrs": ["fd00::"], "maskSize": 120}}),
            "must be of type cidr",
        ),
        (
            pool,
            json!({"ipv6": {"cidrs": [], "maskSize": 120}}),
            "at least 1",
        ),
        (
            pool,
            json!({"ipv6": {"cidrs": ["fd00::/104"], "maskSize": 129}}),
            "less than or equal to 128",
        ),
        (
            pool,
            json!({"podSelector": {"matchExpressions": [{"key": "a", "operator": "Is"}]}}),
            "supported values",
        ),
        (
            "v2/ciliumloadbalancerippools/blue",
            json!({"allowFirstLastIPs": "no"}),
            "supported values",
        ),
        (
            "v2/ciliumcidrgroups/office",
            json!({"externalCIDRs": null}),
            "Required value",
        ),
        (
            "v2/ciliumnodes/stored-by-cilium",
            json!({"ipam": {"pre-allocate": -1}}),
            "greater than or equal to 0",
        ),
    ] {
        let merged = cluster
            .api
            .merge(&format!("/apis/cilium.io/{object}"), &json!({"spec": spec}));
        let error = format!(
            "{:#}",
            merged
                .err()
                .with_context(|| format!("{spec} is accepted"))?
        );
        assert!(error.contains(reason), "{spec}: {error}");
    }
    Ok(())
}
