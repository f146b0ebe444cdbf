// SPDX-License-Identifier: Apache-2.0
//! Feature unification. This crate has no code; it depends on the libraries of the whole workspace.
//!
//! Cargo selects a library's features from the packages named in a command. Without this crate, `cargo test -p NAME` after
//! `cargo test --workspace` would rebuild tokio, hyper and everything above them, and `cargo install` would do so once per
//! program. Programs depend on it, and every crate's tests do with the feature `testing`. Nothing of it is linked.
//!
//! `e2e/tests/architecture/` fails if a package resolves a library differently from the workspace.
