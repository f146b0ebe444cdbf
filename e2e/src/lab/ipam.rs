// SPDX-License-Identifier: Apache-2.0
//! Address management in the lab: the CRDs and rights of `deploy/ipam`, and a pod for each of its workloads and nodes.
//!
//! The pods keep the accounts, capabilities and probes of their templates. The lab replaces their paths and ranges, as
//! environment variables, so that a flag overrides them.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Map, Value, json};

use crate::kubernetes::Admin;
use crate::lab::api_server;
use crate::manifests::deploy::template_pod;
use crate::manifests::documents;
use crate::state::{StateDir, write_atomically};
use crate::topology::{IpFamily, IpamMode, Node, PrimaryCni};

/// The workloads of `deploy/ipam`.
pub const AGENT: &str = "ipam-agent";
pub const ANNOUNCER: &str = "ipam-l2";
pub const SPEAKER: &str = "ipam-bgp";
pub const OPERATOR: &str = "ipam-operator";

const IPV4_CIDR: &str = "10.244.0.0/16";
const IPV6_CIDR: &str = "fd44::/112";
/// The host numbers that a node gets in the mode `crd`.
const LISTED_HOSTS: std::ops::RangeInclusive<u8> = 1..=60;

/// The files are embedded, so that an installed `e2e` needs no checkout.
macro_rules! embedded {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../deploy/ipam/", $name)))),*]
    };
}
const FILES: &[(&str, &str)] = embedded![
    "crds/crds.yaml",
    "services/operator.yaml",
    "services/load-balancer.yaml",
    "operator-rbac.yaml",
    "agent.yaml",
    "l2/l2.yaml",
    "bgp/bgp.yaml",
    "node-ipam/rbac.yaml",
    "eni/rbac.yaml",
    "cidr-groups/rbac.yaml",
    "crds/policies.yaml",
    "policies-rbac.yaml",
];

/// Whether and how a lab runs `ipam`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct IpamOptions {
    /// Let `ipam` assign the addresses of pods and LoadBalancer Services; implies --api-server
    #[arg(id = "ipam", long, value_enum, value_name = "MODE")]
    pub mode: Option<IpamMode>,
    /// A flag for each `ipam agent`, such as --ipam-agent-arg=--ipam-cilium-node-update-rate=1s; repeatable
    #[arg(
        long = "ipam-agent-arg",
        value_name = "FLAG",
        requires = "ipam",
        allow_hyphen_values = true
    )]
    pub agent_args: Vec<String>,
    /// A flag for each agent that announces LoadBalancer addresses; repeatable
    #[arg(
        long = "ipam-l2-arg",
        value_name = "FLAG",
        requires = "ipam",
        allow_hyphen_values = true
    )]
    pub announcer_args: Vec<String>,
    /// A flag for `ipam operator`; repeatable
    #[arg(
        long = "ipam-operator-arg",
        value_name = "FLAG",
        requires = "ipam",
        allow_hyphen_values = true
    )]
    pub operator_args: Vec<String>,
}

impl IpamOptions {
    /// The command line that gives these options.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::from_iter(self.mode.map(|mode| format!("--ipam={}", mode.name())));
        for (part, flags) in [
            ("agent", &self.agent_args),
            ("l2", &self.announcer_args),
            ("operator", &self.operator_args),
        ] {
            arguments.extend(flags.iter().map(|flag| format!("--ipam-{part}-arg={flag}")));
        }
        arguments
    }
}

/// The name of a DaemonSet's pod on a node, such as `ipam-agent-a`.
pub fn pod_name(workload: &str, node: Node) -> String {
    node.name().replace("node", workload)
}

/// The objects of `deploy/ipam` and of all its optional parts.
fn objects() -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for (name, text) in FILES {
        objects.extend(documents(text).with_context(|| format!("deploy/ipam/{name}"))?);
    }
    Ok(objects)
}

fn is_workload(object: &Value) -> bool {
    object["spec"]["template"].is_object()
}

/// Installs the CRDs, accounts, roles and admission policies. The system namespace must exist.
pub async fn install_rights(admin: &Admin) -> Result<()> {
    let mut objects = objects()?;
    objects.retain(|object| !is_workload(object));
    api_server::install(admin, objects).await
}

/// A pod from the template of a workload, without its host paths. The volume `api` has its token.
pub fn pod(workload: &str, name: &str, node: &str) -> Result<Value> {
    let mut objects = objects()?.into_iter().filter(is_workload);
    let found = objects.find(|object| object["metadata"]["name"] == workload);
    let mut pod = found
        .as_ref()
        .and_then(template_pod)
        .with_context(|| format!("deploy/ipam has no workload {workload}"))?;
    pod["metadata"]["name"] = name.into();
    let spec = &mut pod["spec"];
    spec["nodeName"] = node.into();
    spec["volumes"] = json!([{"name": "api", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]);
    spec["containers"][0]["volumeMounts"] = json!([]);
    Ok(pod)
}

/// The settings with which the mesh's node agent chains its plugin after the one that the IPAM agent installs.
pub(super) fn redirect_environment(
    primary: PrimaryCni,
    bin_dir: &Path,
) -> Vec<(&'static str, String)> {
    match primary {
        PrimaryCni::Simulated => Vec::new(),
        PrimaryCni::Ipam => vec![
            ("MOUNTED_CNI_NET_DIR", "$(LAB_NODE_DIR)/net.d".to_owned()),
            ("MOUNTED_CNI_BIN_DIR", "$(LAB_VOLUMES)".to_owned()),
            (
                "CNI_PLUGIN",
                bin_dir.join("redirect-cni").display().to_string(),
            ),
        ],
    }
}

/// Installs `ipam`, if the lab has it. The Nodes must exist, and the control plane must not have started.
pub(super) async fn deploy(
    admin: &Admin,
    state: &StateDir,
    options: &IpamOptions,
    family: IpFamily,
) -> Result<()> {
    let Some(mode) = options.mode else {
        return Ok(());
    };
    install_rights(admin).await?;
    // As the chart sets them.
    let variables: &[u8] = match mode {
        IpamMode::None => b"CIDR_GROUPS_ENABLED=true\n",
        _ => b"CIDR_GROUPS_ENABLED=true\nENFORCE_CILIUM_NETWORK_POLICY=true\n",
    };
    write_atomically(&state.control_plane_environment(), variables)?;
    let configure = |pod, settings: &[_], flags| configure(pod, family, settings, flags);
    let operator = pod(OPERATOR, OPERATOR, Node::A.name())?;
    let mut pods = vec![configure(
        operator,
        &operator_settings(mode, family),
        &options.operator_args,
    )?];
    for node in Node::ALL {
        prepare_node(admin, node, mode).await?;
        let on_node = |workload| pod(workload, &pod_name(workload, node), node.name());
        let state_file = state.node(node).join("announced.json");
        pods.push(configure(
            on_node(ANNOUNCER)?,
            &[(
                "CILIUM_L2_ANNOUNCEMENTS_STATE_FILE",
                state_file.display().to_string(),
            )],
            &options.announcer_args,
        )?);
        if PrimaryCni::from(options.mode) == PrimaryCni::Ipam {
            let settings = agent_settings(state, node, mode);
            pods.push(configure(on_node(AGENT)?, &settings, &options.agent_args)?);
        }
    }
    for pod in &pods {
        admin.put(pod).await?;
    }
    Ok(())
}

/// Writes what the controller manager or an external allocator provides before the agent starts.
async fn prepare_node(admin: &Admin, node: Node, mode: IpamMode) -> Result<()> {
    match mode {
        IpamMode::Kubernetes => {
            let object =
                json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node.name()}});
            let network = node.pod_network();
            let cidrs = [format!("{}/24", network.v4), format!("{}/120", network.v6)];
            admin
                .merge(
                    &object,
                    &json!({"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}}),
                )
                .await
        }
        IpamMode::Crd => {
            let listed = |is_family: fn(&IpAddr) -> bool| -> Map<String, Value> {
                let addresses = LISTED_HOSTS.flat_map(|host| node.pod(host).both());
                addresses
                    .filter(is_family)
                    .map(|ip| (ip.to_string(), json!({})))
                    .collect()
            };
            let cilium_node = json!({
                "apiVersion": "cilium.io/v2", "kind": "CiliumNode", "metadata": {"name": node.name()},
                "spec": {"ipam": {"pool": listed(IpAddr::is_ipv4), "ipv6-pool": listed(IpAddr::is_ipv6)}},
            });
            admin.put(&cilium_node).await
        }
        IpamMode::ClusterPool | IpamMode::MultiPool | IpamMode::None => Ok(()),
    }
}

fn operator_settings(mode: IpamMode, family: IpFamily) -> Vec<(&'static str, String)> {
    let mut default_pool = format!("default=ipv4-cidrs:{IPV4_CIDR};ipv4-mask-size:26");
    let mut cluster_pool = vec![
        ("CILIUM_CLUSTER_POOL_IPV4_CIDR", IPV4_CIDR),
        ("CILIUM_CLUSTER_POOL_IPV4_MASK_SIZE", "24"),
    ];
    if family == IpFamily::Dual {
        default_pool += &format!(";ipv6-cidrs:{IPV6_CIDR};ipv6-mask-size:122");
        cluster_pool.extend([
            ("CILIUM_CLUSTER_POOL_IPV6_CIDR", IPV6_CIDR),
            ("CILIUM_CLUSTER_POOL_IPV6_MASK_SIZE", "120"),
        ]);
    }

    let mut settings = vec![
        ("CILIUM_IPAM", mode.name()),
        ("CILIUM_ENABLE_L2_ANNOUNCEMENTS", "true"),
        ("CILIUM_ENABLE_NODE_IPAM", "true"),
    ];
    match mode {
        IpamMode::ClusterPool => settings.extend(cluster_pool),
        IpamMode::MultiPool => {
            settings.push(("CILIUM_AUTO_CREATE_CILIUM_POD_IP_POOLS", &default_pool))
        }
        IpamMode::Kubernetes | IpamMode::Crd | IpamMode::None => {}
    }
    settings
        .into_iter()
        .map(|(name, value)| (name, value.to_owned()))
        .collect()
}

fn agent_settings(state: &StateDir, node: Node, mode: IpamMode) -> Vec<(&'static str, String)> {
    let (run_dir, node_dir) = (state.ipam_run_dir(node), state.node(node));
    let paths = [
        ("CILIUM_SOCKET_PATH", run_dir.join("cilium.sock")),
        ("CILIUM_STATE_DIR", run_dir.join("ipam")),
        (
            "CILIUM_WRITE_CNI_CONF_WHEN_READY",
            state.cni_net_dir(node).join("10-culvert.conflist"),
        ),
        ("CILIUM_CNI_BIN_DIR", "$(LAB_VOLUMES)".into()),
        ("CILIUM_HOST_LOCAL_DIR", node_dir.join("networks")),
        // The lab's namespace files are not sorted by node.
        ("CILIUM_NETNS_DIR", node_dir.join("netns")),
        ("CILIUM_PROCFS", "/proc".into()),
    ];
    let paths = paths.map(|(name, path)| (name, path.display().to_string()));
    [("CILIUM_IPAM", mode.name().to_owned())]
        .into_iter()
        .chain(paths)
        .collect()
}

/// Sets environment variables of the pod's container, and appends flags.
fn configure(
    mut pod: Value,
    family: IpFamily,
    settings: &[(&str, String)],
    flags: &[String],
) -> Result<Value> {
    let container = &mut pod["spec"]["containers"][0];
    let common = [
        ("KUBECONFIG", "$(LAB_KUBECONFIG)"),
        (
            "CILIUM_ENABLE_IPV6",
            match family {
                IpFamily::Dual => "true",
                IpFamily::Ipv4 => "false",
            },
        ),
    ];
    let settings = settings.iter().map(|(name, value)| (*name, value.as_str()));
    let env = container["env"]
        .as_array_mut()
        .context("the container has no env")?;
    for (name, value) in common.into_iter().chain(settings) {
        env.retain(|variable| variable["name"] != name);
        env.push(json!({"name": name, "value": value}));
    }
    let args = container["args"]
        .as_array_mut()
        .context("the container has no args")?;
    args.extend(flags.iter().map(|flag| json!(flag)));
    Ok(pod)
}
