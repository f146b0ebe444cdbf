// SPDX-License-Identifier: Apache-2.0
//! The values under `ipam`, and the components of `deploy/ipam`.

use super::*;

const OPERATOR: &str = "Deployment istio-system/ipam-operator";
const AGENT: &str = "DaemonSet istio-system/ipam-agent";
const L2: &str = "DaemonSet istio-system/ipam-l2";

/// What the values add to the default install.
fn added_by_helm(off: &Objects, values: &str) -> Result<Objects> {
    let mut chart = helm(&[values])?;
    chart.retain(|name, object| off.get(name) != Some(object));
    Ok(chart)
}

fn variables(objects: &Objects, workload: &str) -> BTreeMap<String, Value> {
    let all = objects[workload]["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
    let settings = all.into_iter().flatten().filter_map(|variable| {
        let name = variable["name"].as_str()?.strip_prefix("CILIUM_")?;
        Some((name.to_owned(), variable["value"].clone()))
    });
    settings.collect()
}

#[test]
fn each_part_adds_the_same_objects_with_helm_and_kustomize_and_nothing_when_off() -> Result<()> {
    let (off, base) = (helm(&[])?, kustomized(Path::new(DEPLOY))?);
    let text = serde_json::to_string(&off)?.to_lowercase();
    assert!(!text.contains("ipam") && !text.contains("cilium.io") && !text.contains("cidr_groups"));
    let with = |components: &[&str]| {
        let paths = components
            .iter()
            .map(|part| format!("../culvert/deploy/ipam/{part}"));
        overlay(
            &json!({"resources": ["../culvert/deploy"], "components": paths.collect::<Vec<_>>()})
                .to_string(),
        )
    };
    for (values, mut overlay) in [
        ("ipam.enabled=true,ipam.crds=false", with(&[""])?),
        (
            "ipam.enabled=true,ipam.crds=false,ipam.mode=eni",
            with(&["", "eni"])?,
        ),
        ("azure.enabled=true,ipam.crds=false", with(&["", "azure"])?),
        (
            "ipam.mode=alibabacloud,ipam.crds=false",
            with(&["", "alibabacloud"])?,
        ),
        (
            "bgpControlPlane.enabled=true,ipam.crds=false",
            with(&["", "bgp"])?,
        ),
        (
            "ipam.cidrGroups.enabled=true,ipam.crds=false",
            with(&["cidr-groups"])?,
        ),
        ("ipam.enabled=true", with(&["crds", ""])?),
        (
            "ipam.enabled=true,ipam.mode=none,ipam.nodeIPAM.enabled=true,ipam.l2announcements.enabled=true,ipam.cidrGroups.enabled=true",
            with(&["crds", "services", "node-ipam", "l2", "cidr-groups"])?,
        ),
    ] {
        overlay.retain(|name, object| base.get(name) != Some(object));
        if values.contains("mode=none") {
            // The component has all CRDs, and the chart only those that it serves.
            overlay.retain(|name, _| !name.contains("/ciliumnetworkpolicies."));
        }
        assert_eq!(
            changes(&overlay, &added_by_helm(&off, values)?),
            BTreeMap::new(),
            "{values}"
        );
    }
    let documented = documented_overlay("# ipam/kustomization.yaml")?;
    assert_eq!(
        variables(&documented, OPERATOR)["CLUSTER_POOL_IPV4_CIDR"],
        "10.244.0.0/16"
    );
    Ok(())
}

#[test]
fn a_part_that_is_off_has_no_rights_and_no_pods() -> Result<()> {
    let off = helm(&[])?;
    let services = "ipam.enabled=true,ipam.crds=false,ipam.mode=none";
    for (values, expected) in [
        (
            "ipam.cidrGroups.enabled=true".to_owned(),
            "ciliumcidrgroups.cilium.io istiod istiod-cidr-groups",
        ),
        (services.to_owned(), "ipam-load-balancer ipam-operator"),
        (
            format!("{services},ipam.enableLBIPAM=false,ipam.l2announcements.enabled=true"),
            "ipam-l2 ipam-l2-own-leases",
        ),
        (
            "ipam.enabled=true,ipam.crds=false,ipam.enableLBIPAM=false".to_owned(),
            "ipam-agent ipam-agent-api-servers ipam-agent-cilium-policies ipam-agent-own-node ipam-operator ipam-operator-nodes ipam-pod-addresses istiod istiod-cilium-policies",
        ),
        (
            "ipam.enabled=true,ipam.crds=false,ipam.enableLBIPAM=false,ipam.k8sNetworkPolicy.enabled=false".to_owned(),
            "ipam-agent ipam-agent-own-node ipam-operator ipam-operator-nodes ipam-pod-addresses",
        ),
    ] {
        let added = added_by_helm(&off, &values)?;
        let names: BTreeSet<_> = added
            .values()
            .filter_map(|object| object["metadata"]["name"].as_str())
            .collect();
        assert_eq!(Vec::from_iter(names).join(" "), expected, "{values}");
    }
    Ok(())
}

#[test]
fn values_become_the_variables_of_their_own_workload() -> Result<()> {
    let pool = "ipam.operator.autoCreateCiliumPodIPPools";
    let chart = helm(&[
        "revision=culvert,platform=k3s,image.registry=r.example,ipam.cidrGroups.enabled=true",
        "ipam.enabled=true,ipam.mode=multi-pool,ipam.ipv6.enabled=true,ipam.cni.customConf=true,ipam.MTU=1400",
        "ipam.autoDirectNodeRoutes=false,ipam.agent.env.CILIUM_IPAM=cluster-pool,ipam.eni.gcInterval=1m",
        "ipam.l2announcements.enabled=true,ipam.l2announcements.leaseDuration=20s,ipam.devices={eth+,bond0}",
        &format!(
            "{pool}.default.ipv4.cidrs={{10.1.0.0/16,10.2.0.0/16}},{pool}.default.ipv4.maskSize=24"
        ),
        &format!(
            "{pool}.mars.ipv6.cidrs={{fd00::/104}},{pool}.mars.ipv6.maskSize=120,{pool}.mars.allowLastIP=true"
        ),
    ])?;
    let pools = "default=ipv4-cidrs:10.1.0.0/16,10.2.0.0/16;ipv4-mask-size:24,mars=ipv6-cidrs:fd00::/104;ipv6-mask-size:120;allow-last-ip:true";
    assert_eq!(
        json!([OPERATOR, AGENT, L2].map(|workload| variables(&chart, workload))),
        json!([
            {"IPAM": "multi-pool", "ENABLE_IPV6": "true", "ENABLE_L2_ANNOUNCEMENTS": "true", "AUTO_CREATE_CILIUM_POD_IP_POOLS": pools},
            {
                "IPAM": "cluster-pool", "ENABLE_IPV6": "true", "MTU": "1400", "AUTO_DIRECT_NODE_ROUTES": "false",
                "CNI_BIN_DIR": "/host/opt/cni/bin", "PROCFS": "/host/proc", "PROMETHEUS_SERVE_ADDR": "[::]:9962",
            },
            {
                "IPAM": "none", "ENABLE_IPV6": "true", "ENABLE_L2_ANNOUNCEMENTS": "true",
                "L2_ANNOUNCEMENTS_LEASE_DURATION": "20s", "DEVICES": "eth+,bond0",
                "L2_ANNOUNCEMENTS_STATE_FILE": "/var/run/ipam-l2/announced.json",
            },
        ])
    );
    let agent = chart[AGENT].to_string();
    assert!(
        agent.contains("r.example/culvert/ipam:")
            && agent.contains("/var/lib/rancher/k3s/data/cni")
    );
    let binding = &chart["ClusterRoleBinding /istiod-cidr-groups-culvert"];
    assert_eq!(binding["subjects"][0]["name"], "istiod-culvert");
    Ok(())
}

#[test]
fn values_are_read_where_the_chart_of_cilium_has_them() -> Result<()> {
    let exhaustion = "ipam.operator.clusterPoolIPv4PodCIDRList=10.244.0.0/16,ipam.operator.clusterPoolIPv4MaskSize=28";
    let eni = "eni.enabled=true,ipam.mode=eni,routingMode=native,egressMasqueradeInterfaces=eth+,eni.nodeSpec.firstInterfaceIndex=0,\
               ipam.nodeSpec.ipamMinAllocate=16,ipam.operator.externalAPILimitQPS=8,cluster.name=east";
    for (values, workload, expected) in [
        (
            exhaustion,
            OPERATOR,
            json!({"CLUSTER_POOL_IPV4_CIDR": "10.244.0.0/16", "CLUSTER_POOL_IPV4_MASK_SIZE": "28"}),
        ),
        (
            "ipam.mode=cluster-pool",
            AGENT,
            json!({"ENABLE_IPV4_MASQUERADE": null, "ROUTING_MODE": null}),
        ),
        (
            "ipam.mode=multi-pool,routingMode=native,autoDirectNodeRoutes=true,endpointRoutes.enabled=true,bpf.masquerade=true,enableIPv4Masquerade=false",
            AGENT,
            json!({"ROUTING_MODE": "native", "AUTO_DIRECT_NODE_ROUTES": null, "ENABLE_IPV4_MASQUERADE": "false"}),
        ),
        (
            "routingMode=native,nativeRoutingCIDRFromClusterPool=true",
            AGENT,
            json!({"AUTO_DIRECT_NODE_ROUTES": "false", "IPV4_NATIVE_ROUTING_CIDR": "10.0.0.0/8"}),
        ),
        (
            "autoDirectNodeRoutes=false",
            AGENT,
            json!({"ROUTING_MODE": "tunnel"}),
        ),
        (
            "MTU=1400,extraConfig.mtu=9000",
            AGENT,
            json!({"MTU": null, "EXTRA_CONFIG": r#"{"mtu":"9000"}"#}),
        ),
        (
            "ipam.mode=multi-pool,operator.extraArgs={--enable-cluster-pool-to-multi-pool-migration}",
            OPERATOR,
            json!({"EXTRA_CONFIG": r#"{"enable-cluster-pool-to-multi-pool-migration":"true"}"#}),
        ),
        (
            "l2announcements.enabled=true,kubeProxyReplacement=true,k8sServiceHost=api,k8sServicePort=6443,k8sClientRateLimit.qps=50,externalIPs.enabled=true,devices=eth+",
            L2,
            json!({"DEVICES": "eth+"}),
        ),
        (
            eni,
            AGENT,
            json!({"ENI_FIRST_INTERFACE_INDEX": "0", "IPAM_MIN_ALLOCATE": "16", "EGRESS_MASQUERADE_INTERFACES": "eth+"}),
        ),
        (
            eni,
            OPERATOR,
            json!({"LIMIT_IPAM_API_QPS": "8", "CLUSTER_NAME": "east"}),
        ),
        (
            "nodeIPAM.enabled=true,defaultLBServiceIPAM=nodeipam,enableLBIPAM=false",
            OPERATOR,
            json!({"ENABLE_NODE_IPAM": "true", "DEFAULT_LB_SERVICE_IPAM": "nodeipam", "ENABLE_LB_IPAM": "false"}),
        ),
        (
            "ipam.readCiliumConfig=true,ipam.mode=cluster-pool",
            OPERATOR,
            json!({"CONFIG_MAP": "cilium-config", "CLUSTER_POOL_IPV4_CIDR": null}),
        ),
    ] {
        let found = json!(variables(&helm(&[values])?, workload));
        for (name, value) in expected.as_object().into_iter().flatten() {
            assert_eq!(found[name], *value, "{values}: {name}");
        }
    }
    Ok(())
}

#[test]
fn the_values_of_ciliums_ipam_labs_select_their_mode() -> Result<()> {
    let pools = "ipam.operator.autoCreateCiliumPodIPPools";
    let exhaustion = "ipam.mode=cluster-pool,ipam.operator.clusterPoolIPv4PodCIDRList={10.244.0.0/16},ipam.operator.clusterPoolIPv4MaskSize=28";
    let selection = format!(
        "ipam.mode=multi-pool,ipam.multiPoolPreAllocation=default=8\\,mars=4,kubeProxyReplacement=true,bpf.masquerade=true,\
         {pools}.default.ipv4.cidrs={{10.10.0.0/16}},{pools}.default.ipv4.maskSize=27,\
         {pools}.mars.ipv4.cidrs={{10.20.0.0/16}},{pools}.mars.ipv4.maskSize=27"
    );
    let migration = format!(
        "ipam.mode=multi-pool,{pools}.default.ipv4.cidrs={{10.0.0.0/8}},{pools}.default.ipv4.maskSize=24,\
         extraConfig.enable-cluster-pool-to-multi-pool-migration=true,operator.rollOutPods=true,rollOutCiliumPods=false"
    );
    let prefixes = "eni.enabled=true,eni.awsEnablePrefixDelegation=true,eni.awsReleaseExcessIPs=true,\
        eni.iamRole=arn:aws:iam::123456789012:role/cilium-operator,eni.eniTags.team=platform,eni.gcInterval=5m,\
        eni.nodeSpec.firstInterfaceIndex=1,eni.nodeSpec.subnetTags={pod-subnet=true},eni.nodeSpec.securityGroupTags={cilium-pod-sg=true},\
        eni.nodeSpec.excludeInterfaceTags={no-cilium=true},eni.nodeSpec.deleteOnTermination=true,ipam.nodeSpec.ipamMinAllocate=16,\
        ipam.nodeSpec.ipamPreAllocate=8,ipam.operator.externalAPILimitQPS=8,ipam.operator.externalAPILimitBurstSize=40";

    for (values, mode) in [
        (&[exhaustion][..], "cluster-pool"),
        (&[&*selection], "multi-pool"),
        (&[exhaustion, &migration], "multi-pool"),
        (
            &[
                exhaustion,
                "l2announcements.enabled=true,kubeProxyReplacement=true",
            ],
            "cluster-pool",
        ),
        (&[prefixes], "eni"),
        (&["ipam.mode=cluster-pool", prefixes], "eni"),
        (&[exhaustion, "nodeIPAM.enabled=true"], "cluster-pool"),
    ] {
        let objects = helm(values)?;
        assert_eq!(variables(&objects, AGENT)["IPAM"], mode, "{values:?}");
    }
    Ok(())
}

#[test]
fn invalid_values_are_rejected_with_the_reason() -> Result<()> {
    let pool = "ipam.operator.autoCreateCiliumPodIPPools.a.ipv4";
    for (value, expected) in [
        ("ipam.mode=azure,eni.enabled=true", "needs ipam.mode=eni"),
        (
            "eni.enabled=true,routingMode=tunnel",
            "needs routingMode=native",
        ),
        ("eni.awsReleaseExcessIPs=true", "need ipam.mode=eni"),
        ("ipam.nodeSpec.ipamMinAllocate=4", "need the mode eni"),
        ("ipam.enabled=false,MTU=1400", "need ipam.enabled=true: MTU"),
        ("ipam.readCiliumConfig=true", "set ipam.mode too"),
        ("tunnelProtocol=geneve", "/tunnelProtocol"),
        ("encryption.enabled=true", "/encryption/enabled"),
        ("egressGateway.enabled=true", "egressGateway"),
        ("ipam.mode=gke", "/ipam/mode"),
        (
            "ipam.operator.clusterPoolIPv4PodCIDR=10.0.0.0/8",
            "clusterPoolIPv4PodCIDR",
        ),
        (
            "ipam.operator.clusterPoolIPv4PodCIDRList={10.0.256.0/24}",
            "/clusterPoolIPv4PodCIDRList/0",
        ),
        (
            "ipam.operator.clusterPoolIPv4MaskSize=33",
            "/clusterPoolIPv4MaskSize",
        ),
        (
            "ipam.operator.clusterPoolIPv4PodCIDRList={10.0.0.0/8,11.0.0.0/16},ipam.operator.clusterPoolIPv4MaskSize=8",
            "a /8 block does not fit into 11.0.0.0/16",
        ),
        (
            "ipam.ipv6.enabled=true,ipam.operator.clusterPoolIPv6MaskSize=121",
            "at most 120",
        ),
        (
            &format!("ipam.mode=multi-pool,{pool}.maskSize=8,{pool}.cidrs={{10.0.0.0/16}}"),
            "a.ipv4.maskSize=8: a /8 block does not fit",
        ),
        ("ipam.mode=delegated-plugin", "needs ipam.cni.customConf"),
        (
            "ipam.enabled=false,ipam.mode=multi-pool",
            "needs ipam.enabled=true",
        ),
        ("ipam.ipv4.enabled=false", "must be true"),
        ("ipam.mode=none,ipam.enableLBIPAM=false", "nothing to do"),
        (
            "ipam.enabled=false,ipam.l2announcements.enabled=true",
            "need ipam.enabled=true",
        ),
        (
            "ipam.defaultLBServiceIPAM=nodeipam",
            "needs ipam.nodeIPAM.enabled",
        ),
        (&format!("{pool}.maskSize=24"), "cidrs"),
        (
            &format!("{pool}.maskSize=24,{pool}.cidrs={{10.0.0.0/8}}"),
            "needs ipam.mode=multi-pool",
        ),
    ] {
        let error = helm(&["ipam.enabled=true", value])
            .err()
            .context(value.to_owned())?
            .to_string();
        ensure!(error.contains(expected), "{value}: {error}");
    }
    Ok(())
}
