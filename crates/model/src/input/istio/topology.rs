// SPDX-License-Identifier: Apache-2.0
//! `gatewayTopology`: what is in front of a gateway. A pod's `proxy.istio.io/config` annotation overrides the mesh's
//! `defaultConfig`.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::object::{Problem, annotation};

const PROXY_CONFIG: &str = "proxy.istio.io/config";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Topology {
    /// `numTrustedProxies`.
    pub trusted_hops: u32,
    /// Whether connections start with a PROXY protocol header.
    pub proxy_protocol: bool,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct RawProxyConfig {
    gateway_topology: Option<RawTopology>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct RawTopology {
    num_trusted_proxies: u32,
    proxy_protocol: Option<IgnoredAny>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

/// The topology in a gateway pod's annotation, if it has one. An invalid annotation trusts no proxy.
pub(crate) fn parse(meta: &ObjectMeta, problems: &mut Vec<Problem>) -> Option<Topology> {
    let text = annotation(meta, PROXY_CONFIG)?;
    let mut report = |reason: String| {
        problems.push(Problem::new(
            format!("metadata.annotations[{PROXY_CONFIG}]"),
            reason,
        ));
    };
    let parsed = match kinds::check_yaml(text) {
        Ok(()) => serde_saphyr::from_str::<Option<RawProxyConfig>>(text).ok(),
        Err(_) => None,
    };
    let Some(config) = parsed else {
        report("is not a valid proxy configuration; the gateway trusts no proxy".to_owned());
        return Some(Topology::default());
    };
    let config = config?;
    for key in config.other.keys() {
        report(format!("{key} is not supported, and is ignored"));
    }
    let topology = config.gateway_topology?;
    for key in topology.other.keys() {
        report(format!(
            "gatewayTopology.{key} is not supported, and is ignored"
        ));
    }
    Some(Topology {
        trusted_hops: topology.num_trusted_proxies,
        proxy_protocol: topology.proxy_protocol.is_some(),
    })
}
