// SPDX-License-Identifier: Apache-2.0
//! Fuzzes a connection to the admin port.

use http::StatusCode;
use ops::admin::{Routes, text};
use ops::health::Readiness;
use ops::metrics::Metrics;

pub(crate) fn run(data: &[u8]) {
    let routes = Routes::new()
        .readiness(Readiness::default())
        .metrics(Metrics::default())
        .post("/logging", |request| {
            let level = request.query_value("level").unwrap_or_default();
            text(StatusCode::OK, format!("{level} {:?}", request.body))
        })
        .any("/", |request| {
            text(StatusCode::OK, format!("{:?}", request.query))
        });
    crate::input::run_with_peer(data, |io| routes.serve_for_fuzzing(io));
}
