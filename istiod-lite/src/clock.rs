// SPDX-License-Identifier: Apache-2.0
//! Wall-clock time for Kubernetes objects.

use std::time::SystemTime;

use cluster::k8s_openapi::jiff::Timestamp;

/// The current time, truncated to seconds as Kubernetes stores it.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let seconds = i64::try_from(since.as_secs()).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX)
}
