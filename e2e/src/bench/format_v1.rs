// SPDX-License-Identifier: Apache-2.0
//! Storage format version 1: benchmark results as the first release saved them. See `tests/fixtures/v1/README.md`.

use serde_json::{Value, json};

use super::data_path::results::Results;
use super::instructions::Figures;

/// Every value of `stored` is at the same place in `read`, which may have more fields.
fn assert_kept(stored: &Value, read: &Value, place: &str) {
    match (stored, read) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields {
                assert_kept(value, &read[name], &format!("{place}.{name}"));
            }
        }
        (Value::Array(stored), Value::Array(read)) if stored.len() == read.len() => {
            for (index, (stored, read)) in stored.iter().zip(read).enumerate() {
                assert_kept(stored, read, &format!("{place}[{index}]"));
            }
        }
        _ => assert_eq!(read, stored, "{place}"),
    }
}

#[test]
fn data_path_results_keep_every_value_and_every_sample_has_its_table_cell() {
    let text = include_str!("../../tests/fixtures/v1/data-path.json");
    let results: Results = serde_json::from_str(text).unwrap();
    assert_kept(&serde_json::from_str(text).unwrap(), &json!(results), "");
    assert_eq!(results.works().count(), 14);
    for sample in &results.samples {
        let work = results.works().find(|work| work.id == sample.work).unwrap();
        // There is one round, so the median is the sample.
        let cell = results.cell(work, &sample.contestant).unwrap();
        assert_eq!(cell.rate, sample.rate, "{sample:?}");
    }
}

#[test]
fn instruction_counts_keep_every_value() {
    let text = include_str!("../../tests/fixtures/v1/instructions.json");
    let figures: Figures = serde_json::from_str(text).unwrap();
    assert_kept(&serde_json::from_str(text).unwrap(), &json!(figures), "");
}
