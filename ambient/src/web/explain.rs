// SPDX-License-Identifier: Apache-2.0
//! The `explain` form: reads its fields and runs `ambient explain`.

use serde_json::{Value, json};

use super::error::ApiError;
use crate::client::proxies::Proxies;
use crate::commands::explain::{self, INPUT, Question, Verdict};

pub(super) fn respond(query: &[(String, String)], proxies: &Proxies) -> Result<Value, ApiError> {
    let explanation =
        explain::evaluate(&parse(query)?, proxies).map_err(|error| match &*error.target {
            INPUT => ApiError::bad_request(error.cause),
            _ => error.into(),
        })?;
    Ok(json!({
        "allowed": explanation.verdict() == Verdict::Allowed,
        "verdict": explanation.verdict(),
        "result": explanation.result(),
        "lines": explanation.lines(),
    }))
}

fn parse(query: &[(String, String)]) -> Result<Question, ApiError> {
    let mut question = Question::default();
    for (field, value) in query {
        let invalid = |cause: &str| Err(ApiError::bad_request(format!("{field}: {cause}")));
        let value = value.trim().to_owned();
        let request = &mut question.options.request;
        match field.as_str() {
            _ if value.contains(char::is_control) => return invalid("has a control character"),
            _ if value.is_empty() => {}
            "source" => question.source = value,
            "destination" => question.destination = value,
            "method" => request.method = value,
            "path" => request.path = value,
            "header" => request.header.push(value),
            // A page must not make this process connect to an address.
            "gateway" if value.contains(':') => return invalid("must be NAMESPACE/NAME"),
            "gateway" => question.options.gateway = Some(value),
            _ => return invalid("unknown field"),
        }
    }

    for (field, value) in [
        ("source", &question.source),
        ("destination", &question.destination),
    ] {
        if value.is_empty() {
            return Err(ApiError::bad_request(format!("{field} is required")));
        }
    }
    Ok(question)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(query: &str) -> Result<Question, ApiError> {
        parse(&Vec::from_iter(
            form_urlencoded::parse(query.as_bytes()).into_owned(),
        ))
    }

    #[test]
    fn an_empty_field_is_absent() {
        let request = parsed("source=a/b&destination=c&method=&header=&header=x-b:2")
            .unwrap()
            .options
            .request;
        assert_eq!(request.method, "GET");
        assert_eq!(request.header, ["x-b:2"]);
    }

    #[test]
    fn an_invalid_field_is_named() {
        for (query, expected) in [
            ("source=+&destination=c", "source is required"),
            ("source=a", "destination is required"),
            ("source=a%0D%0Ab", "source: has a control character"),
            ("gateway=localhost:1", "gateway: must be NAMESPACE/NAME"),
            ("kubeconfig=a", "kubeconfig: unknown field"),
        ] {
            let error = parsed(query).unwrap_err();
            assert_eq!((error.status.as_u16(), &*error.message), (400, expected));
        }
    }
}
