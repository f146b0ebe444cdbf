// SPDX-License-Identifier: Apache-2.0
//! The `explain` form: validates its fields and runs `ambient explain`. The fields reach only the proxies' admin ports,
//! percent-encoded, and never kubectl.

use std::sync::Arc;

use admin_api::ztunnel::Explanation;
use http::{HeaderName, Method};
use serde::Serialize;
use serde_json::{Value, json};

use super::error::ApiError;
use super::mesh::MeshSource;
use crate::client::admin::Error;
use crate::commands::dry_run::DryRunArgs;
use crate::commands::explain::{self, RequestArgs};

/// The width of the first column of `ambient explain`.
const LABEL_WIDTH: usize = 12;

#[derive(Debug)]
pub(super) struct Form {
    source: String,
    destination: String,
    request: RequestArgs,
}

impl Form {
    pub(super) fn parse(query: &[(String, String)]) -> Result<Self, ApiError> {
        let (mut source, mut destination) = (None, None);
        let mut request = RequestArgs {
            method: "GET".to_owned(),
            path: "/".to_owned(),
            header: Vec::new(),
        };
        for (field, value) in query {
            let invalid = |cause: &str| Err(ApiError::bad_request(format!("{field}: {cause}")));
            let value = value.trim().to_owned();
            let is_name = |name: &str| HeaderName::try_from(name.trim()).is_ok();
            match field.as_str() {
                _ if value.contains(char::is_control) => return invalid("has a control character"),
                _ if value.is_empty() => {}
                "source" => source = Some(value),
                "destination" => destination = Some(value),
                "method" if Method::try_from(&*value).is_ok() => request.method = value,
                "method" => return invalid("must be an HTTP method, such as GET"),
                "path" if value.starts_with('/') => request.path = value,
                "path" => return invalid("must start with /"),
                "header" if value.split_once(':').is_some_and(|(name, _)| is_name(name)) => {
                    request.header.push(value);
                }
                "header" => return invalid("must be NAME: VALUE"),
                _ => return invalid("unknown field"),
            }
        }
        let required = |field: &str| ApiError::bad_request(format!("{field} is required"));
        Ok(Self {
            source: source.ok_or_else(|| required("source"))?,
            destination: destination.ok_or_else(|| required("destination"))?,
            request,
        })
    }

    pub(super) fn evaluate(&self, source: &Arc<MeshSource>) -> Result<Value, ApiError> {
        let mesh = source.mesh()?;
        let waypoints_on_path = |connection: &Explanation| {
            let waypoint = connection
                .hop_to_waypoint()
                .and_then(|hop| hop.server.as_ref());
            let mut proxies = mesh.proxies.iter().map(|entry| &entry.proxy);
            let proxy = waypoint.and_then(|pod| proxies.find(|proxy| proxy.name() == pod.workload));
            Vec::from_iter(proxy.map(|proxy| format!("{}/{}", proxy.namespace, proxy.gateway)))
        };
        let explanation = explain::evaluate(
            (&self.source, &self.destination),
            (&self.request, &DryRunArgs::default()),
            source.ztunnels(),
            waypoints_on_path,
        );
        let explanation = explanation.map_err(classify)?;
        Ok(json!({
            "allowed": explanation.is_allowed,
            "result": Line::new(&explanation.result).value,
            "lines": Vec::from_iter(explanation.table.lines().map(Line::new)),
        }))
    }
}

/// Distinguishes invalid input in the form from a failure of the mesh.
fn classify(error: Error) -> ApiError {
    match error.cause.split_once(" 400 Bad Request: ") {
        Some((_, message)) => ApiError::bad_request(message),
        None if error.target == "explain" => ApiError::bad_request(error.cause),
        None => error.into(),
    }
}

/// A line of `ambient explain`.
#[derive(Serialize)]
struct Line<'a> {
    label: &'a str,
    value: &'a str,
    nested: bool,
}

impl<'a> Line<'a> {
    fn new(line: &'a str) -> Self {
        let (label, value) = line.split_at_checked(LABEL_WIDTH).unwrap_or(("", line));
        Self {
            label: label.trim(),
            value: value.trim(),
            nested: label.starts_with(' '),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Result<Form, ApiError> {
        Form::parse(&Vec::from_iter(
            form_urlencoded::parse(query.as_bytes()).into_owned(),
        ))
    }

    #[test]
    fn an_invalid_field_is_named_and_an_empty_one_is_absent() {
        let form = parse("source=a/b&destination=c&method=&header=x-a:+1&header=x-b:2").unwrap();
        assert_eq!(form.request.method, "GET");
        assert_eq!(form.request.header, ["x-a: 1", "x-b:2"]);
        for (query, expected) in [
            ("source=+&destination=c", "source is required"),
            ("source=a", "destination is required"),
            ("source=a%0D%0Ab", "source: has a control character"),
            (
                "method=GET+/",
                "method: must be an HTTP method, such as GET",
            ),
            ("path=a", "path: must start with /"),
            ("header=a", "header: must be NAME: VALUE"),
            ("header=a+b:c", "header: must be NAME: VALUE"),
            ("kubeconfig=a", "kubeconfig: unknown field"),
        ] {
            let error = parse(query).unwrap_err();
            assert_eq!((error.status.as_u16(), &*error.message), (400, expected));
        }
    }
}
