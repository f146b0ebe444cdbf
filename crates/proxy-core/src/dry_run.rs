// SPDX-License-Identifier: Apache-2.0
//! Policy dry runs, which report how a policy would have affected the traffic of the last minutes. Each proxy has its
//! own kind of policy and report; the clock, the ranking and the admin page are here.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use admin_api::dry_run::Report;
use http::{Method, StatusCode};
use ops::admin::{AdminRequest, AdminResponse, json, text};
use serde::Serialize;

/// Maximum number of changes reported per policy.
const MAX_REPORTED_CHANGES: usize = 100;

/// Minutes since the first call: the clock of a [`mesh::AccessHistory`].
pub fn current_minute() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_secs() / 60
}

/// Sorts a policy's changes by frequency and keeps the most frequent. `key` gives the count and what breaks a tie.
pub fn keep_most_frequent<C, K: Ord>(changes: &mut Vec<C>, key: impl Fn(&C) -> (u32, K)) {
    changes.sort_by_cached_key(|change| {
        let (count, tie_breaker) = key(change);
        (Reverse(count), tie_breaker)
    });
    changes.truncate(MAX_REPORTED_CHANGES);
}

/// Answers `/debug/dry-run`. POST evaluates the policy that `parse` finds in the body. GET evaluates `marked`, the
/// policies that are marked as dry run.
pub fn page<P, R: Serialize>(
    request: &AdminRequest,
    marked: P,
    parse: fn(&[u8]) -> Result<P, String>,
    evaluate: impl FnOnce(&P) -> BTreeMap<String, R>,
) -> AdminResponse {
    let policies = match request.method {
        Method::POST => parse(&request.body),
        _ => Ok(marked),
    };
    match policies {
        Ok(policies) => json(&Report {
            minutes: mesh::access_history::WINDOW_MINUTES,
            policies: evaluate(&policies),
        }),
        Err(error) => text(StatusCode::BAD_REQUEST, format!("{error}\n")),
    }
}
