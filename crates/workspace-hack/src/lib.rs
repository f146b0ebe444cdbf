// SPDX-License-Identifier: Apache-2.0
//! Feature unification. This crate has no code; it depends on the libraries of the whole workspace.
//!
//! Cargo selects a library's features from the packages named in a command. Without this crate, `cargo test -p NAME` after
//! `cargo test --workspace` would rebuild tokio, hyper and everything above them. The tests of every crate depend on it,
//! with the feature `testing`. Only the lab always has it as a normal dependency. Nothing of it is linked.
//!
//! `cargo install` resolves each package on its own. With the programs' feature `all-programs`, they all select the same
//! libraries, which are then compiled once.
//!
//! `e2e/tests/architecture/` fails if a package resolves a library differently from the workspace.
