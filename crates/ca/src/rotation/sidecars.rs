// SPDX-License-Identifier: Apache-2.0
//! Tracks the roots that Linkerd sidecars trust. No I/O.
//!
//! A sidecar keeps the bundle that it was injected with. Its pod's annotation `linkerd.io/trust-root-sha256` has the
//! hash of that bundle's text, so the roots are known if this process has loaded the same text.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};

use super::TrustAnchor;

/// How many hashes are remembered. A bundle has up to six.
const MAX_HASHES: usize = 96;

type Anchors = Arc<BTreeSet<TrustAnchor>>;

#[derive(Debug, Default)]
pub(crate) struct SidecarRoots {
    /// The oldest first.
    bundles: VecDeque<(String, Anchors)>,
    /// The pods whose roots differ from the configured ones, and their roots if known.
    behind: Vec<(String, Option<Anchors>)>,
}

impl SidecarRoots {
    /// Remembers the text of a bundle. Linkerd's chart trims it in some places and not in others.
    pub(crate) fn remember(&mut self, text: &str, anchors: &Anchors) {
        for text in [text, text.trim(), &format!("{}\n", text.trim())] {
            let hash = digest(&SHA256, text.as_bytes());
            let hash: String = hash.as_ref().iter().map(|b| format!("{b:02x}")).collect();
            self.bundles.retain(|(known, _)| *known != hash);
            self.bundles.push_back((hash, Arc::clone(anchors)));
        }
        let excess = self.bundles.len().saturating_sub(MAX_HASHES);
        self.bundles.drain(..excess);
    }

    /// Replaces the pods, each given with its hash.
    pub(crate) fn observe<'a>(
        &mut self,
        pods: impl Iterator<Item = (impl Display, &'a str)>,
        configured: &Anchors,
    ) {
        let behind = pods.filter_map(|(pod, hash)| {
            let known = self.bundles.iter().rev().find(|(known, _)| known == hash);
            let roots = known.map(|(_, anchors)| anchors);
            (roots != Some(configured)).then(|| (pod.to_string(), roots.cloned()))
        });
        self.behind = behind.collect();
        self.behind.sort();
    }

    /// The pods that need a restart to get the configured roots.
    pub(crate) fn behind(&self) -> impl ExactSizeIterator<Item = &str> {
        self.behind.iter().map(|(pod, _)| pod.as_str())
    }

    /// Describes the sidecars that are not known to trust `root`, one of the configured roots.
    pub(crate) fn not_trusting(&self, root: &TrustAnchor) -> Vec<String> {
        let lacks = |roots: &Option<Anchors>| roots.as_ref().is_none_or(|all| !all.contains(root));
        let pods = self.behind.iter().filter(|(_, roots)| lacks(roots));
        pods.map(|(pod, _)| format!("the Linkerd sidecar of pod {pod}, until the pod is replaced"))
            .collect()
    }
}
