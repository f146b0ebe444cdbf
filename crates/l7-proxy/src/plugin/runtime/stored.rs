// SPDX-License-Identifier: Apache-2.0
//! What the plugins of one stream have stored with `proxy_set_property`.
//!
//! Plugins pass decisions to each other in this way. So the values of a foreign namespace reach only its own plugins.

use std::borrow::Cow;
use std::collections::BTreeMap;

use l7_rules::attributes::Properties;

#[derive(Default)]
pub(super) struct StoredProperties {
    /// Those of the proxy's own and the root namespace. They take precedence.
    shared: Properties,
    by_foreign_namespace: BTreeMap<String, Properties>,
}

impl StoredProperties {
    pub(super) fn written_by(&mut self, foreign_namespace: Option<&str>) -> &mut Properties {
        match foreign_namespace {
            Some(namespace) => self
                .by_foreign_namespace
                .entry(namespace.to_owned())
                .or_default(),
            None => &mut self.shared,
        }
    }

    pub(super) fn visible_to(&self, foreign_namespace: Option<&str>) -> Cow<'_, Properties> {
        match foreign_namespace.and_then(|namespace| self.by_foreign_namespace.get(namespace)) {
            Some(own) => Cow::Owned(self.shared.iter().chain(own).cloned().collect()),
            None => Cow::Borrowed(&self.shared),
        }
    }

    pub(super) fn for_telemetry(&self) -> Properties {
        self.shared
            .iter()
            .chain(self.by_foreign_namespace.values().flatten())
            .cloned()
            .collect()
    }
}
