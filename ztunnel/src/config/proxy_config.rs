// SPDX-License-Identifier: Apache-2.0
//! Istio's ProxyConfig. `PROXY_CONFIG` overrides the `defaultConfig` of the mesh config file.

use std::collections::BTreeMap;

use ops::env_vars::Reader;
use serde::Deserialize;

/// The ProxyConfig fields that ztunnel uses. The others are for other proxies and are ignored.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawProxyConfig {
    discovery_address: Option<String>,
    proxy_admin_port: Option<u16>,
    stats_port: Option<u16>,
    concurrency: Option<usize>,
    proxy_metadata: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct MeshConfig {
    default_config: Option<RawProxyConfig>,
}

pub(super) struct ProxyConfig {
    pub(super) discovery_address: Option<String>,
    pub(super) admin_port: u16,
    pub(super) stats_port: u16,
    pub(super) concurrency: Option<usize>,
    /// Keys without their `ISTIO_META_` prefix.
    pub(super) metadata: BTreeMap<String, String>,
}

impl ProxyConfig {
    pub(super) fn read(reader: &mut Reader<'_>, mesh_config: Option<&str>) -> Self {
        let mesh = mesh_config
            .filter(|text| !text.trim().is_empty())
            .map(serde_saphyr::from_str::<MeshConfig>);
        let base = match mesh {
            Some(Ok(mesh)) => mesh.default_config.unwrap_or_default(),
            Some(Err(error)) => {
                reader.add_error(
                    "./etc/istio/config/mesh",
                    &format!("is not a mesh configuration: {error}"),
                );
                RawProxyConfig::default()
            }
            None => RawProxyConfig::default(),
        };
        let from_env = reader
            .text("PROXY_CONFIG")
            .filter(|text| !text.trim().is_empty());
        let overrides = match from_env
            .as_deref()
            .map(serde_saphyr::from_str::<RawProxyConfig>)
        {
            Some(Ok(document)) => document,
            Some(Err(error)) => {
                reader.add_error("PROXY_CONFIG", &format!("is not a ProxyConfig: {error}"));
                RawProxyConfig::default()
            }
            None => RawProxyConfig::default(),
        };
        let metadata = base
            .proxy_metadata
            .into_iter()
            .chain(overrides.proxy_metadata);
        Self {
            discovery_address: overrides.discovery_address.or(base.discovery_address),
            admin_port: overrides
                .proxy_admin_port
                .or(base.proxy_admin_port)
                .unwrap_or(15000),
            stats_port: overrides.stats_port.or(base.stats_port).unwrap_or(15020),
            concurrency: overrides.concurrency.or(base.concurrency),
            metadata: metadata
                .map(|(key, value)| {
                    (
                        key.strip_prefix("ISTIO_META_").unwrap_or(&key).to_owned(),
                        value,
                    )
                })
                .collect(),
        }
    }
}
