// SPDX-License-Identifier: Apache-2.0
//! Envoy's access log formats: a line of text, or a JSON object with a format string for each key.

use std::collections::BTreeMap;

use ::attributes::format::Use;
use http::HeaderName;

use crate::attributes::Stream;
use crate::format::Format;

#[derive(Debug)]
pub(super) enum LogFormat {
    Text(Format),
    Json(Vec<(String, Format)>),
}

impl LogFormat {
    pub(super) fn text(text: &str) -> Self {
        Self::Text(Format::compile(text, Use::Log))
    }

    pub(super) fn json(fields: &BTreeMap<String, String>) -> Self {
        let field =
            |(key, text): (&String, &String)| (key.clone(), Format::compile(text, Use::Log));
        Self::Json(fields.iter().map(field).collect())
    }

    /// Adds the request and response headers that the format reads to `needed`.
    pub(super) fn collect_headers(&self, needed: &mut [Vec<HeaderName>; 2]) {
        match self {
            Self::Text(format) => format.collect_headers(needed),
            Self::Json(fields) => {
                for (_, format) in fields {
                    format.collect_headers(needed);
                }
            }
        }
    }

    /// Formats the log line of a request, without a trailing newline.
    pub(super) fn render(&self, attrs: &Stream<'_>) -> String {
        match self {
            Self::Text(format) => format.log_text(attrs),
            Self::Json(fields) => {
                let fields = fields
                    .iter()
                    .map(|(key, format)| (key.clone(), format.log_json(attrs)));
                serde_json::Value::Object(fields.collect()).to_string()
            }
        }
    }
}
