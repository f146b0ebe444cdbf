// SPDX-License-Identifier: Apache-2.0
//! `ambient install` renders the chart without Helm. Both must agree on every set of values in these tests.

use anyhow::Result;
use chart::{Target, Typing, Values};
use e2e::manifests::documents;
use serde_json::Value;

use super::{Objects, by_name, changes, parse_cached};

pub(super) fn assert_same(assignments: &[&str], helm: &Result<Objects>) {
    match (helm, render(assignments)) {
        (Ok(helm), Ok(own)) => {
            let mut differences = changes(helm, &own);
            // The two format the YAML inside a ConfigMap differently.
            let yaml = |text: &Value| documents(text.as_str()?).ok();
            differences.retain(|at, text| {
                at.strip_suffix(" /data/mesh")
                    .is_none_or(|name| yaml(&helm[name]["data"]["mesh"]) != yaml(text))
            });
            assert!(
                differences.is_empty(),
                "{assignments:?}: without Helm, {differences:?}"
            );
        }
        (Err(_), Err(_)) => {}
        (Ok(_), Err(error)) => panic!("{assignments:?}: only Helm accepts this: {error}"),
        (Err(error), Ok(_)) => panic!("{assignments:?}: only Helm refuses this: {error}"),
    }
}

fn render(assignments: &[&str]) -> Result<Objects> {
    let mut values = Values::default();
    for text in assignments {
        values.set(text, Typing::Inferred)?;
    }
    let mut objects = Vec::new();
    for manifest in chart::render(&values, Target::offline())?.manifests {
        objects.extend(parse_cached(&manifest.yaml)?);
    }
    by_name(objects)
}
