// SPDX-License-Identifier: Apache-2.0
//! Storage format version 1: benchmark results as the first release saved them. See `tests/fixtures/v1/README.md`.

use serde_json::{Value, json};

use super::data_path::results::Results;
use super::instructions::InstructionCounts;

/// Asserts that every value of `stored` is at the same path in `read`, which may have more fields.
pub(super) fn assert_kept(stored: &Value, read: &Value, path: &str) {
    match (stored, read) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields {
                assert_kept(value, &read[name], &format!("{path}.{name}"));
            }
        }
        (Value::Array(stored), Value::Array(read)) if stored.len() == read.len() => {
            for (index, (stored, read)) in stored.iter().zip(read).enumerate() {
                assert_kept(stored, read, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(read, stored, "{path}"),
    }
}

#[test]
fn data_path_results_keep_every_value_and_every_sample_has_its_table_cell() {
    let text = include_str!("../../tests/fixtures/v1/data-path.json");
    let results: Results = serde_json::from_str(text).unwrap();
    assert_kept(&serde_json::from_str(text).unwrap(), &json!(results), "");
    assert_eq!(results.cases().count(), 14);
    for sample in &results.samples {
        let case = results.cases().find(|case| case.id == sample.case).unwrap();
        // There is one round, so the median is the sample.
        let cell = results.cell(case, &sample.contestant).unwrap();
        assert_eq!(cell.rate, sample.rate, "{sample:?}");
    }
}

#[test]
fn instruction_counts_keep_every_value() {
    let text = include_str!("../../tests/fixtures/v1/instructions.json");
    let figures: InstructionCounts = serde_json::from_str(text).unwrap();
    assert_kept(&serde_json::from_str(text).unwrap(), &json!(figures), "");
}
