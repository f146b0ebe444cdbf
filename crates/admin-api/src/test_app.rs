// SPDX-License-Identifier: Apache-2.0
//! `redirect test-app`, the client and server of the connectivity test.

use serde::{Deserialize, Serialize};

/// Serves [`PATHS`]. The body of a response is the request's [`ECHOED_HEADER`].
pub const SERVER_PORT: u16 = 8080;
/// On loopback. `GET /call?url=URL` makes a call, and responds with a [`CallResult`].
pub const CONTROL_PORT: u16 = 8081;
pub const PATHS: [&str; 2] = ["/", "/private"];
pub const ECHOED_HEADER: &str = "x-culvert-test";

/// What the client got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CallResult {
    Response {
        status: u16,
        body: String,
    },
    /// The connection was opened, and ended without a response.
    Closed(String),
    Failed(String),
}
