// SPDX-License-Identifier: Apache-2.0
//! The version that a program reports.

use std::sync::OnceLock;

/// Whether this is an optimized build. Every unoptimized profile gives this crate debug assertions.
pub const IS_OPTIMIZED: bool = !cfg!(debug_assertions);

/// How a version names an unoptimized build. `scripts/cluster` looks for it.
pub const EVALUATION: &str = "evaluation build";

/// The FIPS module, as it reports itself. `None` in a build without the feature `fips`.
pub fn fips_module() -> Option<String> {
    #[cfg(feature = "fips")]
    if aws_lc_rs::try_fips_mode().is_ok() {
        return Some(format!("AWS-LC FIPS {}", aws_lc_rs::awslc_version()));
    }
    None
}

/// The program's own version, followed by its FIPS module and [`EVALUATION`] where they apply.
pub fn full(version: &'static str) -> &'static str {
    static FULL: OnceLock<String> = OnceLock::new();
    FULL.get_or_init(|| {
        let mut parts = vec![version.to_owned()];
        parts.extend(fips_module());
        if !IS_OPTIMIZED {
            parts.push(EVALUATION.to_owned());
        }
        parts.join(", ")
    })
}
