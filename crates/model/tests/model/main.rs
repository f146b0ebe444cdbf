// SPDX-License-Identifier: Apache-2.0
//! The integration tests of `model`, one module per suite.

mod default_deny;
mod fields;
mod findings;
mod incremental;
mod index;
mod isolation;
mod limits;
mod platforms;
mod translate;
