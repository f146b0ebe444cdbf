// SPDX-License-Identifier: Apache-2.0
//! Generates the table of `docs/reference/findings.md`.

use anyhow::Result;
use model::finding::Code;

use crate::manual::page;

#[test]
fn the_findings_reference_is_current() -> Result<()> {
    let rows = Code::ALL.iter().map(|code| {
        let istio = Vec::from_iter(code.istio_codes()).join(" ");
        format!(
            "| `{}` | {} | {} | {} | {istio} |\n",
            code.name(),
            code.severity().as_str(),
            code.meaning(),
            code.fix()
        )
    });
    let table = format!(
        "\n| code | severity | meaning | fix | istioctl's codes |\n|---|---|---|---|---|\n{}\n",
        String::from_iter(rows)
    );
    page::check_generated("reference/findings.md", &table)
}
