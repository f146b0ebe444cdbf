// SPDX-License-Identifier: Apache-2.0
//! The AWS settings that the agent and the operator have in common.

use ipam_eni::client::Metadata;
use ipam_eni::inventory::Tags;
use ops::env_vars::{Reader, Variable, variable};

pub(super) const METADATA_ENDPOINT: Variable = variable(
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "http://169.254.169.254",
    "Mode eni: the instance metadata service",
)
.flag("aws-metadata-endpoint");

pub(super) fn metadata(reader: &mut Reader<'_>) -> Metadata {
    Metadata(reader.parse(METADATA_ENDPOINT.name))
}

pub(super) fn tags(reader: &mut Reader<'_>, name: &str) -> Tags {
    reader.value(name, parse_tags)
}

/// Cilium's flags have `KEY=VALUE` pairs, and its ConfigMap has a JSON object.
fn parse_tags(text: &str) -> Result<Tags, String> {
    let pair = |pair: &str| {
        let (key, value) = pair.trim().split_once('=')?;
        (!key.is_empty()).then(|| (key.to_owned(), value.to_owned()))
    };
    let tags = match text.trim_start().starts_with('{') {
        true => serde_json::from_str(text).ok(),
        false => text.split_terminator(',').map(pair).collect(),
    };
    tags.ok_or_else(|| {
        "must be KEY=VALUE pairs separated by commas, or a JSON object of strings".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_pairs_or_json() {
        let expected = Tags::from([("a/b".into(), "c=d".into()), ("e".into(), String::new())]);
        assert_eq!(parse_tags("a/b=c=d, e=").unwrap(), expected);
        assert_eq!(parse_tags(r#"{"a/b":"c=d","e":""}"#).unwrap(), expected);
        assert_eq!(parse_tags("").unwrap(), Tags::new());
        for text in ["a", "=b", "a=b,,c=d", r#"{"a":1}"#] {
            assert!(parse_tags(text).is_err(), "{text}");
        }
    }
}
