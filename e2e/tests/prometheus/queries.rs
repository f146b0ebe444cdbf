// SPDX-License-Identifier: Apache-2.0
//! Extracts the PromQL queries of Grafana dashboards and the operands of alert rules.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

/// A query, and where it comes from.
#[derive(Debug)]
pub(crate) struct Query {
    pub file: String,
    /// The title of its panel, or the name of its variable or alert.
    pub title: String,
    pub expression: String,
}

impl Query {
    /// The expression with `$NAME` replaced, and without a fallback that would hide missing data.
    pub(crate) fn with(&self, variables: &[(&str, &str)]) -> String {
        let expression = self.expression.replace("or vector(0)", "");
        variables.iter().fold(expression, |text, (name, value)| {
            text.replace(&format!("${name}"), value)
        })
    }
}

impl std::fmt::Display for Query {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let words: Vec<_> = self.expression.split_whitespace().collect();
        write!(f, "{}, {}: {}", self.file, self.title, words.join(" "))
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The queries of a dashboard's panels and variables.
pub(crate) fn of_dashboard(dir: &str, file: &str) -> Result<Vec<Query>> {
    let text = fs::read_to_string(format!("{dir}/{file}")).context(format!("{dir}/{file}"))?;
    let dashboard: Value = serde_json::from_str(&text)?;
    let query = |title: &Value, expression: &str| Query {
        file: file.to_owned(),
        title: title.as_str().unwrap_or_default().to_owned(),
        expression: expression.to_owned(),
    };
    let mut queries = Vec::new();
    // A collapsed row contains its panels.
    for row in items(&dashboard["panels"]) {
        for panel in items(&row["panels"]).chain([row]) {
            let expressions = items(&panel["targets"]).filter_map(|target| target["expr"].as_str());
            queries.extend(expressions.map(|expression| query(&panel["title"], expression)));
        }
    }
    for variable in items(&dashboard["templating"]["list"]).filter(|v| v["type"] == "query") {
        let text = variable["query"].as_str();
        let expression = text.and_then(|text| text.strip_prefix("query_result"));
        let expression = expression.with_context(|| format!("{file}: unknown form: {variable}"))?;
        queries.push(query(&variable["name"], expression));
    }
    ensure!(!queries.is_empty(), "{file} has no queries");
    Ok(queries)
}

/// The series selectors of each alert. The rules write each one as `name{labels}`.
pub(crate) fn of_alerts(dir: &str, file: &str) -> Result<Vec<Query>> {
    let rules: Value = serde_saphyr::from_str(&fs::read_to_string(format!("{dir}/{file}"))?)?;
    let mut queries = Vec::new();
    for rule in items(&rules["groups"]).flat_map(|group| items(&group["rules"])) {
        let (alert, expression) = (rule["alert"].as_str(), rule["expr"].as_str());
        let (alert, expression) = alert.zip(expression).context("a rule is not an alert")?;
        ensure!(expression.contains('{'), "{alert} has no selector");
        for part in expression.split_inclusive('}') {
            let Some((before, labels)) = part.split_once('{') else {
                continue;
            };
            let name = before.rsplit([' ', '(', '\n']).next().unwrap_or_default();
            queries.push(Query {
                file: file.to_owned(),
                title: alert.to_owned(),
                expression: format!("{name}{{{labels}"),
            });
        }
    }
    Ok(queries)
}
