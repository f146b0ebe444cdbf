// SPDX-License-Identifier: Apache-2.0
//! The version that a program reports.

use std::sync::OnceLock;

/// The FIPS module, as it reports itself. `None` in a build without the feature `fips`.
pub fn fips_module() -> Option<String> {
    #[cfg(feature = "fips")]
    if aws_lc_rs::try_fips_mode().is_ok() {
        return Some(format!("AWS-LC FIPS {}", aws_lc_rs::awslc_version()));
    }
    None
}

/// The program's own version, followed by the FIPS module if it has one.
pub fn full(version: &'static str) -> &'static str {
    static FULL: OnceLock<String> = OnceLock::new();
    fips_module().map_or(version, |module| {
        FULL.get_or_init(|| format!("{version}, {module}"))
    })
}
