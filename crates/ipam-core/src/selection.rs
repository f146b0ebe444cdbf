// SPDX-License-Identifier: Apache-2.0
//! Chooses a pod's pool in the mode `multi-pool`: by the pod's annotations, its namespace's annotations, the pools'
//! selectors and the node's default, in this order and separately for each family.

use std::collections::BTreeMap;

use kinds::LabelSelector;
use kinds::labels::Selector;

use crate::Family;
use crate::resource::{
    CiliumPodIPPool, Metadata, Namespace, Pod, SKIP_MASQUERADE_ANNOTATION, is_subdomain,
};

/// On a pod or namespace: the pool of both families.
pub const POOL_ANNOTATION: &str = "ipam.cilium.io/ip-pool";
/// On a pod or namespace: the pool of the IPv4 address.
pub const IPV4_POOL_ANNOTATION: &str = "ipam.cilium.io/ipv4-pool";
/// On a pod or namespace: the pool of the IPv6 address.
pub const IPV6_POOL_ANNOTATION: &str = "ipam.cilium.io/ipv6-pool";
/// On a pod or namespace: `true` refuses the default pool.
pub const REQUIRE_MATCH_ANNOTATION: &str = "ipam.cilium.io/require-pool-match";

/// The pool of one address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolChoice {
    /// The pool's name. It need not exist yet.
    pub name: String,
    /// Whether the pool asks that its pods' traffic is not masqueraded.
    pub skip_masquerade: bool,
}

/// Why a pod has no pool.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    /// The pod or its namespace is not known yet.
    #[error("resource {kind} {name:?} not found")]
    NotFound {
        /// `Pod` or `Namespace`.
        kind: &'static str,
        /// The object's name.
        name: String,
    },
    /// The annotation's value cannot be the name of a pool.
    #[error(
        "invalid IPAM pool annotation on {object}: pool name {pool:?} is not a valid CiliumPodIPPool name"
    )]
    InvalidAnnotation {
        /// The kind and name of the annotated object.
        object: String,
        /// The start of the value.
        pool: String,
    },
    /// The selectors of several pools match.
    #[error("multiple CiliumPodIPPools match pod {pod} (family={}): [{}]", family.as_str(), pools.join(" "))]
    Ambiguous {
        /// The pod's namespace and name.
        pod: String,
        /// The family.
        family: Family,
        /// The pools, by name.
        pools: Vec<String>,
    },
    /// No selector matches, and the default pool is refused.
    #[error(
        "no matching CiliumPodIPPool found for pod {pod} (family={}) and require-pool-match annotation is set on {set_on}",
        family.as_str()
    )]
    NoMatch {
        /// The pod's namespace and name.
        pod: String,
        /// The family.
        family: Family,
        /// `pod` or `namespace`.
        set_on: &'static str,
    },
}

/// The cluster's CiliumPodIPPools.
#[derive(Clone, Debug, Default)]
pub struct Pools(BTreeMap<String, CiliumPodIPPool>);

impl Pools {
    /// Adds or replaces a pool. If one of its selectors is invalid, only annotations select it.
    pub fn insert(&mut self, pool: CiliumPodIPPool) {
        self.0.insert(pool.metadata.name.clone(), pool);
    }

    /// Removes a pool.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// The pool with a name.
    pub fn get(&self, name: &str) -> Option<&CiliumPodIPPool> {
        self.0.get(name)
    }

    /// The choice of the pool with a name.
    pub fn choice(&self, name: &str) -> PoolChoice {
        let skip = self
            .get(name)
            .and_then(|pool| pool.metadata.annotation(SKIP_MASQUERADE_ANNOTATION));
        PoolChoice {
            name: name.into(),
            skip_masquerade: skip == Some("true"),
        }
    }

    /// The pool for `owner`'s address of one family. An owner that is not `<namespace>/<pod>` gets the default pool.
    pub fn select(
        &self,
        owner: &str,
        family: Family,
        pod: Option<&Pod>,
        namespace: Option<&Namespace>,
        default_pool: &str,
    ) -> Result<PoolChoice, SelectionError> {
        let Some((namespace_name, pod_name)) = split_owner(owner) else {
            return Ok(self.choice(default_pool));
        };
        let pod = &pod
            .ok_or_else(|| SelectionError::NotFound {
                kind: "Pod",
                name: owner.into(),
            })?
            .metadata;
        if let Some(name) = annotated_pool(pod, family) {
            return self.named(name, format!("pod {owner}"));
        }
        let not_found = || SelectionError::NotFound {
            kind: "Namespace",
            name: namespace_name.into(),
        };
        let namespace = &namespace.ok_or_else(not_found)?.metadata;
        if let Some(name) = annotated_pool(namespace, family) {
            return self.named(name, format!("namespace {namespace_name}"));
        }

        let mut labels = pod.labels.clone();
        labels.insert("io.kubernetes.pod.namespace".into(), namespace_name.into());
        labels.insert("io.kubernetes.pod.name".into(), pod_name.into());
        let matches = |selector: &Option<LabelSelector>, labels| {
            let selector = selector.as_ref().map(Selector::parse);
            selector.is_none_or(|parsed| parsed.is_ok_and(|selector| selector.matches(labels)))
        };
        let matching = self.0.iter().filter(|(_, CiliumPodIPPool { spec, .. })| {
            spec.family(family).is_some()
                && (spec.pod_selector.is_some() || spec.namespace_selector.is_some())
                && matches(&spec.pod_selector, &labels)
                && matches(&spec.namespace_selector, &namespace.labels)
        });
        let pools: Vec<_> = matching.map(|(name, _)| name.clone()).collect();
        let required_by = [("pod", pod), ("namespace", namespace)]
            .into_iter()
            .find(|(_, object)| object.annotation(REQUIRE_MATCH_ANNOTATION) == Some("true"));
        match (pools.as_slice(), required_by) {
            ([], None) => Ok(self.choice(default_pool)),
            ([], Some((set_on, _))) => Err(SelectionError::NoMatch {
                pod: owner.into(),
                family,
                set_on,
            }),
            ([name], _) => Ok(self.choice(name)),
            _ => Err(SelectionError::Ambiguous {
                pod: owner.into(),
                family,
                pools,
            }),
        }
    }

    fn named(&self, name: &str, object: String) -> Result<PoolChoice, SelectionError> {
        if !is_subdomain(name) {
            return Err(SelectionError::InvalidAnnotation {
                object,
                pool: name.chars().take(253).collect(),
            });
        }
        Ok(self.choice(name))
    }
}

/// The namespace and name in an owner that is a pod.
pub fn split_owner(owner: &str) -> Option<(&str, &str)> {
    owner
        .split_once('/')
        .filter(|(namespace, name)| is_subdomain(namespace) && is_subdomain(name))
}

/// The pool that the annotations of a pod or namespace name for a family.
pub fn annotated_pool(object: &Metadata, family: Family) -> Option<&str> {
    let specific = match family {
        Family::Ipv4 => IPV4_POOL_ANNOTATION,
        Family::Ipv6 => IPV6_POOL_ANNOTATION,
    };
    object
        .annotation(specific)
        .or(object.annotation(POOL_ANNOTATION))
}
