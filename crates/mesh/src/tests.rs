// SPDX-License-Identifier: Apache-2.0
//! Tests that span several modules.

mod decoding;
mod order;
