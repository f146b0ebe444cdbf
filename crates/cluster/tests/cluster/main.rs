// SPDX-License-Identifier: Apache-2.0
//! Integration tests of `cluster`. One module for each suite.

mod directory;
mod fail_closed;
