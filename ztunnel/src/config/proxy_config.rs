// SPDX-License-Identifier: Apache-2.0
//! Istio's ProxyConfig. `PROXY_CONFIG` overrides the `defaultConfig` of the mesh config file.

use std::collections::BTreeMap;

use ops::env_vars::Reader;
use proxy_core::config::AdminPorts;
use serde::Deserialize;
use serde::de::DeserializeOwned;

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
    pub(super) ports: AdminPorts,
    pub(super) concurrency: Option<usize>,
    /// Keys without their `ISTIO_META_` prefix.
    pub(super) metadata: BTreeMap<String, String>,
}

impl ProxyConfig {
    pub(super) fn read(reader: &mut Reader<'_>, mesh_config: Option<&str>) -> Self {
        let file = "./etc/istio/config/mesh";
        let mesh: MeshConfig = parse(reader, file, mesh_config, "a mesh configuration");
        let base = mesh.default_config.unwrap_or_default();
        let text = reader.text("PROXY_CONFIG");
        let overrides: RawProxyConfig =
            parse(reader, "PROXY_CONFIG", text.as_deref(), "a ProxyConfig");
        let admin_port = overrides.proxy_admin_port.or(base.proxy_admin_port);
        let stats_port = overrides.stats_port.or(base.stats_port);
        let metadata = base
            .proxy_metadata
            .into_iter()
            .chain(overrides.proxy_metadata);
        Self {
            discovery_address: overrides.discovery_address.or(base.discovery_address),
            ports: AdminPorts {
                admin: admin_port.unwrap_or(AdminPorts::DEFAULT.admin),
                stats: stats_port.unwrap_or(AdminPorts::DEFAULT.stats),
                ..AdminPorts::DEFAULT
            },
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

/// Parses the YAML document from `source`. One that is absent, blank or invalid yields the default.
fn parse<T: DeserializeOwned + Default>(
    reader: &mut Reader<'_>,
    source: &str,
    text: Option<&str>,
    expected: &str,
) -> T {
    let Some(text) = text.filter(|text| !text.trim().is_empty()) else {
        return T::default();
    };
    // Protobuf's JSON allows a number in quotes.
    let options = serde_saphyr::options! { coerce_quoted_scalars: true };
    serde_saphyr::from_str_with_options(text, options).unwrap_or_else(|error| {
        reader.add_error(source, &format!("is not {expected}: {error}"));
        T::default()
    })
}
