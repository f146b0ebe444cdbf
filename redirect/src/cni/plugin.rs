// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin. Forwards each new pod to the node agent, and lets it start only after the agent responds with
//! success.
//!
//! It skips what can never be in the mesh: non-Kubernetes containers, excluded namespaces and the mesh's own pods. If the
//! agent fails, a pod starts only after a [`lookup`] has shown that it is outside the mesh. So a mesh pod never starts
//! uncaptured.

#[doc(hidden)]
pub mod fuzzing;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use cni_plugin::client::{AgentError, call_agent};
use cni_plugin::{
    BAD_CONFIGURATION, CniError, PluginOutput, PodArgs, TRY_AGAIN, VERSIONS, convert_result,
    parse_config, parse_pod_args, required_var, version_result,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cni::api::{AddReply, AddRequest, DelRequest, GcRequest, PodAddress, PodIp};
use crate::cni::{api, flush, lookup};

/// The default name of the agent's DaemonSet, whose pods must start while no agent runs.
pub(crate) const DAEMON_SET: &str = "istio-cni-node";

/// The workloads that a mesh needs to recover. The agent's default name also lets Istio's agent replace ours.
const OWN_WORKLOADS: [&str; 3] = [DAEMON_SET, "istiod", "ztunnel"];

const DEFAULT_RUN_DIR: &str = "/var/run/istio-cni";
const DEFAULT_EXCLUDED: &str = "kube-system";

/// CHECK found that the pod is not captured correctly.
const NOT_CAPTURED: u32 = 100;

/// Runs one invocation of the plugin.
pub fn run(environment: &BTreeMap<String, String>, stdin: &[u8]) -> PluginOutput {
    PluginOutput::new(dispatch(environment, stdin), stdin)
}

fn dispatch(environment: &BTreeMap<String, String>, stdin: &[u8]) -> Result<String, CniError> {
    match required_var(environment, "CNI_COMMAND")? {
        "ADD" => add(environment, stdin),
        "DEL" => {
            del(environment, stdin);
            Ok(String::new())
        }
        "CHECK" => check(environment, stdin),
        "GC" => gc(stdin),
        "STATUS" => status(stdin),
        "VERSION" => Ok(version_result(stdin)),
        other => Err(CniError::unknown_command(other)),
    }
}

/// The plugin's part of the network configuration.
#[derive(Debug, Deserialize)]
struct PluginConfig {
    #[serde(rename = "cniVersion", default)]
    version: String,
    #[serde(default)]
    cni_agent_run_dir: Option<PathBuf>,
    #[serde(default)]
    ambient_enabled: Option<bool>,
    /// Defaults to `kube-system` if absent; `null` excludes nothing.
    #[serde(default = "default_excluded")]
    exclude_namespaces: Option<Vec<String>>,
    #[serde(default)]
    pod_namespace: Option<String>,
    #[serde(default)]
    daemon_set_name: Option<String>,
    #[serde(default)]
    add_timeout_ms: Option<u32>,
    #[serde(default)]
    del_timeout_ms: Option<u32>,
    #[serde(rename = "prevResult", default)]
    previous: Option<Value>,
    /// libcni writes an empty list as `null`.
    #[serde(rename = "cni.dev/valid-attachments", default)]
    valid_attachments: Option<Vec<Attachment>>,
}

#[derive(Debug, Deserialize)]
struct Attachment {
    #[serde(rename = "containerID")]
    container_id: String,
}

fn default_excluded() -> Option<Vec<String>> {
    Some(vec![DEFAULT_EXCLUDED.to_owned()])
}

impl PluginConfig {
    fn run_dir(&self) -> &Path {
        self.cni_agent_run_dir
            .as_deref()
            .unwrap_or(Path::new(DEFAULT_RUN_DIR))
    }

    fn socket(&self) -> PathBuf {
        self.run_dir().join(api::SOCKET)
    }

    /// Whether the pod starts without a call to the agent.
    fn skips(&self, pod: &PodArgs<'_>) -> bool {
        let mut workloads = self
            .daemon_set_name
            .as_deref()
            .into_iter()
            .chain(OWN_WORKLOADS);
        let is_own = self.pod_namespace.as_deref() == Some(pod.namespace)
            && workloads.any(|name| pod.name.starts_with(&format!("{name}-")));
        let excluded = self
            .exclude_namespaces
            .iter()
            .flatten()
            .any(|namespace| namespace == pod.namespace);
        is_own || excluded || self.ambient_enabled == Some(false)
    }

    /// The previous plugin's result, converted to the requested CNI version.
    fn result(self) -> String {
        let mut result = self.previous.unwrap_or_else(|| json!({"dns": {}}));
        convert_result(&mut result, &self.version);
        result.to_string()
    }
}

fn add(environment: &BTreeMap<String, String>, stdin: &[u8]) -> Result<String, CniError> {
    let config = parse_config::<PluginConfig>(stdin, VERSIONS[0])?;
    let request = build_request(environment, &config)?;
    if let Some(request) = request {
        let body = serde_json::to_vec(&request)
            .expect("broken invariant: a request of strings is valid JSON");
        let not_ready = |cause: String| CniError {
            code: TRY_AGAIN,
            message: format!(
                "pod {}/{}: not ready for the mesh",
                request.pod_namespace, request.pod_name
            ),
            details: cause,
        };
        match call_add(&config, &body) {
            // Istio's agent responds with an empty body.
            Ok(reply) if reply.is_empty() => {}
            Ok(reply) => {
                serde_json::from_slice::<AddReply>(&reply).map_err(|cause| {
                    not_ready(format!("invalid response from the agent: {cause}"))
                })?;
            }
            Err(cause) => lookup::confirm_outside_mesh(config.run_dir(), &request)
                .map_err(|reason| not_ready(format!("{cause}; {reason}")))?,
        }
    }
    Ok(config.result())
}

/// Repeats the call while the agent works on the pod. After a failure the runtime would destroy the sandbox, and on a busy
/// node the work would start again without end.
fn call_add(config: &PluginConfig, body: &[u8]) -> Result<Vec<u8>, AgentError> {
    let timeout = api::add_timeout(config.add_timeout_ms);
    let mut calls = 1;
    loop {
        match call_agent(&config.socket(), "POST", api::ADD, body, timeout) {
            Err(AgentError::Rejected {
                status: api::IN_PROGRESS,
                ..
            }) if calls < api::MAX_ADD_CALLS => calls += 1,
            result => return result,
        }
    }
}

fn check(environment: &BTreeMap<String, String>, stdin: &[u8]) -> Result<String, CniError> {
    let config = parse_config::<PluginConfig>(stdin, "0.4.0")?;
    if let Some(request) = build_request(environment, &config)? {
        let body = serde_json::to_vec(&request)
            .expect("broken invariant: a request of strings is valid JSON");
        call_agent(
            &config.socket(),
            "POST",
            api::CHECK,
            &body,
            api::add_timeout(config.add_timeout_ms),
        )
        .map_err(|cause| CniError {
            code: match cause {
                AgentError::Rejected { .. } => NOT_CAPTURED,
                _ => TRY_AGAIN,
            },
            message: format!(
                "pod {}/{}: mesh check failed",
                request.pod_namespace, request.pod_name
            ),
            details: cause.to_string(),
        })?;
    }
    Ok(String::new())
}

/// Never fails, so that pod deletion is never blocked. The agent also sees the deletion in its pod watch.
fn del(environment: &BTreeMap<String, String>, stdin: &[u8]) {
    let (Ok(config), Some(container_id)) = (
        parse_config::<PluginConfig>(stdin, VERSIONS[0]),
        environment.get("CNI_CONTAINERID"),
    ) else {
        return;
    };
    if let Some(netns) = environment.get("CNI_NETNS") {
        // The namespace may be gone already.
        _ = flush::wait(Path::new(netns));
    }

    let request = DelRequest {
        container_id: container_id.clone(),
        netns: environment.get("CNI_NETNS").cloned(),
        timeout_ms: config.del_timeout_ms,
    };
    if let Ok(body) = serde_json::to_vec(&request) {
        _ = call_agent(
            &config.socket(),
            "POST",
            api::DEL,
            &body,
            api::del_timeout(config.del_timeout_ms),
        );
    }
}

fn gc(stdin: &[u8]) -> Result<String, CniError> {
    let config = parse_config::<PluginConfig>(stdin, "1.1.0")?;
    let container_ids = config
        .valid_attachments
        .iter()
        .flatten()
        .map(|attachment| attachment.container_id.clone())
        .collect();
    if let Ok(body) = serde_json::to_vec(&GcRequest { container_ids }) {
        _ = call_agent(
            &config.socket(),
            "POST",
            api::GC,
            &body,
            api::del_timeout(config.del_timeout_ms),
        );
    }
    Ok(String::new())
}

/// Succeeds without an agent. A failure would make the whole node NotReady whenever the agent restarts, and the runtime
/// would then not start the agent's own pod. ADD still fails for each pod that needs the agent.
fn status(stdin: &[u8]) -> Result<String, CniError> {
    parse_config::<PluginConfig>(stdin, "1.1.0")?;
    Ok(String::new())
}

/// Builds the request to the agent. Returns `None` for pods that are skipped.
fn build_request(
    environment: &BTreeMap<String, String>,
    config: &PluginConfig,
) -> Result<Option<AddRequest>, CniError> {
    let container_id = required_var(environment, "CNI_CONTAINERID")?;
    let netns = required_var(environment, "CNI_NETNS")?;
    required_var(environment, "CNI_IFNAME")?;
    let Some(pod) = parse_pod_args(environment)?.filter(|pod| !config.skips(pod)) else {
        return Ok(None);
    };
    Ok(Some(AddRequest {
        netns: netns.to_owned(),
        pod_name: pod.name.to_owned(),
        pod_namespace: pod.namespace.to_owned(),
        ips: config.previous.as_ref().map(addresses).transpose()?,
        container_id: Some(container_id.to_owned()),
        pod_uid: pod.uid.map(str::to_owned),
        timeout_ms: config.add_timeout_ms,
    }))
}

/// The addresses in the previous plugin's result.
fn addresses(result: &Value) -> Result<Vec<PodIp>, CniError> {
    let invalid = |index: usize, reason: String| {
        CniError::new(
            BAD_CONFIGURATION,
            format!("prevResult.ips[{index}]: {reason}"),
        )
    };
    let ips = result
        .get("ips")
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default();
    ips.iter()
        .enumerate()
        .map(|(index, ip)| {
            let text = ip
                .get("address")
                .and_then(Value::as_str)
                .unwrap_or_default();
            let network: ipnet::IpNet = text
                .parse()
                .map_err(|_| invalid(index, format!("address {text:?} is not a valid CIDR")))?;
            Ok(PodIp {
                interface: ip.get("interface").and_then(Value::as_i64),
                address: PodAddress {
                    ip: network.addr(),
                    mask: BASE64.encode(octets(network.netmask())),
                },
                gateway: ip
                    .get("gateway")
                    .and_then(Value::as_str)
                    .unwrap_or_default()
                    .to_owned(),
            })
        })
        .collect()
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(command in "[A-Z]{0,7}", args in ".{0,40}", stdin in ".{0,200}") {
            let environment: BTreeMap<String, String> = [("CNI_COMMAND", command), ("CNI_ARGS", args)]
                .map(|(key, value)| (key.to_owned(), value))
                .into();
            _ = run(&environment, stdin.as_bytes());
        }
    }
}
