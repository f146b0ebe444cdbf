// SPDX-License-Identifier: Apache-2.0
//! Checks a measured time against its bound.

use std::time::Duration;

/// Prints how long something took, and fails if that is more than `seconds`.
pub(crate) fn at_most(what: &str, took: Duration, seconds: u64) {
    let bound = Duration::from_secs(seconds);
    println!("{what}: {took:?} (bound {bound:?})");
    assert!(took <= bound, "{what} took {took:?}, more than {bound:?}");
}
