// SPDX-License-Identifier: Apache-2.0
//! Tests with generated configurations. One module for each suite.

mod routing;
mod typos;
