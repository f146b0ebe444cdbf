// SPDX-License-Identifier: Apache-2.0
//! Links the unoptimized `e2e` at a fixed address.
//!
//! The tests start it three times for each request. As a position-independent executable it has 350,000 relocations, which
//! take most of its start-up time.

#[expect(
    clippy::disallowed_methods,
    reason = "Cargo passes its settings in the environment"
)]
fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let setting = |name| std::env::var(name).unwrap_or_default();
    let is_static = setting("CARGO_CFG_TARGET_FEATURE").contains("crt-static");
    if setting("OPT_LEVEL") == "0" && !is_static {
        println!("cargo::rustc-link-arg-bin=e2e=-no-pie");
    }
}
