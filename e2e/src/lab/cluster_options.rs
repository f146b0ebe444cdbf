// SPDX-License-Identifier: Apache-2.0
//! Options that make a lab's cluster match the one that another project's tests expect.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;
use serde_json::Value;

use super::ztunnel_daemon_set;
use crate::topology::IpFamily;

/// How a lab's cluster differs from the default.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ClusterOptions {
    /// Sign workload certificates with the CA in this directory: ca-cert.pem, ca-key.pem, root-cert.pem, cert-chain.pem, and optionally ca-crl.pem
    #[arg(long, value_name = "DIR")]
    pub ca: Option<PathBuf>,
    /// IP families of pods and Services; the default is `ipv4` on a kernel without IPv6
    #[arg(long, value_enum, value_name = "FAMILY", default_value_t = IpFamily::of_kernel())]
    pub ip_family: IpFamily,
    /// How the ztunnels run
    #[arg(long, value_enum, value_name = "KIND", default_value = "pods")]
    pub ztunnel: ZtunnelKind,
}

/// The kind of object that runs a lab's ztunnels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ZtunnelKind {
    /// The pods ztunnel-a and ztunnel-b, in their node's network namespace.
    #[default]
    Pods,
    /// The DaemonSet of deploy/base; implies --api-server.
    #[value(name = "daemonset")]
    DaemonSet,
}

impl ClusterOptions {
    /// The command line that gives these options.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let mut arguments = Vec::new();
        if let Some(dir) = &self.ca {
            arguments.extend(["--ca".into(), dir.into()]);
        }
        if self.ip_family == IpFamily::Ipv4 {
            arguments.push("--ip-family=ipv4".into());
        }
        if self.ztunnel == ZtunnelKind::DaemonSet {
            arguments.push("--ztunnel=daemonset".into());
        }
        arguments
    }

    pub(crate) fn needs_api_server(&self) -> bool {
        self.ip_family != IpFamily::Dual || self.ztunnel == ZtunnelKind::DaemonSet
    }

    /// Changes the objects of a built-in manifest to fit this cluster.
    pub(super) fn adapt(&self, mut objects: Vec<Value>) -> Result<Vec<Value>> {
        if self.ip_family == IpFamily::Ipv4 {
            objects.iter_mut().for_each(remove_ipv6);
        }
        if self.ztunnel == ZtunnelKind::DaemonSet
            && objects.iter().any(ztunnel_daemon_set::replaces)
        {
            objects.retain(|object| !ztunnel_daemon_set::replaces(object));
            objects.push(ztunnel_daemon_set::object()?);
        }
        Ok(objects)
    }
}

/// Makes a built-in Service single-stack. Each lists IPv4 first.
fn remove_ipv6(object: &mut Value) {
    for field in ["/spec/clusterIPs", "/spec/ipFamilies"] {
        if let Some(Value::Array(entries)) = object.pointer_mut(field) {
            entries.truncate(1);
        }
    }
}
