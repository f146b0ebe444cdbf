// SPDX-License-Identifier: Apache-2.0
//! How the API reports a failed request, and a part of the mesh that could not be read.

use http::StatusCode;
use serde_json::{Value, json};

use crate::client::admin::Error;

#[derive(Debug, Clone)]
pub(super) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, error.to_string())
    }
}

/// An entry of a response's `unread` list.
pub(super) fn unread(error: &Error) -> Value {
    json!({"target": error.target, "cause": error.cause})
}
