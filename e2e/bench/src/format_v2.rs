// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: benchmark results as the second release saved them. See `tests/fixtures/v2/README.md`.

use serde_json::json;

use super::data_path::results::Results;
use super::format_v1::assert_kept;
use super::instructions::InstructionCounts;

const DATA_PATH: &str = include_str!("../../tests/fixtures/v2/data-path.json");

#[test]
fn data_path_results_keep_every_value() {
    let results: Results = serde_json::from_str(DATA_PATH).unwrap();
    assert_kept(
        &serde_json::from_str(DATA_PATH).unwrap(),
        &json!(results),
        "",
    );
}

#[test]
fn every_data_path_sample_has_its_table_cell() {
    let results: Results = serde_json::from_str(DATA_PATH).unwrap();
    assert_eq!(results.samples.len(), 60);

    for sample in &results.samples {
        let case = results.cases().find(|case| case.id == sample.case).unwrap();
        // There is one round, so the median is the sample.
        let cell = results.cell(case, &sample.contestant).unwrap();
        assert_eq!(cell.rate, sample.rate, "{sample:?}");
    }
}

#[test]
fn instruction_counts_keep_every_value() {
    let text = include_str!("../../tests/fixtures/v2/instructions.json");
    let counts: InstructionCounts = serde_json::from_str(text).unwrap();
    assert_kept(&serde_json::from_str(text).unwrap(), &json!(counts), "");
}
