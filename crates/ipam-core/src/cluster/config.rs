// SPDX-License-Identifier: Apache-2.0
//! The operator's settings, and the syntax of pools that it creates.

use crate::resource::{CiliumPodIPPool, Metadata, PodPoolSpec, PoolFamily, is_subdomain};
use crate::{Family, Mode, PerFamily};

/// The name of the only pool of the mode `cluster-pool`, in messages and metrics.
const CLUSTER_POOL: &str = "cluster-pool";

/// The settings of an [`super::Operator`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Where blocks come from.
    pub source: Source,
    /// Which families are enabled.
    pub families: PerFamily<bool>,
    /// Differs from that of every earlier operator.
    pub instance: String,
}

/// Where blocks come from.
#[derive(Clone, Debug)]
pub enum Source {
    /// One block per node and family, from these ranges.
    ClusterPool(Box<PodPoolSpec>),
    /// Blocks on demand, from CiliumPodIPPools.
    MultiPool {
        /// The pool that the blocks of `podCIDRs` belong to.
        default_pool: String,
        /// Whether to move them there.
        migrates: bool,
    },
}

impl Source {
    pub(super) fn mode(&self) -> Mode {
        match self {
            Self::ClusterPool(_) => Mode::ClusterPool,
            Self::MultiPool { .. } => Mode::MultiPool,
        }
    }

    pub(super) fn default_pool(&self) -> &str {
        match self {
            Self::ClusterPool(_) => CLUSTER_POOL,
            Self::MultiPool { default_pool, .. } => default_pool,
        }
    }
}

/// Parses pools of the form `NAME=KEY:VALUE;KEY:VALUE`, separated by commas. Whitespace is ignored.
pub fn parse_pools(text: &str) -> Result<Vec<CiliumPodIPPool>, String> {
    let text: String = text.split_whitespace().collect();
    // A comma also separates CIDRs, so only an item with `=` starts a pool.
    let mut definitions: Vec<(&str, String)> = Vec::new();
    for item in text.split(',').filter(|item| !item.is_empty()) {
        match (item.split_once('='), definitions.last_mut()) {
            (Some((name, spec)), _) => definitions.push((name, spec.to_owned())),
            (None, Some((_, spec))) => *spec = format!("{spec},{item}"),
            (None, None) => return Err("does not start with NAME=".to_owned()),
        }
    }
    let mut pools: Vec<CiliumPodIPPool> = Vec::new();
    for (name, spec) in definitions {
        if !is_subdomain(name) || pools.iter().any(|pool| pool.metadata.name == name) {
            return Err(format!("has an invalid or repeated pool name {name:?}"));
        }
        let invalid = |error: String| format!("has an invalid pool {name:?}: {error}");
        let pool = CiliumPodIPPool {
            metadata: Metadata {
                name: name.to_owned(),
                ..Metadata::default()
            },
            spec: parse_spec(&spec).map_err(invalid)?,
        };
        pool.validate()
            .map_err(|error| invalid(error.to_string()))?;
        pools.push(pool);
    }
    Ok(pools)
}

fn parse_spec(text: &str) -> Result<PodPoolSpec, String> {
    let mut spec = PodPoolSpec::default();
    let mut ranges = PerFamily::<Option<PoolFamily>>::default();
    for field in text.split(';').filter(|field| !field.is_empty()) {
        let delimiters = || format!("invalid number of key delimiters in pool spec {field}");
        let (key, value) = field.split_once(':').ok_or_else(delimiters)?;
        let family = if key.starts_with("ipv6") {
            Family::Ipv6
        } else {
            Family::Ipv4
        };
        let parsed = match key {
            "ipv4-cidrs" | "ipv6-cidrs" => {
                let cidrs: Option<_> = value.split(',').map(|cidr| cidr.parse().ok()).collect();
                cidrs.map(|cidrs| ranges[family].get_or_insert_default().cidrs = cidrs)
            }
            "ipv4-mask-size" | "ipv6-mask-size" => value
                .parse()
                .ok()
                .map(|size| ranges[family].get_or_insert_default().mask_size = size),
            "allow-first-ip" => value.parse().ok().map(|allow| spec.allow_first_ip = allow),
            "allow-last-ip" => value.parse().ok().map(|allow| spec.allow_last_ip = allow),
            _ => return Err(format!("unknown key {key:?}")),
        };
        parsed.ok_or_else(|| format!("invalid value for key {key:?}: {value}"))?;
    }
    Ok(PodPoolSpec {
        ipv4: ranges.ipv4,
        ipv6: ranges.ipv6,
        ..spec
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn commas_separate_both_cidrs_and_pools() {
        let text = "a=ipv4-cidrs:10.1.0.0/16, 10.2.0.0/16; ipv4-mask-size:24;allow-first-ip:true,\
                    b=ipv6-cidrs:fd00::/104;ipv6-mask-size:120";
        let expected = json!([
            {"metadata": {"name": "a"},
             "spec": {"ipv4": {"cidrs": ["10.1.0.0/16", "10.2.0.0/16"], "maskSize": 24}, "allowFirstIP": true}},
            {"metadata": {"name": "b"}, "spec": {"ipv6": {"cidrs": ["fd00::/104"], "maskSize": 120}}},
        ]);
        assert_eq!(json!(parse_pools(text).unwrap()), expected);
    }

    #[test]
    fn an_invalid_pool_is_refused_with_the_cause() {
        for (text, cause) in [
            ("ipv4-mask-size:24", "NAME="),
            ("A_=ipv4-mask-size:24", "pool name"),
            (
                "a=ipv4-cidrs",
                "invalid number of key delimiters in pool spec ipv4-cidrs",
            ),
            (
                "a=ipv4-cidrs:10.0.0.0",
                r#"invalid value for key "ipv4-cidrs""#,
            ),
            ("a=ipv4-cidr:10.0.0.0/8", r#"unknown key "ipv4-cidr""#),
            ("a=ipv4-cidrs:10.0.0.0/8", "spec.ipv4.maskSize"),
        ] {
            let error = parse_pools(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
