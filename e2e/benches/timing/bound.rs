// SPDX-License-Identifier: Apache-2.0
//! Checks a measured time against its bound.

use std::time::Duration;

/// Prints `elapsed` and panics if it exceeds `seconds`.
pub(crate) fn assert_at_most(label: &str, elapsed: Duration, seconds: u64) {
    let bound = Duration::from_secs(seconds);
    println!("{label}: {elapsed:?} (bound {bound:?})");
    assert!(
        elapsed <= bound,
        "{label} took {elapsed:?}, more than {bound:?}"
    );
}
