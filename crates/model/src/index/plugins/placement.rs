// SPDX-License-Identifier: Apache-2.0
//! The namespaces whose proxies run plugins.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::index::engine::{Links, Work};
use crate::index::state::Component;
use crate::input::istio::wasm_plugin::PluginId;

#[derive(Debug, Default)]
pub(crate) struct Placement {
    all: Links<(), PluginId>,
    by_proxy_namespace: Links<Arc<str>, PluginId>,
    /// By the plugin's namespace, each with a namespace of its proxies.
    by_owner: Links<Arc<str>, (Arc<str>, PluginId)>,
}

impl Component for Placement {}

impl Placement {
    pub(crate) fn has_any(&self) -> bool {
        self.all.contains_key(&())
    }

    pub(crate) fn has_any_at(&self, proxy_namespace: &str) -> bool {
        self.by_proxy_namespace.contains_key(proxy_namespace)
    }

    /// The namespaces whose proxies run a plugin of `owner`. They may repeat.
    pub(crate) fn hosting<'p>(&'p self, owner: &str) -> impl Iterator<Item = &'p str> + use<'p> {
        self.by_owner.get(owner).map(|(namespace, _)| &**namespace)
    }

    pub(super) fn set(&mut self, id: &PluginId, namespaces: BTreeSet<Arc<str>>, work: &mut Work) {
        for namespace in self
            .by_proxy_namespace
            .keys_of(id)
            .iter()
            .chain(&namespaces)
        {
            let owner = namespaces
                .contains(namespace)
                .then(|| id.name.namespace.clone());
            self.by_owner
                .set(&(namespace.clone(), id.clone()), owner, work);
        }
        self.all.set(id, namespaces.first().map(drop), work);
        self.by_proxy_namespace.set(id, namespaces, work);
    }
}
