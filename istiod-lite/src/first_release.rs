// SPDX-License-Identifier: Apache-2.0
//! Tells an installation that began after 0.1.0 from one that was upgraded from it, which keeps its earlier defaults.
//!
//! The replica that creates the leader's Lease annotates it. Without an API server, the first start leaves a file in the
//! state directory.

use std::path::Path;

use serde_json::Value;

/// Its value lists the features that are on by default.
pub(crate) const ANNOTATION: &str = "culvert.io/default-features";
const MARKER_FILE: &str = "default-features";
pub(crate) const FEATURES: &str = "ingress,single-waypoint";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirstRelease {
    This,
    Earlier,
}

impl FirstRelease {
    /// `lease` is null if there is none.
    pub(crate) fn by_lease(lease: &Value) -> Self {
        if lease.is_null() || lease["metadata"]["annotations"][ANNOTATION].is_string() {
            Self::This
        } else {
            Self::Earlier
        }
    }

    /// Every release publishes its roots in the state directory as it starts. Creates the marker before that.
    pub(crate) fn by_directory(state: &Path, roots: &Path) -> Self {
        let marker = state.join(MARKER_FILE);
        if marker.exists() {
            return Self::This;
        }
        if roots.exists() {
            return Self::Earlier;
        }
        if let Err(error) =
            std::fs::create_dir_all(state).and_then(|()| std::fs::write(&marker, FEATURES))
        {
            tracing::warn!(path = %marker.display(), %error, "the next start will take this installation for an upgraded one");
        }
        Self::This
    }
}

#[cfg(test)]
mod format_v3;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_lease_without_the_annotation_marks_an_upgraded_installation() {
        let annotated = json!({"metadata": {"annotations": {ANNOTATION: FEATURES}}});
        for (lease, expected) in [
            (Value::Null, FirstRelease::This),
            (annotated, FirstRelease::This),
            (json!({"spec": {}}), FirstRelease::Earlier),
        ] {
            assert_eq!(FirstRelease::by_lease(&lease), expected);
        }
    }

    #[test]
    fn a_state_directory_keeps_the_release_that_first_used_it() {
        for expected in [FirstRelease::This, FirstRelease::Earlier] {
            let state = tempfile::tempdir().unwrap();
            let roots = state.path().join("root-cert.pem");
            if expected == FirstRelease::This {
                assert_eq!(FirstRelease::by_directory(state.path(), &roots), expected);
            }
            std::fs::write(&roots, "").unwrap();
            assert_eq!(FirstRelease::by_directory(state.path(), &roots), expected);
        }
    }
}
