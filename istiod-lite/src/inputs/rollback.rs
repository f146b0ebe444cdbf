// SPDX-License-Identifier: Apache-2.0
//! Detects that a release has run that stores no inputs. It may have seen a key revoked, so what was confirmed before
//! it is not trusted.
//!
//! Such a release acquires the Lease without annotating it. Without an API server, it deletes the files that it does
//! not know from the saved manifests.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use cluster::k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

/// The `leaseTransitions` of the last holder that stores inputs.
const STORING_TRANSITION: &str = "culvert.io/stores-inputs";
/// The `acquireTime` of the last holder that does not.
const VALID_FROM: &str = "culvert.io/inputs-valid-from";
const MARKER_FILE: &str = "inputs-valid-from.keep";

/// What this release writes to the Lease as it acquires it.
pub(crate) fn lease_annotations(before: &Value, transitions: i32) -> Value {
    let mut annotations = json!({STORING_TRANSITION: transitions.to_string()});
    if let Some(time) = last_rollback(before) {
        annotations[VALID_FROM] = time.into();
    }
    annotations
}

/// From when stored values are valid, by the Lease.
pub(crate) fn valid_from_lease(lease: &Value) -> SystemTime {
    last_rollback(lease)
        .and_then(parse_time)
        .unwrap_or(UNIX_EPOCH)
}

/// From when stored values are valid, by a file among the saved manifests. Creates it if it is missing.
pub(crate) fn valid_from_directory(saved_manifests: &Path) -> SystemTime {
    let path = saved_manifests.join(MARKER_FILE);
    if let Some(time) = parse_time(&fs::read_to_string(&path).unwrap_or_default()) {
        return time;
    }

    let now = Timestamp::now();
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(saved_manifests);
    if let Err(error) = created.and_then(|()| fs::write(&path, now.to_string())) {
        tracing::warn!(path = %path.display(), %error, "the next start will not use the stored keys");
    }
    now.into()
}

fn last_rollback(lease: &Value) -> Option<&str> {
    let annotations = &lease["metadata"]["annotations"];
    let transitions = lease["spec"]["leaseTransitions"]
        .as_i64()
        .unwrap_or_default();
    // Without the annotation, no earlier leader has stored anything.
    if annotations[STORING_TRANSITION].as_str()? == transitions.to_string() {
        annotations[VALID_FROM].as_str()
    } else {
        lease["spec"]["acquireTime"].as_str()
    }
}

fn parse_time(text: &str) -> Option<SystemTime> {
    text.parse::<Timestamp>().ok().map(SystemTime::from)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn later_leaders_remember_the_last_one_that_stored_nothing() {
        let mut lease = Value::Null;
        let leaders = [
            (false, 0),
            (true, 0),
            (false, 2),
            (true, 2),
            (true, 2),
            (false, 5),
        ];
        for (transitions, (stores, expected)) in (0..).zip(leaders) {
            if stores {
                lease["metadata"]["annotations"] = lease_annotations(&lease, transitions);
            }
            let time = format!("1970-01-01T00:00:0{transitions}.000000Z");
            lease["spec"] = json!({"leaseTransitions": transitions, "acquireTime": time});
            assert_eq!(
                valid_from_lease(&lease),
                UNIX_EPOCH + Duration::from_secs(expected)
            );
        }
    }
}
