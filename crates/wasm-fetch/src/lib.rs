// SPDX-License-Identifier: Apache-2.0
//! Fetches Wasm modules.
